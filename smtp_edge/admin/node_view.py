"""`NodeView`: what the admin service and metrics may see and order of a node.

`smtp_edge.node.view.RunningNodeView` satisfies it, and so do the fakes of tests.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from gossip.linkstate import SessionStatus, Snapshot
from gossip.pki.expiry import CertificateEnd
from gossip.pki.identity import Identity
from gossip.status import GossipStats, MemberStatus
from router.engine import RoutingEngine
from router.policy import RouteTable
from smtp_edge.admin.events import EventFeed
from smtp_edge.config.settings import Settings
from smtp_edge.control.overrides import Overrides
from smtp_edge.control.queue_commands import QueueCommands
from smtp_edge.copies.status import CopiesStatus
from smtp_edge.dispatch.class_queues import QueuePosition
from smtp_edge.lifecycle.reload import ActiveConfiguration, ReloadReport
from smtp_edge.queue.entry import Claim
from smtp_edge.queue.store import MessageStore
from smtp_edge.runtime.counters import Counters
from smtp_edge.runtime.overload_monitor import OverloadMonitor
from smtp_edge.runtime.problems import Problems
from smtp_edge.sinks.api import RouteRequest
from smtp_edge.sinks.engine.rules import MessageFacts


class NodeView(Protocol):
    """Used on the node's event loop. Everything only reads, but for `overrides`, `queue_commands` and `reload`."""

    @property
    def identity(self) -> Identity: ...
    @property
    def settings(self) -> Settings: ...
    @property
    def engine(self) -> RoutingEngine: ...
    @property
    def store(self) -> MessageStore: ...
    @property
    def table(self) -> RouteTable: ...
    @property
    def counters(self) -> Counters: ...
    @property
    def events(self) -> EventFeed: ...
    @property
    def overload(self) -> OverloadMonitor: ...
    @property
    def problems(self) -> Problems: ...
    @property
    def overrides(self) -> Overrides: ...
    @property
    def queue_commands(self) -> QueueCommands: ...

    @property
    def addresses(self) -> Mapping[str, str]:
        """Where the node listens: name -> host:port."""
        ...

    @property
    def configuration(self) -> ActiveConfiguration:
        """Since when the settings are in use, and what the last reload could not apply."""
        ...

    async def reload(self, by: str, *, dry_run: bool) -> ReloadReport:
        """Read the configuration again, or only report what that would change."""
        ...

    def find_position(self, queue_id: str, copy: int) -> QueuePosition | None:
        """Where a delivery in memory is, and why; None for one that is only on disk."""
        ...

    def request_of(self, claim: Claim) -> RouteRequest:
        """What route sinks are asked about a delivery, as it is now."""
        ...

    def expanders_of(self, facts: MessageFacts) -> tuple[str, ...]:
        """Names of the sinks that may replace the recipients of such a message."""
        ...

    def count_in_memory(self, class_id: str) -> int:
        """Deliveries of a class in memory."""
        ...

    def client_sessions(self) -> int:
        """Open sessions of clients."""
        ...

    def snapshot(self) -> Snapshot:
        """The link-state database."""
        ...

    def sessions(self) -> tuple[SessionStatus, ...]:
        """Gossip sessions."""
        ...

    def members(self) -> tuple[MemberStatus, ...]:
        """Every node of the snapshot, as this node sees it."""
        ...

    def certificate_ends(self) -> tuple[CertificateEnd, ...]:
        """When certificates of the cluster end, the first to end first."""
        ...

    def forget_member(self, name: str) -> MemberStatus:
        """Remove a node that is away from the lists of all nodes. ForgetError."""
        ...

    def copies(self) -> CopiesStatus:
        """Who has second copies of whose mail."""
        ...

    def gossip_stats(self) -> GossipStats:
        """Gossip in numbers."""
        ...

    def uptime_s(self) -> float:
        """Seconds since the start."""
        ...

    def now(self) -> float:
        """Monotonic seconds."""
        ...
