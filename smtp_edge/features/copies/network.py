"""The gRPC client and service with which relays replicate their queues to each other.

The calls use the listener and the certificates of gossip. This is the only module of the package that handles gRPC
errors.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any

import grpc

from gossip.linkstate import NodeId, NodeInfo
from gossip.pki.identity import Identity, IdentityError
from gossip.status import Standing
from gossip.transport.client import open_channel
from gossip.transport.service import GossipService
from smtp_edge.features.copies.cluster import CALL_TIMEOUT_S, Connection, RefusedError, Stream
from smtp_edge.features.copies.keeper import Keeper
from smtpmesh.copies.v1 import copies_pb2 as pb
from smtpmesh.copies.v1 import copies_pb2_grpc as pb_grpc

if TYPE_CHECKING:
    Context = grpc.aio.ServicerContext[Any, Any]


class GrpcCluster:
    """The `Cluster` of a real node, which learns about other relays from gossip and calls them by gRPC.

    `siblings` names the other worker processes of this machine. They share its disk, so they cannot keep its copies.
    """

    def __init__(self, identity: Identity, gossip: GossipService, siblings: Sequence[str]) -> None:
        self._identity, self._gossip, self._siblings = identity, gossip, frozenset(siblings)

    @property
    def node_id(self) -> NodeId:
        """The id of this relay."""
        return self._identity.node_id

    def standing(self) -> Standing:
        """Return which other relays are reachable and which are away, according to gossip."""
        return self._gossip.standing()

    def name_of(self, node: NodeId) -> str:
        """Return the name of a relay, or the beginning of its id if the name is unknown."""
        return self._gossip.name_of(node) or node[:8]

    def zone_of(self, node: NodeId) -> str:
        """Return the zone of a relay; empty if it is unknown."""
        info = self._find_info(node)
        return info.zone if info is not None else ""

    def find_candidates(self) -> list[NodeId]:
        """Return the relays on other machines that could keep copies now."""
        here = self._gossip.standing().heard_at
        return [
            node.node_id
            for node in self._gossip.snapshot().nodes
            if node.node_id in here
            and node.info.name not in self._siblings
            and not (node.info.draining or node.info.overloaded)
        ]

    @asynccontextmanager
    async def connect(self, node: NodeId) -> AsyncIterator[Connection]:
        """Open a channel to another relay. Raises OSError."""
        info = self._find_info(node)
        if info is None:
            raise ConnectionError("the relay is not known any more")
        async with open_channel(self._identity, node, info.gossip_address) as channel:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                await channel.channel_ready()
            yield _GrpcConnection(pb_grpc.CopiesStub(channel))

    def _find_info(self, node: NodeId) -> NodeInfo | None:
        return next((record.info for record in self._gossip.snapshot().nodes if record.node_id == node), None)


class CopiesService(pb_grpc.CopiesServicer):
    """The gRPC service through which other relays store copies of their mail here, and ask about those copies."""

    def __init__(self, keeper: Keeper, gossip: GossipService) -> None:
        self._keeper, self._gossip = keeper, gossip

    def add_calls(self, server: grpc.aio.Server) -> None:
        """Register the service with a server."""
        pb_grpc.add_CopiesServicer_to_server(self, server)

    async def Keep(self, request_iterator: AsyncIterator[pb.Part], context: Context) -> AsyncIterator[pb.Receipt]:
        """Store the changes that another relay sends of its queue, and confirm each transaction."""
        owner = await self._identify(context)
        try:
            async with aclosing(self._keeper.keep(owner, request_iterator)) as receipts:
                async for receipt in receipts:
                    yield receipt
        except RefusedError as error:
            await context.abort(grpc.StatusCode.ABORTED, str(error))

    async def Ask(self, request: pb.Question, context: Context) -> pb.Answer:
        """Tell the caller whether this relay has copies of a given queue, and whether it considers the owner dead."""
        try:
            return self._keeper.answer(await self._identify(context), request)
        except RefusedError as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
            raise

    async def FindTransfers(self, request: pb.Transfers, context: Context) -> pb.Received:
        """Tell a relay which of the given messages this relay has received, taken over, or has newer copies of."""
        await self._identify(context)
        try:
            return await self._keeper.find_transfers(request)
        except RefusedError as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
            raise

    async def _identify(self, context: Context) -> NodeId:
        try:
            return self._gossip.member_of(context).node_id
        except IdentityError:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "not a member of this cluster")
            raise


class _GrpcConnection:
    def __init__(self, stub: Any) -> None:
        self._stub = stub

    def keep(self) -> Stream:
        return _GrpcStream(self._stub.Keep())

    async def ask(self, question: pb.Question) -> pb.Answer:
        with _translate_errors():
            answer: pb.Answer = await self._stub.Ask(question)
        return answer

    async def find_transfers(self, transfers: pb.Transfers) -> pb.Received:
        with _translate_errors():
            received: pb.Received = await self._stub.FindTransfers(transfers)
        return received


class _GrpcStream:
    def __init__(self, call: Any) -> None:
        self._call = call

    async def write(self, part: pb.Part) -> None:
        with _translate_errors():
            await self._call.write(part)

    async def read(self) -> pb.Receipt:
        with _translate_errors():
            receipt = await self._call.read()
        if not isinstance(receipt, pb.Receipt):
            raise ConnectionError("the relay has ended the session")
        return receipt

    def cancel(self) -> None:
        self._call.cancel()


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except grpc.aio.AioRpcError as error:
        raise ConnectionError(error.details() or error.code().name) from error
    except asyncio.InvalidStateError as error:  # a write to a call that has ended
        raise ConnectionError("the relay has ended the session") from error
    except asyncio.CancelledError as error:  # gRPC also raises it when only the call was cancelled, and not the task
        if (task := asyncio.current_task()) is not None and task.cancelling():
            raise
        raise ConnectionError("the call was cancelled") from error
