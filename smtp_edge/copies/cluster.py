"""The other relays, as the owner and the keeper of copies see them: gossip's knowledge, and calls to them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any

import grpc

from gossip.linkstate import NodeId
from gossip.pki.identity import Identity, Member
from gossip.status import Standing
from gossip.transport.client import open_channel
from gossip.transport.service import GossipService
from smtpmesh.copies.v1 import copies_pb2 as pb
from smtpmesh.copies.v1 import copies_pb2_grpc as pb_grpc

if TYPE_CHECKING:
    Context = grpc.aio.ServicerContext[Any, Any]

CLUSTER_ERRORS = (grpc.aio.AioRpcError, OSError, TimeoutError, asyncio.InvalidStateError)
"""Of calls to other relays."""
CALL_TIMEOUT_S = 2.0


async def ask_transfers(stub: Any, transfers: pb.Transfers) -> pb.Received | None:
    """What another relay has of these messages; None if it does not answer."""
    try:
        async with asyncio.timeout(CALL_TIMEOUT_S):
            answer: pb.Received = await stub.FindTransfers(transfers)
            return answer
    except CLUSTER_ERRORS:
        return None


class Cluster:
    """`siblings`: names of this machine's other workers, which would lose their disk with it."""

    def __init__(self, identity: Identity, gossip: GossipService, siblings: Sequence[str]) -> None:
        self._identity, self._gossip, self._siblings = identity, gossip, frozenset(siblings)

    @property
    def node_id(self) -> NodeId:
        """Of this relay."""
        return self._identity.node_id

    def standing(self) -> Standing:
        """Who hears this relay, and who is away."""
        return self._gossip.status()

    def member_of(self, context: Context) -> Member:
        """The relay that makes a call. IdentityError."""
        return self._gossip.member_of(context)

    def name_of(self, node: NodeId) -> str:
        """For people."""
        return self._gossip.name_of(node) or node[:8]

    def find_candidates(self) -> list[NodeId]:
        """The relays on other machines that could keep copies now."""
        here = self._gossip.status().heard_at
        return [
            node.node_id
            for node in self._gossip.snapshot().nodes
            if node.node_id in here
            and node.info.name not in self._siblings
            and not (node.info.draining or node.info.overloaded)
        ]

    @asynccontextmanager
    async def connect(self, node: NodeId) -> AsyncIterator[Any]:
        """A stub of `Copies` at another relay. TimeoutError if it does not answer."""
        addresses = {record.node_id: record.info.gossip_address for record in self._gossip.snapshot().nodes}
        if node not in addresses:
            raise ConnectionError("the relay is not known any more")
        async with open_channel(self._identity, node, addresses[node]) as channel:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                await channel.channel_ready()
            yield pb_grpc.CopiesStub(channel)

    @asynccontextmanager
    async def connect_all(self, nodes: Iterable[NodeId]) -> AsyncIterator[dict[NodeId, Any]]:
        """Stubs of those that answer, for many calls."""
        async with AsyncExitStack() as stack:

            async def enter(node: NodeId) -> Any:
                return await stack.enter_async_context(self.connect(node))

            tried = {node: asyncio.create_task(enter(node)) for node in nodes}
            await asyncio.gather(*tried.values(), return_exceptions=True)
            yield {node: task.result() for node, task in tried.items() if task.exception() is None}

    async def find_transfers(self, node: NodeId, transfers: pb.Transfers) -> pb.Received | None:
        """What another relay has of these messages; None if it does not answer."""
        async with self.connect_all([node]) as stubs:
            return await ask_transfers(stubs[node], transfers) if stubs else None

    async def ask(self, node: NodeId, question: pb.Question) -> pb.Answer:
        """Ask another relay about a queue. `CLUSTER_ERRORS`."""
        async with asyncio.timeout(CALL_TIMEOUT_S), self.connect(node) as stub:
            answer: pb.Answer = await stub.Ask(question)
            return answer
