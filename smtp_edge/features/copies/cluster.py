"""The interface through which a relay reaches other relays to replicate its queue, or to keep copies of theirs.

All network access of this package goes through `Cluster`. network.py implements it with gossip and gRPC, and the
simulation with a simulated network. A call that fails raises OSError, which includes TimeoutError.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Protocol

from gossip.linkstate import NodeId
from gossip.status import Standing
from smtpmesh.copies.v1 import copies_pb2 as pb

CALL_TIMEOUT_S = 2.0
"""How long to wait for a connection to another relay, or for its answer to a single call."""


class RefusedError(ConnectionError):
    """Another relay has refused a call about copies of mail, or could not complete it. `str()` says why."""


class Stream(Protocol):
    """The sending end of a session in which a relay copies its mail to another. `Keeper.keep` is the receiving end."""

    async def write(self, part: pb.Part) -> None:
        """Send one gRPC message of the session to the relay that keeps the copies. Raises OSError."""

    async def read(self) -> pb.Receipt:
        """Wait for the next confirmation from the relay that keeps the copies.

        Raises OSError, also when that relay has ended the session.
        """

    def cancel(self) -> None:
        """End the session."""


class Connection(Protocol):
    """A connection to another relay. Its calls have no time limit of their own."""

    def keep(self) -> Stream:
        """Start a session in which the other relay keeps copies of this relay's mail."""

    async def ask(self, question: pb.Question) -> pb.Answer:
        """Call `Keeper.answer` at the other relay. Raises OSError."""

    async def find_transfers(self, transfers: pb.Transfers) -> pb.Received:
        """Call `Keeper.find_transfers` at the other relay. Raises OSError."""


class Cluster(Protocol):
    """The view that queue replication has of the other relays: which ones are reachable, and how to connect to them."""

    @property
    def node_id(self) -> NodeId:
        """The id of this relay."""

    def standing(self) -> Standing:
        """Return which other relays are reachable and which are away, with times from the clock of the running loop."""

    def name_of(self, node: NodeId) -> str:
        """Return the name of a relay, for log lines and messages to the operator."""

    def zone_of(self, node: NodeId) -> str:
        """Return the zone of a relay, which may be this one; empty if it is unknown."""

    def find_candidates(self) -> list[NodeId]:
        """Return the reachable relays on other machines that are neither draining nor overloaded."""

    def connect(self, node: NodeId) -> AbstractAsyncContextManager[Connection]:
        """Connect to a relay within `CALL_TIMEOUT_S`, or raise OSError. Leaving the context ends all its streams."""


async def ask(cluster: Cluster, node: NodeId, question: pb.Question) -> pb.Answer | None:
    """Ask another relay what it knows about a replicated queue and its owner.

    Returns None if it does not answer in time.
    """
    try:
        async with asyncio.timeout(CALL_TIMEOUT_S), cluster.connect(node) as connection:
            return await connection.ask(question)
    except OSError:
        return None


async def ask_transfers(connection: Connection, transfers: pb.Transfers) -> pb.Received | None:
    """Ask a relay which of the given messages it has received, taken over, or has newer copies of.

    Returns None if the relay does not answer in time.
    """
    try:
        async with asyncio.timeout(CALL_TIMEOUT_S):
            return await connection.find_transfers(transfers)
    except OSError:
        return None


@asynccontextmanager
async def connect_all(cluster: Cluster, nodes: Iterable[NodeId]) -> AsyncIterator[dict[NodeId, Connection]]:
    """Connect to several relays at once, and leave out those that cannot be reached."""
    async with AsyncExitStack() as stack:

        async def enter(node: NodeId) -> Connection:
            return await stack.enter_async_context(cluster.connect(node))

        tried = {node: asyncio.create_task(enter(node)) for node in nodes}
        await asyncio.gather(*tried.values(), return_exceptions=True)
        yield {node: task.result() for node, task in tried.items() if task.exception() is None}
