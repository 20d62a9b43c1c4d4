"""Simulates the gRPC calls with which relays store second copies of their queued mail at other relays.

This module implements `smtp_edge.features.copies.cluster.Cluster` on the simulated network that also carries gossip. A
connection behaves like TCP: each direction keeps its order, and data that is sent while the network is cut arrives
after the cut has ended. When a process ends, its connections are reset, unless its machine has lost power.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Any, Protocol

from gossip.linkstate import NodeId
from gossip.status import Standing
from smtp_edge.features.copies.cluster import CALL_TIMEOUT_S, RefusedError
from smtp_edge.features.copies.keeper import Keeper
from smtp_edge.simulation.gossip.adapters import SimulatedGossip
from smtp_edge.simulation.gossip.network import RTO_MAX_S, RTO_S, Network
from smtp_edge.simulation.machine.process import Process
from smtpmesh.copies.v1 import copies_pb2 as pb

RETRANSMISSIONS_MAX = 120
"""How often a simulated packet is retransmitted before it is dropped. This takes about 15 minutes, as on Linux."""


class Host(Protocol):
    """The interface that the simulated network needs from the machine of a relay."""

    node_id: NodeId
    name: str
    firewalled: set[NodeId]
    """The relays to which this one cannot open a connection."""

    @property
    def silent(self) -> bool:
        """True if the machine neither sends nor receives packets."""

    def find_keeper(self) -> tuple[Process, Keeper] | None:
        """Return the machine's running process, and its `Keeper`, which stores second copies for other relays."""


class _Wire:
    """One direction of a connection. It carries callbacks, which are called when they arrive."""

    def __init__(self, process: Process, network: Network, here: Host, there: Host) -> None:
        self._world, self._network, self._here, self._there = process.world, network, here, there
        self._packets: deque[tuple[float, Callable[[], None]]] = deque()
        self._busy = False

    def send(self, arrive: Callable[[], None]) -> None:
        at = self._world.time() + self._network.flight_s(self._here.node_id, self._there.node_id)
        self._packets.append((at, arrive))
        if not self._busy:
            self._busy = True
            self._world.call_at(at, self._deliver, 0)

    def note_end(self) -> None:
        """Drop the packets that a machine had not sent when it lost power."""
        if self._here.silent:
            self._packets.clear()

    def _deliver(self, tries: int) -> None:
        here, there, packets = self._here, self._there, self._packets
        if here.silent or there.silent or self._network.blocked(here.node_id, there.node_id):
            if tries < RETRANSMISSIONS_MAX:
                self._world.call_later(min(RTO_MAX_S, RTO_S * 2**tries), self._deliver, tries + 1)
            return
        while packets and packets[0][0] <= self._world.time():
            packets.popleft()[1]()
        self._busy = bool(packets)
        if packets:
            self._world.call_at(packets[0][0], self._deliver, 0)


class _Call:
    """One simulated streaming gRPC call between two relays.

    It implements the interface `Stream` of `smtp_edge.features.copies`.
    """

    def __init__(self, connection: SimulatedConnection, serve: Callable[[Keeper, _Call], Awaitable[None]]) -> None:
        self._connection, self._serve = connection, serve
        self._requests: asyncio.Queue[pb.Part] = asyncio.Queue()
        self._answers: asyncio.Queue[Any] = asyncio.Queue()
        self._task: asyncio.Task[None] | None = None
        self._error: OSError | None = None
        connection.calls.append(self)
        connection.send(self._begin)

    # -- in the process of the caller

    async def write(self, part: pb.Part) -> None:
        if self._error is not None:
            raise self._error
        self._connection.send(partial(self._requests.put_nowait, pb.Part.FromString(part.SerializeToString())))

    async def read(self) -> Any:
        if self._error is not None and self._answers.empty():
            raise self._error
        answer = await self._answers.get()
        if isinstance(answer, OSError):
            raise answer
        return answer

    def cancel(self) -> None:
        self.fail("the call was cancelled")
        self._connection.send(self.abort)

    def fail(self, reason: str) -> None:
        if self._error is None:
            self._error = ConnectionError(reason)
            self._answers.put_nowait(self._error)

    # -- in the process that is called

    def abort(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def answer(self, message: object) -> None:
        self._connection.reply(partial(self._receive, message))

    async def read_parts(self) -> AsyncIterator[pb.Part]:
        while True:
            yield await self._requests.get()

    def _receive(self, message: object) -> None:
        if self._error is None:
            self._answers.put_nowait(message)

    def _begin(self) -> None:
        assert self._connection.server is not None
        process, keeper = self._connection.server
        if not process.ended:
            self._task = process.create_task(self._run(keeper))
            self._task.add_done_callback(lambda task: task.cancelled() or task.result())

    async def _run(self, keeper: Keeper) -> None:
        reason = "the relay has ended the session"
        try:
            await self._serve(keeper, self)
        except RefusedError as error:
            reason = str(error)
        self._connection.reply(partial(self.fail, reason))


class SimulatedConnection:
    """A simulated gRPC connection to another relay that keeps second copies of mail. It implements `Connection`."""

    def __init__(self, process: Process, network: Network, here: Host, there: Host) -> None:
        self._process, self._here, self.there = process, here, there
        self._out, self._back = _Wire(process, network, here, there), _Wire(process, network, there, here)
        self.server: tuple[Process, Keeper] | None = None
        self.calls: list[_Call] = []
        self._closed = self._broken = False

    async def open(self) -> None:
        """Simulate the TCP and TLS handshakes. Raises ConnectionRefusedError if the other relay is not running."""
        self._process.on_end[self._end_client] = None
        answered = asyncio.Event()

        def accept() -> None:
            self.server = None if self._closed else self.there.find_keeper()
            if self.server is None:
                self._back.send(answered.set)
            else:
                self.server[0].on_end[self._end_server] = None
                self.server[0].call_soon(self.reply, answered.set)

        if self.there.node_id not in self._here.firewalled:
            self.send(accept)
        await answered.wait()
        if self.server is None:
            raise ConnectionRefusedError("connection refused")

    def close(self) -> None:
        """Close the connection, and end all calls that are in progress on it."""
        if not self._closed:
            self._closed = True
            self._process.on_end.pop(self._end_client, None)
            self._fail_calls("the connection is closed")
            self._out.send(self._abort_calls)

    def reset(self) -> None:
        """Break the connection so that the caller notices at once. Answers that are under way are lost."""
        self._broken = True
        self._fail_calls("connection reset")
        self._out.send(self._abort_calls)

    def send(self, arrive: Callable[[], None]) -> None:
        """Send a packet to the relay that is called."""
        if not self._closed and not self._broken:
            self._out.send(arrive)

    def reply(self, arrive: Callable[[], None]) -> None:
        """Send a packet to the caller."""
        if self.server is not None and not self.server[0].ended:
            self._back.send(arrive)

    def keep(self) -> _Call:
        """Start a session in which the called relay keeps copies of the caller's mail."""

        async def serve(keeper: Keeper, call: _Call) -> None:
            async with aclosing(keeper.keep(self._here.node_id, call.read_parts())) as receipts:
                async for receipt in receipts:
                    call.answer(receipt)

        return self._start(serve)

    async def ask(self, question: pb.Question) -> pb.Answer:
        """Send a question about second copies to the other relay, and return the result of its `Keeper.answer`."""

        async def serve(keeper: Keeper, call: _Call) -> None:
            call.answer(keeper.answer(self._here.node_id, question))

        answer: pb.Answer = await self._start(serve).read()
        return answer

    async def find_transfers(self, transfers: pb.Transfers) -> pb.Received:
        """Ask the other relay which of the relay-to-relay `transfers` have been received (`Keeper.find_transfers`)."""

        async def serve(keeper: Keeper, call: _Call) -> None:
            call.answer(await keeper.find_transfers(transfers))

        received: pb.Received = await self._start(serve).read()
        return received

    def _start(self, serve: Callable[[Keeper, _Call], Awaitable[None]]) -> _Call:
        call = _Call(self, serve)
        if self._closed or self._broken:
            call.fail("connection reset")
        return call

    def _end_client(self) -> None:
        self._out.note_end()
        self.close()

    def _end_server(self) -> None:
        self._back.note_end()
        self._back.send(self.reset)

    def _fail_calls(self, reason: str) -> None:
        for call in self.calls:
            call.fail(reason)

    def _abort_calls(self) -> None:
        if self.server is not None:
            self.server[0].on_end.pop(self._end_server, None)
        for call in self.calls:
            call.abort()


class SimulatedCluster:
    """Lets the second-copy code of one simulated relay find the other relays and connect to them.

    It implements `Cluster`.
    """

    def __init__(
        self, process: Process, gossip: SimulatedGossip, network: Network, here: Host, hosts: Mapping[NodeId, Host]
    ) -> None:
        self._process, self._gossip, self._network, self._here, self._hosts = process, gossip, network, here, hosts
        self.node_id = here.node_id
        self._connections: dict[SimulatedConnection, None] = {}

    def standing(self) -> Standing:
        """Return which other relays are reachable and which are away."""
        return self._gossip.standing()

    def name_of(self, node: NodeId) -> str:
        """Return the name of a relay."""
        return self._hosts[node].name

    def zone_of(self, node: NodeId) -> str:
        """Return the zone that a relay advertises."""
        info = self._gossip.find_info(node)
        return info.zone if info is not None else ""

    def find_candidates(self) -> list[NodeId]:
        """Return the relays that could keep copies now."""
        infos = {node: self._gossip.find_info(node) for node in sorted(self.standing().heard_at)}
        return [node for node, info in infos.items() if info is not None and not (info.draining or info.overloaded)]

    @asynccontextmanager
    async def connect(self, node: NodeId) -> AsyncIterator[SimulatedConnection]:
        """Connect to a relay. Raises OSError."""
        connection = SimulatedConnection(self._process, self._network, self._here, self._hosts[node])
        self._connections[connection] = None
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                await connection.open()
            yield connection
        finally:
            del self._connections[connection]
            connection.close()

    def reset_connections(self) -> None:
        """Break all connections that this process has opened."""
        for connection in self._connections:
            connection.reset()
