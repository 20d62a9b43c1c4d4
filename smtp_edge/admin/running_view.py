"""Gives the admin service and the metrics access to the state of a running node."""

from __future__ import annotations

import time
from collections.abc import Mapping

from gossip.linkstate import SessionStatus, Snapshot
from gossip.pki.expiry import CertificateEnd
from gossip.status import GossipStats, MemberStatus
from router.policy import RouteTable
from smtp_edge.config.settings import Settings
from smtp_edge.core.dispatch.class_queues import QueuePosition
from smtp_edge.core.queue.entry import Claim
from smtp_edge.features.copies.status import CopiesStatus
from smtp_edge.node.running import Node
from smtp_edge.setup.reload import ActiveConfiguration, ReloadReport
from smtp_edge.sinks.api import RouteRequest
from smtp_edge.sinks.engine.rules import MessageFacts


class RunningNodeView:
    """The interface through which the admin service and the metrics read and control a running node.

    Its attributes and methods are documented in the protocol `smtp_edge.admin.node_view.NodeView`.
    """

    def __init__(self, parts: Node) -> None:
        self._parts, self._reloader, self._copies = parts, parts.reloader, parts.copies
        self._started_at = parts.started_at
        self.identity, self.engine, self.store = parts.identity, parts.engine, parts.store
        self.finder = parts.store.finder
        self.counters, self.events, self.overload = parts.counters, parts.events, parts.overload
        self.queue_commands, self.overrides, self.problems = parts.queue_commands, parts.overrides, parts.problems
        self.senders = parts.senders

    @property
    def settings(self) -> Settings:
        return self._parts.settings

    @property
    def closed_because(self) -> str:
        return self._parts.closed_because

    @property
    def table(self) -> RouteTable:
        return self._parts.table

    @property
    def addresses(self) -> Mapping[str, str]:
        return {**self._parts.addresses, **self._parts.inbound.bound}

    # -- the configuration ---------------------------------------------------------------------------------------------

    @property
    def configuration(self) -> ActiveConfiguration:
        return self._reloader.active

    async def reload(self, by: str, *, dry_run: bool) -> ReloadReport:
        return await self._reloader.reload(by, dry_run=dry_run)

    # -- deliveries in memory ------------------------------------------------------------------------------------------

    def find_position(self, queue_id: str, copy: int) -> QueuePosition | None:
        return self._parts.dispatcher.standing(queue_id, copy)

    def request_of(self, claim: Claim) -> RouteRequest:
        return self._parts.dispatcher.request_of(claim)

    def expanders_of(self, facts: MessageFacts) -> tuple[str, ...]:
        return self._parts.dispatcher.expanders_of(facts)

    def count_in_memory(self, class_id: str) -> int:
        return self._parts.dispatcher.count_of(class_id)

    # -- gossip --------------------------------------------------------------------------------------------------------

    def snapshot(self) -> Snapshot:
        return self._parts.gossip.snapshot()

    def sessions(self) -> tuple[SessionStatus, ...]:
        return self._parts.gossip.sessions()

    def members(self) -> tuple[MemberStatus, ...]:
        return self._parts.gossip.members()

    def certificate_ends(self) -> tuple[CertificateEnd, ...]:
        parts = self._parts
        listeners = filter(None, (listener.certificate_end for listener in parts.inbound.listeners))
        ends = (*parts.gossip.certificate_ends(), *listeners, *parts.outbound.files.list_ends())
        return tuple(sorted(ends, key=lambda end: end.not_after))

    def forget_member(self, name: str) -> MemberStatus:
        return self._parts.gossip.forget(name)

    def copies(self) -> CopiesStatus:
        return self._copies.status()

    def gossip_stats(self) -> GossipStats:
        return self._parts.gossip.stats()

    # -- numbers -------------------------------------------------------------------------------------------------------

    def client_sessions(self) -> int:
        return self._parts.inbound.session_count

    def uptime_s(self) -> float:
        return time.monotonic() - self._started_at

    def now(self) -> float:
        return time.monotonic()
