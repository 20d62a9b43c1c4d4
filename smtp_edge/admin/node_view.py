"""Defines `NodeView`, the interface through which the admin service and the metrics access a running node.

`smtp_edge.admin.running_view.RunningNodeView` implements the interface, and tests use fakes.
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
from smtp_edge.base.monitoring.counters import Counters
from smtp_edge.base.monitoring.overload_monitor import OverloadMonitor
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.config.settings import Settings
from smtp_edge.control.overrides import Overrides
from smtp_edge.control.queue_commands import QueueCommands
from smtp_edge.core.dispatch.class_queues import QueuePosition
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.sql.finding.finder import MailFinder
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.features.copies.status import CopiesStatus
from smtp_edge.features.senders.control import SenderControl
from smtp_edge.node.events import EventFeed
from smtp_edge.setup.reload import ActiveConfiguration, ReloadReport
from smtp_edge.sinks.api import RouteRequest
from smtp_edge.sinks.engine.rules import MessageFacts


class NodeView(Protocol):
    """The interface through which the admin service reads and controls a node.

    Use it only on the node's event loop. All members only read, except for `overrides`, `queue_commands`, `reload` and
    `forget_member`.
    """

    @property
    def identity(self) -> Identity: ...
    @property
    def settings(self) -> Settings: ...
    @property
    def engine(self) -> RoutingEngine: ...
    @property
    def store(self) -> DatabaseStore: ...
    @property
    def finder(self) -> MailFinder: ...
    @property
    def closed_because(self) -> str: ...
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
    def senders(self) -> SenderControl:
        """The limits and stops of senders."""
        ...

    @property
    def overrides(self) -> Overrides: ...
    @property
    def queue_commands(self) -> QueueCommands: ...

    @property
    def addresses(self) -> Mapping[str, str]:
        """The addresses (host:port) on which the node listens, by the name of the listener or service."""
        ...

    @property
    def configuration(self) -> ActiveConfiguration:
        """The time at which the current settings were loaded, and the changes that the last reload could not apply."""
        ...

    async def reload(self, by: str, *, dry_run: bool) -> ReloadReport:
        """Read the configuration again on behalf of the operator `by`.

        With `dry_run`, only report what would change.
        """
        ...

    def find_position(self, queue_id: str, copy: int) -> QueuePosition | None:
        """Return where a delivery waits in memory and why, or None if it is only on disk."""
        ...

    def request_of(self, claim: Claim) -> RouteRequest:
        """Build the request with which `route` sinks would now be asked for the next hop of the delivery in `claim`."""
        ...

    def expanders_of(self, facts: MessageFacts) -> tuple[str, ...]:
        """Return the names of the `expand` sinks (lists, aliases) whose rules match a message with these facts."""
        ...

    def count_in_memory(self, class_id: str) -> int:
        """Return how many deliveries of a destination class the dispatcher has in memory."""
        ...

    def client_sessions(self) -> int:
        """Return the number of open client sessions."""
        ...

    def snapshot(self) -> Snapshot:
        """Return the current link-state database, which holds what every node has advertised about itself and its
        links.
        """
        ...

    def sessions(self) -> tuple[SessionStatus, ...]:
        """Return the status of each gossip session."""
        ...

    def members(self) -> tuple[MemberStatus, ...]:
        """Return the status of every known node of the cluster, as this node sees it."""
        ...

    def certificate_ends(self) -> tuple[CertificateEnd, ...]:
        """Return the expiry dates of the cluster's certificates, earliest first."""
        ...

    def forget_member(self, name: str) -> MemberStatus:
        """Remove an unreachable node from the member lists of all nodes. Raises ForgetError."""
        ...

    def copies(self) -> CopiesStatus:
        """Return the status of message replication: which relay has copies of this node's mail, and whose copies are
        here.
        """
        ...

    def gossip_stats(self) -> GossipStats:
        """Return the counters of the gossip protocol."""
        ...

    def uptime_s(self) -> float:
        """Return the seconds since the node started."""
        ...

    def now(self) -> float:
        """Return the monotonic time in seconds."""
        ...
