"""Manages everything with which a node receives mail: its listeners, password backends and memory limit.

A change has three steps, so that it takes effect completely or not at all:

    prepare    read files, bind new addresses; if something fails, nothing has changed
    switch     all listeners use their new settings, at once
    finish     new listeners begin to accept, removed ones stop; sessions continue until they end

A listener is kept if its address stays the same (with port 0, its name). If a removed listener blocks the address of a
new one (0.0.0.0 and 127.0.0.1 with the same port), it releases it during `prepare`, and takes it back if the change is
discarded.
"""

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import MappingProxyType

import structlog

from gossip.pki.identity import Identity
from router.policy import RouteTable
from smtp_edge.auth.api import Authenticator
from smtp_edge.auth.backends import start_authenticators, stop_authenticators
from smtp_edge.config.routes import limit_sizes
from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.config.settings import Settings
from smtp_edge.core.queue.route_selectors import RouteSelectors
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.listeners.listen_address import ListenerError, parse_listen_address
from smtp_edge.core.receive.listeners.listener import (
    Listener,
    MeshListener,
    PreparedListener,
    Protocols,
    SharedListenerOptions,
)
from smtp_edge.core.receive.policy.name_lookups import OFF, NameLookups
from smtp_edge.core.receive.policy.own_refusals import OwnRefusals
from smtp_edge.core.receive.session.options import Acceptor, OnRefusal
from smtp_edge.sinks.engine.chain import SinkChain

log = structlog.get_logger()

MESH_SIZE_BYTES = 50 * 1024 * 1024
"""Largest message accepted from peers if the node has no client listeners."""


@dataclass(frozen=True, slots=True)
class ListenerChange:
    """New listener settings whose files are read and addresses bound, but which are not in effect yet."""

    settings: Settings
    shared: SharedListenerOptions
    kept: list[tuple[Listener, PreparedListener]] = field(default_factory=list)
    fresh: list[tuple[Listener, PreparedListener]] = field(default_factory=list)
    leaving: list[Listener] = field(default_factory=list)
    released: list[Listener] = field(default_factory=list)
    """The listeners to be removed that have already given up their address, because a new listener needs it."""


class Inbound:
    """All listeners of a node, for clients and for peers.

    A change of the settings goes through `prepare`, `switch` and `finish`. Only one change may be in progress at a
    time.
    """

    def __init__(
        self,
        settings: Settings,
        clients: Acceptor,
        peers: Acceptor,
        *,
        hostname: str,
        identity: Identity,
        sinks: SinkChain | None = None,
        on_refusal: OnRefusal = lambda _refused: None,
        protocols: Protocols = MappingProxyType({}),
        own_refusals: OwnRefusals | None = None,
    ) -> None:
        """Create the listener for peers. Listeners whose protocol is not in `protocols` are left to another worker."""
        self._on_refusal = on_refusal
        self._protocols = protocols
        self._own_refusals = own_refusals or OwnRefusals()
        self._name_lookups = NameLookups()
        self._memory = ReceiveMemory(settings.limits.buffer_bytes_max)
        self._acceptor = clients
        self.listeners: list[Listener] = []
        """The open listeners for clients."""
        self._closing: list[Listener] = []
        """Removed listeners that still have sessions."""
        self._drained = False
        self._authenticators: Mapping[str, Authenticator] = {}
        self._retired: list[Mapping[str, Authenticator]] = []
        """Authenticators from earlier settings, which older sessions may still use."""
        shared = SharedListenerOptions(hostname, settings.queue, memory=self._memory, sinks=sinks)
        self._mesh_listener = MeshListener(
            settings.mesh.listen, identity, peers, shared, compute_size_bytes_max(settings)
        )

    async def start_mesh(self) -> str:
        """Start the listener for peers and return its host:port. Raises ListenerError."""
        return await self._mesh_listener.start()

    async def start(
        self, settings: Settings, table: RouteTable, *, hostname: str, sinks: SinkChain | None = None
    ) -> None:
        """Start the client listeners. Raises ListenerError or AuthError, and then none is open."""
        change = await self.prepare(settings, table, hostname=hostname, sinks=sinks)
        self.switch(change)
        await self.finish(change)

    async def prepare(
        self, settings: Settings, table: RouteTable, *, hostname: str, sinks: SinkChain | None = None
    ) -> ListenerChange:
        """Read the files, start the authenticators and bind the addresses for new settings, without using them yet.

        Pass the result to `switch` or `discard`. Raises ListenerError or AuthError, and then nothing has changed.
        """
        authenticators = await start_authenticators(settings.auth)
        shared = SharedListenerOptions(
            hostname=hostname,
            queue=settings.queue,
            limits=settings.limits,
            access=settings.access,
            canary_address=settings.canary.own_address,
            authenticators=authenticators,
            auth_timeouts={section.name: section.timeout_s for section in settings.auth},
            memory=self._memory,
            sinks=sinks,
            select_routes=RouteSelectors(table.rules).select,
            reuse_port=settings.node.workers > 1,
            on_refusal=self._on_refusal,
            own_refusals=self._own_refusals,
            name_lookups=self._name_lookups,
            protocols=self._protocols,
        )
        sections = [section for section in settings.listener if section.protocol in ("smtp", *self._protocols)]
        sections = limit_sizes(sections, table)
        partners = _match(self.listeners, sections)
        leaving = [listener for listener in self.listeners if listener not in partners.values()]
        change = ListenerChange(settings, shared, leaving=leaving)
        try:
            for number, section in enumerate(sections):
                listener = partners.get(number) or Listener(section, self._acceptor, shared)
                with _naming(section):
                    prepared = await asyncio.to_thread(listener.prepare, section, shared)
                if number in partners:
                    change.kept.append((listener, prepared))
                else:
                    change.fresh.append((listener, prepared))
            for listener, prepared in change.fresh:
                with _naming(listener.settings):
                    listener.apply(prepared)
                    listener.drain(self._drained)
                    await self._bind(change, listener)
        except BaseException:
            await self.discard(change)
            raise
        return change

    async def _bind(self, change: ListenerChange, listener: Listener) -> None:
        """Bind the address of a new listener. Removed listeners and `loopback` give way if they may block it."""
        try:
            listener.bind()
            return
        except ListenerError:
            rivals = [old for old in self.listeners if _same_port(old, listener)]
        for rival in rivals:
            rival.close_loopback()
        blockers = [old for old in rivals if old in change.leaving and old not in change.released]
        for blocker in blockers:
            await blocker.release()
            change.released.append(blocker)
        listener.bind()

    async def discard(self, change: ListenerChange) -> None:
        """Undo `prepare`: close the new listeners, and let the old ones bind their addresses again."""
        for listener, _ in change.fresh:
            await listener.release()
        for listener in change.released:
            with _reporting_loss(listener):
                await listener.start()
        for listener in self.listeners:
            listener.update_loopback()
        await stop_authenticators(change.shared.authenticators)

    def switch(self, change: ListenerChange) -> None:
        """Make new sessions use the prepared settings. This cannot fail."""
        self._memory.bytes_max = change.settings.limits.buffer_bytes_max
        serves_strangers = any(section.relay_domains for section in change.settings.listener)
        self._name_lookups.configure(change.settings.dns if serves_strangers else OFF)
        self._mesh_listener.apply(change.shared, compute_size_bytes_max(change.settings))
        for listener, prepared in change.kept:
            listener.apply(prepared)
        self.listeners = [listener for listener, _ in (*change.kept, *change.fresh)]
        self._closing += change.leaving
        if self._authenticators:
            self._retired.append(self._authenticators)
        self._authenticators = change.shared.authenticators

    async def finish(self, change: ListenerChange) -> None:
        """Complete a change after `switch`: start the new listeners and close the removed ones."""
        for listener, _ in change.fresh:
            await listener.serve()
            with _reporting_loss(listener):  # a drain may have begun or ended since `prepare`
                listener.drain(self._drained)
        for listener in change.leaving:
            await listener.close()
        for listener in self.listeners:
            listener.update_loopback()
        await self.tidy()

    async def tidy(self) -> None:
        """Release the listeners and authenticators that no session uses any more. Called periodically."""
        over = [listener for listener in self._closing if not listener.present_count]
        self._closing = [listener for listener in self._closing if listener not in over]
        for listener in over:
            await listener.stop(0)
        if self._retired and not self.stale_count:
            retired = self._retired
            self._retired = []
            for authenticators in retired:
                await stop_authenticators(authenticators)

    def drain(self, draining: bool) -> None:
        """Turn new clients away, and end each session after its transaction.

        With False, serve again. That raises ListenerError if an address was taken meanwhile, and the drain goes on.
        """
        self._drained = draining
        try:
            for listener in (*self.listeners, *self._closing):
                with _naming(listener.settings):
                    listener.drain(draining)
        except ListenerError:
            self.drain(True)
            raise

    async def stop(self, grace_s: float) -> None:
        """Stop accepting clients, give transactions `grace_s` to finish, then close all connections."""
        await asyncio.gather(*(listener.stop(grace_s) for listener in (*self.listeners, *self._closing)))
        self.listeners = []
        self._closing = []
        await self._name_lookups.stop()
        for authenticators in (*self._retired, self._authenticators):
            await stop_authenticators(authenticators)

    async def stop_mesh(self, grace_s: float) -> None:
        """Stop accepting peers, give transactions `grace_s` to finish, then close their connections."""
        await self._mesh_listener.stop(grace_s)

    @property
    def bound(self) -> Mapping[str, str]:
        """The host:port of each listener, by name."""
        return {listener.settings.name: listener.bound for listener in self.listeners}

    @property
    def bound_on_loopback(self) -> Mapping[str, str]:
        """The second host:port of each listener that has one, by name."""
        return {item.settings.name: item.bound_on_loopback for item in self.listeners if item.bound_on_loopback}

    @property
    def session_count(self) -> int:
        """Number of open client sessions."""
        return sum(listener.session_count for listener in (*self.listeners, *self._closing))

    def measure_longest_wait(self) -> float:
        """Return the longest time for which a client of any listener has been waiting for a reply."""
        now = time.monotonic()
        return max((listener.measure_longest_wait(now) for listener in (*self.listeners, *self._closing)), default=0.0)

    @property
    def stale_count(self) -> int:
        """The number of sessions that still use the settings from before the last reload."""
        return sum(item.stale_count for item in self.listeners) + sum(item.present_count for item in self._closing)


def compute_size_bytes_max(settings: Settings) -> int:
    """Return the size of the largest message that any listener accepts, which is also the limit for peers."""
    return max((section.size_bytes_max for section in settings.listener), default=MESH_SIZE_BYTES)


@contextmanager
def _naming(section: ListenerSettings) -> Iterator[None]:
    """Add the listener's name to errors."""
    try:
        yield
    except ListenerError as error:
        raise ListenerError(f"listener {section.name}: {error}") from error


@contextmanager
def _reporting_loss(listener: Listener) -> Iterator[None]:
    """Log a ListenerError instead of raising it, in a step that cannot be undone."""
    try:
        yield
    except ListenerError as error:
        # Event listener.lost: During a reload, another process has taken the address of a listener.
        log.error("listener.lost", listener=listener.settings.name, reason=str(error))


def _match(listeners: Sequence[Listener], sections: Sequence[ListenerSettings]) -> dict[int, Listener]:
    """Find the open listeners that can be kept for new settings, because their address is unchanged.

    The result maps the index of each such section to its listener.
    """
    partners: dict[int, Listener] = {}
    for by_name in (True, False):  # listeners that also keep their names choose first
        for number, section in enumerate(sections):
            for listener in listeners:
                is_free = number not in partners and listener not in partners.values()
                if is_free and _can_keep(listener.settings, section, by_name=by_name):
                    partners[number] = listener
    return partners


def _can_keep(before: ListenerSettings, after: ListenerSettings, *, by_name: bool) -> bool:
    """Return True if a listener's socket can serve new settings. With port 0, only the name identifies a listener."""
    if after.listen != before.listen:
        return False
    return after.name == before.name if by_name else not after.listen.endswith(":0")


def _same_port(one: Listener, other: Listener) -> bool:
    return parse_listen_address(one.settings.listen).port == parse_listen_address(other.settings.listen).port
