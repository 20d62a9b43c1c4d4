"""Opens a stream of bytes to a member, directly or along a path, and copies between two such streams."""

import asyncio
import contextlib
import ipaddress
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime
from typing import Any, NamedTuple

import grpc

from gossip.linkstate import NodeId, NodeInfo
from gossip.pki.identity import Identity, IdentityError
from gossip.protocol.machine import Machine
from gossip.search_list import qualify_address
from gossip.transport.client import WINDOW_OPTIONS, fetch_certificate, look_up, open_channel
from gossip.transport.tunnels.paths import Network, Path
from smtpmesh.gossip.v1 import gossip_pb2 as pb
from smtpmesh.gossip.v1 import gossip_pb2_grpc as pb_grpc

HOP_S = 1.5
"""How long each node of a path may take to connect to the next, besides the time on the links."""
IDLE_MAX_S = 330.0
"""A tunnel that carries nothing for this long is closed. The longest admin call may be silent for 300 seconds."""
REVIEW_S = 1.0
"""The time between two checks whether an open tunnel is still allowed and in use."""
CHUNK_BYTES = 65_536
"""The most bytes in one frame. A longer frame ends the tunnel."""
REASON_CHARACTERS_MAX = 200
BROKEN = (OSError, grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError)
"""What reading or writing raises when the other side is gone."""


class TunnelError(Exception):
    """A tunnel cannot be opened. The message says which node has refused or failed."""


class Stream(NamedTuple):
    """One end of a connection. `read` returns no bytes when the other side has closed it."""

    read: Callable[[], Awaitable[bytes]]
    write: Callable[[bytes], Awaitable[None]]


class Dialler:
    """Connects one node to the running members of its cluster."""

    def __init__(self, identity: Identity, machine: Machine, authority_port: int) -> None:
        self._identity = identity
        self._machine = machine
        self._authority_port = authority_port

    def find_running(self, node: NodeId) -> NodeInfo | None:
        """Return what another member advertises, or None if gossip does not show it to be running."""
        machine = self._machine
        if node == self._identity.node_id or machine.is_away(node) or node in machine.revocations:
            return None
        return machine.database.info(node)

    def read_network(self) -> Network:
        """Return the running members and their links, as gossip shows them now."""
        machine = self._machine
        own = self._identity.node_id
        running = {node: self.find_running(node) for node in machine.database.nodes()}
        running[own] = machine.database.info(own)
        infos = {node: info for node, info in running.items() if info is not None}
        sessions = {node: set(machine.database.sessions(node)) for node in infos}
        sessions[own] = set(machine.peers())  # its own record may still be held back by its rate limit
        round_trips_s = {
            frozenset((node, peer)): trip_ms / 1000
            for node in infos
            for peer, trip_ms in machine.database.round_trips_ms(node).items()
        }
        for peer in sessions[own]:
            if (session := machine.session(peer)) is not None and session.round_trip_s is not None:
                round_trips_s[frozenset((own, peer))] = session.round_trip_s
        return Network(own, infos if own in infos else {}, sessions, round_trips_s)

    async def check_address(self, node: NodeId) -> None:
        """Raise TunnelError if a member's address would lead another node's tunnel to the loopback interface here.

        That is allowed if this node advertises a loopback address too, or the same host, as its workers do.
        """
        info = self.find_running(node)
        own = self._machine.database.info(self._identity.node_id)
        if info is None or own is None:
            return
        own_host = _get_host(own.gossip_address)
        if _is_loopback(own_host) or _get_host(info.gossip_address) == own_host:
            return
        hosts = [_get_host(found) for found in await look_up(info.gossip_address)]
        if not hosts:
            raise TunnelError(f"the address that {info.name} advertises is unknown")
        if any(map(_is_loopback, hosts)):
            raise TunnelError(f"{info.name} advertises a loopback address")

    async def locate(self, node: NodeId, address: str) -> str | None:
        """Return the `IP:PORT` behind an address at which a member proves itself, or None. The caller sets a timeout.

        A member chooses the address that it advertises, and could otherwise name any server behind a firewall.
        """
        for found in await look_up(address):
            with contextlib.suppress(OSError, IdentityError):
                certificate = await fetch_certificate(self._identity, found)
                if self._identity.member(certificate, at=datetime.now(UTC)).node_id == node:
                    return found
        return None

    @contextlib.asynccontextmanager
    async def connect(self, path: Path, *, to_authority: bool) -> AsyncIterator[Stream]:
        """Connect to the gossip port of a path's last node, or to the authority on its machine. Raises TunnelError."""
        info = self.find_running(path[0])
        if info is None:
            raise TunnelError("the next node is not a running member")
        if not self._machine.may_dial(path[0]):
            raise TunnelError(f"the link to {info.name} is declared closed")
        timeout_s = HOP_S * len(path) + self.read_network().estimate_delay_s(path)
        async with contextlib.AsyncExitStack() as stack:
            try:
                async with asyncio.timeout(timeout_s):
                    if len(path) == 1:
                        stream = await self._dial(path[0], info, stack, to_authority=to_authority)
                    else:
                        stream = await self._ask(path, info, stack, to_authority=to_authority)
            except TimeoutError:
                raise TunnelError(f"no answer from {info.name} within {timeout_s:.1f} s") from None
            except OSError:
                raise TunnelError(f"cannot connect to {info.name}") from None
            yield stream

    async def _dial(
        self, node: NodeId, info: NodeInfo, stack: contextlib.AsyncExitStack, *, to_authority: bool
    ) -> Stream:
        address = await self.locate(node, info.gossip_address)
        if address is None:
            raise ConnectionError
        port = self._authority_port if to_authority else address.rpartition(":")[2]
        reader, writer = await asyncio.open_connection(_get_host(address), port)
        stack.callback(writer.close)
        return wrap_socket(reader, writer)

    async def _ask(self, path: Path, info: NodeInfo, stack: contextlib.AsyncExitStack, *, to_authority: bool) -> Stream:
        """Have the first node of a path open the rest of it."""
        address = await qualify_address(info.gossip_address)
        channel = open_channel(self._identity, path[0], address, options=WINDOW_OPTIONS)
        stub: Any = pb_grpc.TunnelsStub(await stack.enter_async_context(channel))
        call = stub.Open()
        with contextlib.suppress(*BROKEN):  # the reply has the reason
            await call.write(pb.TunnelFrame(path=path[1:], to_authority=to_authority))
        try:
            if not isinstance(await call.read(), pb.TunnelFrame):
                raise ConnectionError
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                raise ConnectionError from None
            reason = "".join(filter(str.isprintable, error.details() or ""))[:REASON_CHARACTERS_MAX]
            raise TunnelError(f"{info.name}: {reason}") from None
        return wrap_call(call)


def _get_host(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


def _is_loopback(host: str) -> bool:
    """Return True if a host is `localhost`, or an IP address at which every machine reaches itself."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    address = getattr(address, "ipv4_mapped", None) or address
    return address.is_loopback or address.is_unspecified


def wrap_socket(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Stream:
    """Return the stream of a connected socket."""

    async def write(chunk: bytes) -> None:
        writer.write(chunk)
        await writer.drain()

    return Stream(lambda: reader.read(CHUNK_BYTES), write)


def wrap_call(call: Any) -> Stream:
    """Return the stream of either side of the gRPC call `Tunnels.Open`."""

    async def read() -> bytes:
        frame = await call.read()
        chunk = frame.chunk if isinstance(frame, pb.TunnelFrame) else b""
        return chunk if len(chunk) <= CHUNK_BYTES else b""

    return Stream(read, lambda chunk: call.write(pb.TunnelFrame(chunk=chunk)))


async def copy_both_ways(one: Stream, other: Stream, may_go_on: Callable[[], bool]) -> None:
    """Copy bytes until either side closes, both are idle for `IDLE_MAX_S`, or `may_go_on` returns False."""
    used_at = time.monotonic()

    async def copy(source: Stream, sink: Stream) -> None:
        nonlocal used_at
        with contextlib.suppress(*BROKEN):
            while chunk := await source.read():
                await sink.write(chunk)
                used_at = time.monotonic()

    tasks = [asyncio.create_task(copy(one, other)), asyncio.create_task(copy(other, one))]
    try:
        while may_go_on() and time.monotonic() - used_at < IDLE_MAX_S:
            done, _ = await asyncio.wait(tasks, timeout=REVIEW_S, return_when=asyncio.FIRST_COMPLETED)
            if done:
                return
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
