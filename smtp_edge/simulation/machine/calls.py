"""Carries the gRPC calls between relays, for second copies and sender counts, on the simulated network of gossip.

`Channel` and `Listener` have the methods of gRPC's channel and server that the generated stubs and services use. A
connection behaves like TCP: each direction keeps its order, and data that is sent while the network is cut arrives
after the cut has ended. When a process ends, its connections are reset, unless its machine has lost power.
A channel that has been without a call for long dials again, so that it does not depend on a firewall's memory.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple, NoReturn, Protocol, cast

import grpc

from gossip.linkstate import LinkState, NodeId
from gossip.transport.client import IDLE_S
from smtp_edge.config.workers import Worker
from smtp_edge.simulation.gossip.network import RTO_MAX_S, RTO_S, FirewallEntry, Network
from smtp_edge.simulation.machine.disk import Disk
from smtp_edge.simulation.machine.process import Process
from smtp_edge.simulation.traffic import Passage, Traffic, Upload

RECONNECT_S = 1.0
"""The pause after which gRPC connects again when a connection was refused."""
REDIAL_S = 2 * IDLE_S
"""The longest time for which gRPC keeps a connection without a call."""
RETRANSMISSIONS_MAX = 120
"""How often a simulated packet is retransmitted before it is dropped. This takes about 15 minutes, as on Linux."""


class Machine(Protocol):
    """The machine of a simulated relay, as its process and the network see it. `SimulatedRelay` has the details."""

    node_id: NodeId
    name: str
    address: str
    worker: Worker
    disk: Disk
    silent: bool
    firewalled: set[NodeId]
    listener: Listener | None
    channels: dict[Channel, None]
    traffic: Traffic

    def is_emptied(self) -> bool: ...
    def find_passage(self, there: str) -> Passage: ...
    def wall(self) -> datetime: ...
    def distort(self, link: LinkState) -> LinkState: ...


class Listener:
    """The gRPC services of the running process."""

    def __init__(self) -> None:
        self.process = cast(Process, asyncio.get_running_loop())
        self._services: list[Any] = []

    def add_generic_rpc_handlers(self, services: Iterable[object]) -> None:
        self._services += services

    def add_registered_method_handlers(self, *_: object) -> None:
        """Do nothing, because generated code passes the same handlers to both methods."""

    def find(self, method: str) -> Any:
        """Return gRPC's handler for the path of a method."""
        return next(filter(None, (item.service(SimpleNamespace(method=method)) for item in self._services)))


@dataclass(frozen=True, slots=True)
class Caller:
    """The context that a service gets with a call."""

    node_id: NodeId

    async def abort(self, code: grpc.StatusCode, details: str) -> NoReturn:
        raise _build_error(details, code)


class _Packet(NamedTuple):
    """Data on a connection: when it is due at the other end, and what happens there."""

    at: float
    arrive: Callable[[], None]


class _Wire:
    """One direction of a connection. It carries callbacks, which are called when they arrive."""

    def __init__(
        self, process: Process, network: Network, here: Machine, there: Machine, firewall: FirewallEntry
    ) -> None:
        self._firewall = firewall
        self._world = process.world
        self._network = network
        self._here = here
        self._there = there
        self._packets: deque[_Packet] = deque()
        self._busy = False
        self._unsent: deque[Upload] = deque()
        """The data that waits for the line. Only the first one moves."""

    def send(self, arrive: Callable[[], None], size_bytes: int = 0) -> None:
        passage = self._here.find_passage(self._there.name)
        if not (self._unsent or (size_bytes and passage.is_limited)):
            self._launch(arrive)
            return
        self._unsent.append(Upload(size_bytes, passage, partial(self._send_next, arrive)))
        if len(self._unsent) == 1:
            self._here.traffic.start(self._unsent[0])

    def _send_next(self, arrive: Callable[[], None]) -> None:
        """Let the data travel that has passed the line, and begin with what has waited behind it."""
        if not self._unsent:  # the machine has lost power
            return
        self._unsent.popleft()
        self._launch(arrive)
        if self._unsent:
            self._here.traffic.start(self._unsent[0])

    def _launch(self, arrive: Callable[[], None]) -> None:
        ends = self._here.node_id, self._there.node_id
        now = self._world.time()
        if self._network.wide_links and not self._firewall.let_pass(now, self._network.find_forget_idle_s(*ends)):
            return
        at = now + self._network.flight_s(*ends)
        self._packets.append(_Packet(at, arrive))
        if not self._busy:
            self._busy = True
            self._world.call_at(at, self._deliver, 0)

    def note_end(self) -> None:
        """Drop the packets that a machine had not sent when it lost power."""
        if self._here.silent:
            self._packets.clear()
            while self._unsent:
                self._here.traffic.abort(self._unsent.pop())

    def _deliver(self, tries: int) -> None:
        """Deliver the packets that are due, or retransmit later while nothing passes. `tries` counts the failures."""
        here = self._here
        there = self._there
        packets = self._packets
        if here.silent or there.silent or self._network.blocked(here.node_id, there.node_id):
            if tries < RETRANSMISSIONS_MAX:
                self._world.call_later(min(RTO_MAX_S, RTO_S * 2**tries), self._deliver, tries + 1)
            return
        while packets and packets[0].at <= self._world.time():
            packets.popleft().arrive()
        self._busy = bool(packets)
        if packets:
            self._world.call_at(packets[0].at, self._deliver, 0)


class _Call:
    """One call, with a stream of messages in each direction. A unary call has one message in each."""

    def __init__(self, channel: Channel, listener: Listener | None, method: str, *, is_stream: bool = False) -> None:
        self.is_stream = is_stream
        self._channel = channel
        self._listener = listener
        self._requests: asyncio.Queue[bytes] = asyncio.Queue()
        self._answers: asyncio.Queue[Any] = asyncio.Queue()
        self._task: asyncio.Task[None] | None = None
        self._error: grpc.aio.AioRpcError | None = None
        if listener is None:
            self.fail(_build_error("connection refused"))
        else:
            channel.redial_if_idle()
            channel.calls[self] = None
            channel.out.send(partial(self._begin, listener, method))

    # -- in the process of the caller

    async def write(self, request: Any) -> None:
        if self._error is not None:
            raise self._error
        encoded = request.SerializeToString()
        self._channel.out.send(partial(self._requests.put_nowait, encoded), len(encoded))

    async def read(self) -> Any:
        if self._error is not None and self._answers.empty():
            raise self._error
        answer = await self._answers.get()
        if isinstance(answer, Exception):
            raise answer
        return answer

    def cancel(self, reason: str = "the call was cancelled") -> None:
        if self._error is None:
            self.fail(_build_error(reason))
            self._channel.out.send(self._abort)

    def fail(self, error: grpc.aio.AioRpcError) -> None:
        if self._error is None:
            self._error = error
            self._answers.put_nowait(error)
            self._channel.calls.pop(self, None)

    def _receive(self, answer: object) -> None:
        if self._error is None:
            self._answers.put_nowait(answer)

    # -- in the process that is called

    def _begin(self, listener: Listener, method: str) -> None:
        if not listener.process.ended:
            self._task = listener.process.spawn(self._serve(listener.find(method)))

    def _abort(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _serve(self, handler: Any) -> None:
        """Run the service's handler for this call, and send its answers or its error back to the caller."""

        async def read_requests() -> AsyncIterator[object]:
            while True:
                yield handler.request_deserializer(await self._requests.get())

        caller = Caller(self._channel.here.node_id)
        try:
            if handler.unary_unary is not None:
                request = handler.request_deserializer(await self._requests.get())
                self._reply(self._receive, await handler.unary_unary(request, caller))
            else:
                async with aclosing(handler.stream_stream(read_requests(), caller)) as answers:
                    async for answer in answers:
                        self._reply(self._receive, answer)
        except grpc.aio.AioRpcError as error:
            self._reply(self.fail, error)
        else:
            self._reply(self.fail, _build_error("the relay has ended the session"))

    def _reply(self, arrive: Callable[[Any], None], answer: object) -> None:
        """Have `arrive` called with `answer` at the caller, unless the process that is called has ended."""
        if self._listener is not None and not self._listener.process.ended:
            self._channel.back.send(partial(arrive, answer))


class Channel:
    """A channel from the running process on the machine `here` to the relay on `there`. It connects when it is used."""

    def __init__(self, network: Network, here: Machine, there: Machine) -> None:
        self._process = cast(Process, asyncio.get_running_loop())
        self.here = here
        self._there = there
        self._firewall = FirewallEntry(self._process.time())
        self.out = _Wire(self._process, network, here, there, self._firewall)
        self.back = _Wire(self._process, network, there, here, self._firewall)
        self.calls: dict[_Call, None] = {}
        self._listener: Listener | None = None
        self._process.on_end[self._end_client] = None
        here.channels[self] = None

    async def __aenter__(self) -> Channel:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def connect(self) -> Listener | None:
        """Make the TCP and TLS handshakes unless they are done. Return None if the connection is refused."""
        if self._listener is not None:
            return self._listener
        answered = asyncio.Event()
        self._dial()

        def accept() -> None:
            if (listener := self._there.listener) is None or self not in self.here.channels:
                self.back.send(answered.set)
            else:
                listener.process.on_end[self._end_server] = None
                listener.process.call_soon(self.back.send, partial(connected, listener))

        def connected(listener: Listener) -> None:
            self._listener = None if listener.process.ended else listener
            answered.set()

        if self._there.node_id not in self.here.firewalled:
            self.out.send(accept)
        await answered.wait()
        return self._listener

    def redial_if_idle(self) -> None:
        """Replace the connection if gRPC would have dropped it. The handshakes take no time."""
        is_idle = self._process.time() - self._firewall.used_at >= REDIAL_S
        if is_idle and not any(call.is_stream for call in self.calls):
            self._dial()

    def _dial(self) -> None:
        self._firewall.used_at = self._process.time()
        self._firewall.is_forgotten = False

    async def channel_ready(self) -> None:
        while await self.connect() is None:  # noqa: ASYNC110  (as gRPC does)
            await asyncio.sleep(RECONNECT_S)

    def stream_stream(self, method: str, **_: object) -> Callable[[], _Call]:
        return lambda: _Call(self, self._listener, method, is_stream=True)

    def unary_unary(self, method: str, **_: object) -> Callable[..., Awaitable[Any]]:
        async def ask(request: object, timeout: float | None = None) -> Any:
            try:
                async with asyncio.timeout(timeout):
                    call = _Call(self, await self.connect(), method)
                    await call.write(request)
                    return await call.read()
            except TimeoutError:
                raise _build_error("no answer in time", grpc.StatusCode.DEADLINE_EXCEEDED) from None

        return ask

    async def close(self, _grace_s: float | None = None) -> None:
        self._process.on_end.pop(self._end_client, None)
        self._end_client()

    def reset(self) -> None:
        """Break the connection so that the caller notices at once. Answers that are under way are lost."""
        self._listener = None
        for call in list(self.calls):
            call.cancel("connection reset")

    def _end_client(self) -> None:
        """Close the connection, because the caller has closed the channel or its process has ended."""
        self.here.channels.pop(self, None)
        if self._listener is not None:
            self._listener.process.on_end.pop(self._end_server, None)
        self.out.note_end()
        self.reset()

    def _end_server(self) -> None:
        """Reset the connection, because the process that is called has ended."""
        self.back.note_end()
        self.back.send(self.reset)


def _build_error(details: str, code: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details, "")
