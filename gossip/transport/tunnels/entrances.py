"""Decides whether a call to a member needs a tunnel, and offers that as a local socket.

gRPC can only connect to an address, so each member gets a Unix socket at which every connection opens a tunnel. The
sockets are in Linux's abstract namespace, so that a killed node leaves no file. They serve only this process.

Calls to the other end of a reserve always enter here, also if they then take that link. So their connections can be
ended when another way returns.
"""

import asyncio
import math
import os
import secrets
import socket
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from gossip.linkstate import NodeId
from gossip.machines import machine_name
from gossip.protocol.machine import Machine
from gossip.settings import ABSTRACT_SCHEME
from gossip.transport.client import EntranceAddress
from gossip.transport.tunnels.paths import Path, compute_delay_s
from gossip.transport.tunnels.streams import Dialler, Stream, TunnelError, copy_both_ways, wrap_socket

DIRECT_S = 0.8
"""How long a member may take to answer a direct dial, besides the time on the link, before a tunnel is used."""
FULL_LINE_S = 5.0
"""The same time if the link has a session, and only a reserve leads around it. A full line delays a dial by seconds."""
DIAL_REVIEW_S = 0.2
"""The time between two checks whether a dial is still worth the longer wait."""
CLOSED_S = 60.0
"""After a direct dial has failed, calls to that member take a tunnel at once for this long, unless that fails."""
RETRY_REGULAR_S = 300.0
"""A connection over a reserve is ended after this time, if gossip shows another way although that has failed."""
_CREDENTIALS = struct.Struct("iII")
"""The `struct ucred` of SO_PEERCRED: the ids of the process, its user and its group."""


@dataclass(slots=True)
class _Target:
    """What a node remembers of a member that it has failed to dial."""

    closed_until: float = -math.inf
    waited_s: float = 0.0
    """How long the failed dial was allowed to take, besides the time on the link."""
    path: Path = ()
    """The last path that has worked."""
    failure: str = ""
    """Why the last tunnel could not be opened; empty if it could."""


class Entrances:
    """The tunnels that one node opens. It keeps at most two sockets and one record for each member that it has met."""

    def __init__(self, machine: Machine, dialler: Dialler) -> None:
        self._machine = machine
        self._dialler = dialler
        self._targets: dict[NodeId, _Target] = {}
        self._addresses: dict[tuple[NodeId, bool], str] = {}
        self._servers: list[asyncio.Server] = []
        self._connections: set[asyncio.Task[None]] = set()

    async def find_address(self, node: NodeId, address: str) -> str:
        """Return the address of a member, or of its entrance if the link is closed or a reserve, or a dial fails."""
        if self._machine.may_dial(node) and not self._machine.is_reserve(node):
            if not (self._may_have_path(node) and self._dialler.read_network().list_paths(node)):
                return address
            if not self._has_failed(node) and await self._try_direct(node, address):
                return address
        return await self._listen(node, to_authority=False)

    async def list_authorities(self) -> dict[str, str]:
        """Return the entrance to the authority's port of each machine that a tunnel may reach, with a node's name."""
        infos = self._dialler.read_network().infos
        machines = {machine_name(info): node for node, info in infos.items() if self._may_have_path(node)}
        return {await self._listen(node, to_authority=True): name for name, node in machines.items()}

    def is_distant(self, node: NodeId) -> bool:
        """Return True if calls to a member are known to need a tunnel, or may take one and it is no neighbour."""
        if not self._machine.may_dial(node) or self._has_failed(node):
            return True
        if self._machine.is_reserve(node):
            return self.has_regular_path(node)
        return self._machine.session(node) is None and self._may_have_path(node)

    def has_regular_path(self, node: NodeId) -> bool:
        """Return True if calls can reach a member along sessions, without any reserve."""
        return bool(self._dialler.read_network().list_regular(node))

    def estimate_delay_s(self, node: NodeId) -> float:
        """Return the time that a first call to a member spends on the links of its path."""
        session = self._machine.session(node)
        if session is not None and not self.is_distant(node):
            queueing_s = session.line.queueing.estimate_s(time.monotonic())  # the average is slow to follow it
            return compute_delay_s(max(session.round_trip_s or 0.0, queueing_s))
        network = self._dialler.read_network()
        paths = network.list_paths(node)
        if self._machine.may_dial(node):
            paths.append((node,))
        return max(map(network.estimate_delay_s, paths), default=0.0)

    def explain(self, node: NodeId) -> str:
        """Return why no tunnel leads to a member, or an empty string if no path could exist."""
        if names := self._dialler.read_network().list_obstacles(node):
            return f"mesh.forward_calls is not set at {' and '.join(names)}"
        return self._targets.get(node, _Target()).failure

    async def close(self) -> None:
        """Close all sockets and tunnels."""
        for server in self._servers:
            server.close()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _may_have_path(self, node: NodeId) -> bool:
        """Return True if a member runs, and so does another one that forwards calls."""
        find_running = self._dialler.find_running
        others = (find_running(other) for other in self._machine.database.nodes() if other != node)
        return find_running(node) is not None and any(info.forwards_calls for info in filter(None, others))

    def _has_failed(self, node: NodeId) -> bool:
        """Return True if a dial has lately failed that had as much time as one would get now."""
        target = self._targets.get(node)
        if target is None or time.monotonic() >= target.closed_until:
            return False
        return target.waited_s >= self._choose_wait_s(node)

    def _choose_wait_s(self, node: NodeId) -> float:
        return FULL_LINE_S if self._dialler.read_network().has_only_reserves_beside(node) else DIRECT_S

    async def _try_direct(self, node: NodeId, address: str) -> bool:
        """Return True if a member answers at its address, and otherwise remember that it has not."""
        queueing_s = self._machine.line(node).queueing.estimate_s(time.monotonic())
        delay_s = max(self._dialler.read_network().estimate_delay_s((node,)), compute_delay_s(queueing_s))
        began_at = time.monotonic()
        dial = asyncio.create_task(self._dialler.locate(node, address))
        try:
            while True:
                wait_s = self._choose_wait_s(node)  # it shrinks if the link loses its session meanwhile
                left_s = began_at + wait_s + delay_s / 2 - time.monotonic()  # half of a call's round trips suffice
                await asyncio.wait([dial], timeout=min(left_s, DIAL_REVIEW_S))
                if dial.done() or left_s <= DIAL_REVIEW_S:
                    break
            if dial.done() and dial.result() is not None:
                return True
        finally:
            dial.cancel()
        target = self._targets.setdefault(node, _Target())
        target.closed_until = time.monotonic() + CLOSED_S
        target.waited_s = wait_s
        return False

    async def _listen(self, node: NodeId, *, to_authority: bool) -> str:
        """Return the address of an entrance, which is opened when it is first needed."""
        key = node, to_authority
        if key not in self._addresses:
            name = f"smtpmesh-{secrets.token_hex(16)}"
            listener = socket.socket(socket.AF_UNIX)
            listener.bind(f"\0{name}")
            listener.listen()
            self._addresses[key] = EntranceAddress(ABSTRACT_SCHEME + name)
            accept = partial(self._accept, node, to_authority)
            self._servers.append(await asyncio.start_unix_server(accept, sock=listener))
        return self._addresses[key]

    def _accept(
        self, node: NodeId, to_authority: bool, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        credentials = writer.get_extra_info("socket").getsockopt(
            socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size
        )
        process_id, _, _ = _CREDENTIALS.unpack(credentials)
        if process_id != os.getpid():
            writer.close()
            return
        task = asyncio.create_task(self._carry(node, wrap_socket(reader, writer), to_authority=to_authority))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _task: writer.close())

    async def _carry(self, node: NodeId, local: Stream, *, to_authority: bool) -> None:
        """Copy one local connection through the first tunnel that opens, or record why none does."""
        # Most machines have no authority, which says nothing about other calls.
        target = _Target() if to_authority else self._targets.setdefault(node, _Target())
        failures = []
        network = self._dialler.read_network()
        regular = network.list_regular(node)

        def rank(path: Path) -> tuple[bool, ...]:
            return not network.follows_sessions(path), network.has_reserve(path), path != target.path

        for path in sorted(network.list_ways(node), key=rank):
            is_whole = partial(self._is_whole, path, had_sessions=network.follows_sessions(path))
            may_go_on: Callable[[], bool] = is_whole
            if network.has_reserve(path):
                may_go_on = partial(
                    self._keeps_reserve_path, path, regular, time.monotonic() + RETRY_REGULAR_S, is_whole
                )
            try:
                async with self._dialler.connect(path, to_authority=to_authority) as tunnel:
                    target.path = path
                    target.failure = ""
                    await copy_both_ways(local, tunnel, may_go_on)
                    return
            except TunnelError as error:
                failures.append(str(error))
        target.failure = next(iter(failures), "")
        target.closed_until = -math.inf  # the direct link may be back

    def _keeps_reserve_path(self, path: Path, tried: set[Path], retry_at: float, is_whole: Callable[[], bool]) -> bool:
        """Return False if a path over a reserve has broken, or there is a way without one.

        The ways that were `tried` in vain count from `retry_at` on.
        """
        regular = self._dialler.read_network().list_regular(path[-1])
        if time.monotonic() >= retry_at:
            tried.clear()
        if regular <= tried:
            tried &= regular  # a way that fails and returns is tried again
            return is_whole()
        self._targets.pop(path[-1], None)
        return False

    def _is_whole(self, path: Path, *, had_sessions: bool) -> bool:
        """Return False if a node of a path is away, or a link has lost its session. TCP may not notice for long."""
        if had_sessions and not self._dialler.read_network().follows_sessions(path):
            return False
        return all(map(self._dialler.find_running, path))
