"""Opens gossip connections to other nodes over gRPC.

Also defines `PeerStream`, which represents either end of a connection.
"""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

import grpc

from gossip.linkstate import NodeId
from gossip.pki.identity import Identity, Member, server_name
from gossip.search_list import qualify_address
from gossip.transport.duplicate_identity import INSTANCE_KEY, read_instance
from gossip.wire.frames import Memo
from smtpmesh.gossip.v1 import gossip_pb2 as pb
from smtpmesh.gossip.v1 import gossip_pb2_grpc as pb_grpc

OUTBOX_MAX = 1000
"""Most frames that are queued for one peer.

Beyond this, the session is closed, because the peer is not reading. The peer gets the missed records when it
reconnects.
"""
OUTBOX_BLOCKED = 32
"""When more frames than this are queued for a peer, no new records are sent to it until it catches up."""
OUTBOX_OPEN = 4
"""Sending to a slow peer resumes when its queue has shrunk to this many frames."""


@dataclass(eq=False)
class PeerStream:
    """One open gRPC stream with a peer, and the frames that are queued for it."""

    peer: NodeId
    name: str
    """The name in the peer's certificate."""
    dialled: bool
    """True if this node opened the stream."""
    not_after: datetime
    """When the peer's certificate expires, which ends the session."""
    instance: int = 0
    """A number that tells the peer's process from others with the same key; 0 if the peer does not send one."""
    outbox: asyncio.Queue[pb.Frame | None] = field(default_factory=lambda: asyncio.Queue(OUTBOX_MAX))
    on_open: Callable[[], None] = lambda: None
    """Called when sending can resume, because a peer that was reading too slowly has caught up."""
    blocked: bool = False
    memo: Memo | None = None
    """The last memo of this node that was queued for the peer."""
    closed: str = ""
    """Why this node closed the stream; empty while it is open, or if the peer closed it."""

    def finish(self, reason: str) -> None:
        """End the stream after the queued frames have been sent."""
        self.closed = self.closed or reason
        if not self.outbox.full():
            self.outbox.put_nowait(None)

    def close(self, reason: str) -> None:
        """End the stream at once, discarding the queued frames."""
        self.closed = self.closed or reason
        while not self.outbox.empty():
            self.outbox.get_nowait()
        self.outbox.put_nowait(None)

    async def frames(self) -> AsyncIterator[pb.Frame]:
        """Yield the frames to send, until the stream is closed."""
        while (frame := await self.outbox.get()) is not None:
            yield frame
            if self.blocked and self.outbox.qsize() <= OUTBOX_OPEN:
                self.blocked = False
                self.on_open()


PORT_MAX = 65_535
FRAME_BYTES_MAX = 4 * 1024 * 1024
OPTIONS: list[tuple[str, Any]] = [
    ("grpc.enable_http_proxy", 0),  # otherwise `https_proxy` would apply to traffic within the cluster
    ("grpc.max_receive_message_length", FRAME_BYTES_MAX),
    ("grpc.so_reuseport", 0),
    ("grpc.use_local_subchannel_pool", 1),
]
"""The gRPC options of both client and server."""
IDLE_S = 10
"""A channel drops its connection after one to two such times without a call, and dials again for the next one.

A firewall may forget an idle connection without telling either end, and some do so after 30 seconds.
"""
SILENCE_OPTIONS = {"grpc.server_handshake_timeout_ms": 20_000, "grpc.max_connection_idle_ms": 60_000}
"""The options with which a server closes a connection that has no call. By default it would stay open for hours."""
WINDOW_OPTIONS = {"grpc.http2.bdp_probe": 0, "grpc.http2.lookahead_bytes": 1024 * 1024}
"""The options that bound what is buffered for a call that is not read. gRPC would let it grow with the link's speed."""
BALANCER_OPTIONS = {"grpc.initial_reconnect_backoff_ms": 100, "grpc.max_reconnect_backoff_ms": 100}
"""The options with which a channel reconnects quickly, until a load balancer leads it to the node that it expects."""


class EntranceAddress(str):
    """The local socket at which a tunnel begins. Any other address is a host and a port, whatever its text is."""

    __slots__ = ()


async def look_up(seed: str) -> list[str]:
    """Return `IP:PORT` for each address of `HOST:PORT`, or nothing if the name cannot be resolved."""
    host, _, port = seed.rpartition(":")
    if not (port.isascii() and port.isdigit() and int(port) <= PORT_MAX):
        return []
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return []
    hosts = (str(address[0]) for *_, address in found)
    return [f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}" for ip in hosts]


async def fetch_certificate(identity: Identity, address: str) -> bytes:
    """Return the certificate (DER) that the server at an address presents, without verifying it.

    Because the handshake is completed, a node of another cluster is refused by both sides, and both log the reason.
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


def read_certificate(context: grpc.aio.ServicerContext[Any, Any]) -> bytes:
    """Return the certificate (DER) of the caller of a gRPC method; empty if it has shown none."""
    pem = next(iter(context.auth_context().get("x509_pem_cert", ())), b"")
    return ssl.PEM_cert_to_DER_cert(pem.decode("ascii")) if pem else b""


def open_channel(
    identity: Identity,
    node: NodeId,
    address: str,
    *,
    receive_bytes_max: int = FRAME_BYTES_MAX,
    options: Mapping[str, int] | None = None,
) -> grpc.aio.Channel:
    """Open a channel to an address, where the server must present the certificate of `node`.

    Pass a host name through `qualify_address` first.
    A member chooses the address that it advertises, so gRPC must not read a scheme such as `unix:` in it.
    """
    credentials = grpc.ssl_channel_credentials(identity.ca_pem, identity.key_pem, identity.certificate_pem)
    own = {
        "grpc.ssl_target_name_override": server_name(node),
        "grpc.max_receive_message_length": receive_bytes_max,
        "grpc.client_idle_timeout_ms": IDLE_S * 1000,
    }
    target = str(address) if isinstance(address, EntranceAddress) else f"dns:///{address}"
    return grpc.aio.secure_channel(
        target, credentials, options=list({**dict(OPTIONS), **own, **(options or {})}.items())
    )


@asynccontextmanager
async def open_stream(
    identity: Identity, member: Member, address: str, *, instance: int, timeout_s: float, is_balancer: bool = False
) -> AsyncIterator[tuple[PeerStream, AsyncIterator[pb.Frame]]]:
    """Open a session with a member, and yield the stream and an iterator over the received frames.

    Raises grpc.aio.AioRpcError if the peer refuses the session, and TimeoutError if it does not answer.
    """
    options = BALANCER_OPTIONS if is_balancer else None
    async with asyncio.timeout(timeout_s):
        address = await qualify_address(address)
    async with open_channel(identity, member.node_id, address, options=options) as channel:
        async with asyncio.timeout(timeout_s):
            await channel.channel_ready()
        stream = PeerStream(member.node_id, member.name, dialled=True, not_after=member.not_after)
        call = pb_grpc.GossipStub(channel).Session(stream.frames(), metadata=((INSTANCE_KEY, str(instance)),))
        try:
            frames = aiter(call)
            async with asyncio.timeout(timeout_s):
                first = await anext(frames, None)  # the peer accepts with a hello, or refuses by ending the stream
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
