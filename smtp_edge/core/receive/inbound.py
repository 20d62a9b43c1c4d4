"""Manages everything with which a node receives mail: its listeners, password backends and memory limit.

New settings are applied in three steps, which `listeners/listener_set.py` describes. Sending mail is managed by
`smtp_edge.core.send.outbound`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType

from gossip.pki.identity import Identity
from router.policy import RouteTable
from smtp_edge.auth.api import Authenticator
from smtp_edge.auth.lifecycle import start_authenticators, stop_authenticators
from smtp_edge.config.routes import limit_sizes
from smtp_edge.config.settings import Settings
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.listeners.listener import Listener, MeshListener, Protocols, SharedListenerOptions
from smtp_edge.core.receive.listeners.listener_set import ListenerPlan, ListenerSet
from smtp_edge.core.receive.session.options import Acceptor, OnRefusal, ignore_refusal
from smtp_edge.sinks.engine.chain import SinkChain

MESH_SIZE_BYTES = 50 * 1024 * 1024
"""Largest message accepted from peers if the node has no client listeners."""


@dataclass(frozen=True, slots=True)
class ListenerChange:
    """New listener settings whose files are read and addresses bound, but which are not in effect yet."""

    settings: Settings
    hostname: str
    plan: ListenerPlan
    authenticators: Mapping[str, Authenticator]
    sinks: SinkChain | None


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
        on_refusal: OnRefusal = ignore_refusal,
        protocols: Protocols = MappingProxyType({}),
    ) -> None:
        """Create the listener for peers. Listeners whose protocol is not in `protocols` are left to another worker."""
        self._on_refusal, self._protocols = on_refusal, protocols
        self._memory = ReceiveMemory(settings.limits.buffer_bytes_max)
        self._listener_set = ListenerSet(clients)
        self._authenticators: Mapping[str, Authenticator] = {}
        self._retired: list[Mapping[str, Authenticator]] = []
        """Authenticators from earlier settings, which older sessions may still use."""
        self._mesh_listener = MeshListener(
            settings.mesh.listen,
            identity,
            peers,
            hostname=hostname,
            queue=settings.queue,
            size_bytes_max=find_largest(settings),
            memory=self._memory,
            sinks=sinks,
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
            authenticators=authenticators,
            auth_timeouts={section.name: section.timeout_s for section in settings.auth},
            memory=self._memory,
            sinks=sinks,
            reuse_port=settings.node.workers > 1,
            on_refusal=self._on_refusal,
            protocols=self._protocols,
        )
        sections = [section for section in settings.listener if section.protocol in ("smtp", *self._protocols)]
        try:
            plan = await self._listener_set.prepare(limit_sizes(sections, table), shared)
        except BaseException:
            await stop_authenticators(authenticators)
            raise
        return ListenerChange(settings, hostname, plan, authenticators, sinks)

    async def discard(self, change: ListenerChange) -> None:
        """Undo `prepare` instead of calling `switch`."""
        await self._listener_set.discard(change.plan)
        await stop_authenticators(change.authenticators)

    def switch(self, change: ListenerChange) -> None:
        """Make new sessions use the prepared settings. This cannot fail."""
        settings = change.settings
        self._memory.bytes_max = settings.limits.buffer_bytes_max
        size_bytes_max = find_largest(settings)
        self._mesh_listener.configure(change.hostname, settings.queue, size_bytes_max, change.sinks)
        self._listener_set.switch(change.plan)
        if self._authenticators:
            self._retired.append(self._authenticators)
        self._authenticators = change.authenticators

    async def finish(self, change: ListenerChange) -> None:
        """Complete a change after `switch`: start the new listeners and close the removed ones."""
        await self._listener_set.finish(change.plan)
        await self.tidy()

    async def tidy(self) -> None:
        """Release the listeners and authenticators that no session uses any more. Called periodically."""
        await self._listener_set.tidy()
        if self._retired and not self._listener_set.stale_count:
            retired, self._retired = self._retired, []
            for authenticators in retired:
                await stop_authenticators(authenticators)

    def drain(self, draining: bool) -> None:
        """Refuse new clients with 421, and end each session after its transaction. With False, serve normally again."""
        self._listener_set.drain(draining)

    async def stop(self, grace_s: float) -> None:
        """Stop accepting clients, give transactions `grace_s` to finish, then close all connections."""
        await self._listener_set.stop(grace_s)
        for authenticators in (*self._retired, self._authenticators):
            await stop_authenticators(authenticators)

    async def stop_mesh(self, grace_s: float) -> None:
        """Stop accepting peers, give transactions `grace_s` to finish, then close their connections."""
        await self._mesh_listener.stop(grace_s)

    @property
    def listeners(self) -> Sequence[Listener]:
        """The open listeners for clients."""
        return self._listener_set.listeners

    @property
    def bound(self) -> Mapping[str, str]:
        """The host:port of each listener, by name."""
        return self._listener_set.bound

    @property
    def session_count(self) -> int:
        """Number of open client sessions."""
        return self._listener_set.session_count

    @property
    def stale_count(self) -> int:
        """The number of sessions that still use the settings from before the last reload."""
        return self._listener_set.stale_count


def find_largest(settings: Settings) -> int:
    """Return the size of the largest message that any listener accepts, which is also the limit for peers."""
    return max((section.size_bytes_max for section in settings.listener), default=MESH_SIZE_BYTES)
