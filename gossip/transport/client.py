"""Opens gossip sessions: whose certificate is shown at an address, and a stream once the peer has taken it."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc

from gossip.linkstate import NodeId
from gossip.pki.identity import Identity, Member, server_name
from gossip.transport.duplicate_identity import INSTANCE_KEY, read_instance
from gossip.transport.peer_stream import PeerStream
from smtpmesh.gossip.v1 import gossip_pb2 as pb
from smtpmesh.gossip.v1 import gossip_pb2_grpc as pb_grpc

FRAME_BYTES_MAX = 4 * 1024 * 1024
OPTIONS: list[tuple[str, Any]] = [
    ("grpc.max_receive_message_length", FRAME_BYTES_MAX),
    ("grpc.so_reuseport", 0),
    ("grpc.use_local_subchannel_pool", 1),
]
"""Of both ends of a stream."""


async def fetch_certificate(identity: Identity, address: str) -> bytes:
    """The certificate (DER) that is shown at an address; it may be anybody's.

    The handshake itself checks nothing here, so that a node of another cluster is refused by both sides, with a line in
    both logs: here because of its certificate, there when the other node sees this one's.
    """
    context = identity.client_context()
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    host, _, port = address.rpartition(":")
    _, writer = await asyncio.open_connection(host.strip("[]"), int(port), ssl=context, server_hostname="")
    try:
        return writer.get_extra_info("ssl_object").getpeercert(binary_form=True) or b""
    finally:
        writer.close()  # not `wait_closed`: uvloop would wait 30 s for the other side


def open_channel(identity: Identity, node: NodeId, address: str) -> grpc.aio.Channel:
    """A channel to the member at an address, which has to show the certificate of that node."""
    credentials = grpc.ssl_channel_credentials(identity.ca_pem, identity.key_pem, identity.certificate_pem)
    options = [*OPTIONS, ("grpc.ssl_target_name_override", server_name(node))]
    return grpc.aio.secure_channel(address, credentials, options=options)


@asynccontextmanager
async def open_stream(
    identity: Identity, member: Member, address: str, *, instance: int, timeout_s: float
) -> AsyncIterator[tuple[PeerStream, AsyncIterator[pb.Frame]]]:
    """A stream with the member at an address, and the frames that it sends. It is closed at the end.

    grpc.aio.AioRpcError if the peer refuses the session, TimeoutError if it says nothing.
    """
    async with open_channel(identity, member.node_id, address) as channel:
        async with asyncio.timeout(timeout_s):
            await channel.channel_ready()
        stream = PeerStream(member.node_id, member.name, address, dialled=True, not_after=member.not_after)
        call = pb_grpc.GossipStub(channel).Session(stream.frames(), metadata=((INSTANCE_KEY, str(instance)),))
        try:
            frames = aiter(call)
            async with asyncio.timeout(timeout_s):
                first = await anext(frames, None)  # a peer that takes the session says hello, another one ends it
                stream.instance = read_instance(await call.initial_metadata())
            if first is None:
                raise ConnectionResetError("the peer ended the session at once")
            yield stream, _chain(first, frames)
        finally:
            stream.close("the session ended")  # else gRPC would wait for more frames
            call.cancel()


async def _chain(first: pb.Frame, frames: AsyncIterator[pb.Frame]) -> AsyncIterator[pb.Frame]:
    yield first
    async for frame in frames:
        yield frame
