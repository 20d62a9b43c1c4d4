"""Decides whether a fault of a smart host still applies, by its age and by what the other nodes have seen since.

The router remembers a failure until this node's own mail succeeds at the host. At an idle node or a spare host, that
may never happen. So operators are shown the `FaultStatus` instead:

    status     since this node's last failure
    RESOLVED   another node has succeeded with the same kind of mail
    LOCAL      that node had also succeeded between this node's failures, so this node's link or login is at fault
    STALE      no node has failed for `FRESH_S`, and no mail waits
    CURRENT    none of these

A new failure makes a RESOLVED or STALE fault CURRENT again. A fault that probes check is never RESOLVED or STALE,
because a probe will show its end. Each node advertises the keys of its faults, and the others reply with their last
success. `router.open_exits` retries the mail that has waited for a RESOLVED fault.
"""

import enum
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from router.decision import HopState
from router.health.faults import Fault, FaultId

FRESH_S = 300.0
"""A fault that no probe checks goes stale after this time. With less, its alert comes and goes under light mail."""
CONFIRM_S = 5.0
"""A fault is LOCAL if a probe fails this long after another node's success.

With a lower value, the host may just have gone down for all nodes, before the other node has noticed.
"""
SKEW_S = 0.5
"""Another node's success must be this much later than a failure to end it, because the clocks differ a little."""


class FaultStatus(enum.Enum):
    """What a failure still says about a host."""

    CURRENT = enum.auto()
    LOCAL = enum.auto()
    RESOLVED = enum.auto()
    STALE = enum.auto()

    @property
    def is_active(self) -> bool:
        """Whether this node's next message is expected to fail."""
        return self in (FaultStatus.CURRENT, FaultStatus.LOCAL)


class PeerReport(NamedTuple):
    """When another node last failed and last succeeded with the kind of mail that a fault concerns."""

    failed_at: float
    worked_at: float


@dataclass(slots=True)
class Episode:
    """A fault whose failures are at most `FRESH_S` apart, with its status."""

    fault: Fault
    since: float
    outage_since: float
    """Since when this node has seen an outage without interruption."""
    status: FaultStatus = FaultStatus.CURRENT
    has_waiting_mail: bool = False
    """Whether mail here waits for the end of the fault."""
    first_successes: dict[str, float] = field(default_factory=dict)
    """The first success during the episode of each other node that has not failed since, by node id."""
    worked_at: float = -math.inf
    """The last success of any other node."""

    def update(self, fault: Fault) -> None:
        """Replace the fault with its latest state. A new failure makes a resolved or stale fault current again."""
        previous = self.fault
        self.fault = fault
        has_failed_again = fault.failed_at > previous.failed_at
        was_outage_here = previous.is_outage and previous.is_first_hand
        if has_failed_again and not self.status.is_active:
            if fault.failed_at - previous.failed_at > FRESH_S:
                self.since = fault.failed_at
            self.outage_since = fault.failed_at
            self.status = FaultStatus.CURRENT
        elif not was_outage_here:  # so an outage can have begun no earlier than the present fault
            began_at = min(fault.since, fault.failed_at)
            self.outage_since = max(self.outage_since, began_at)

    def update_status(self, reports: Mapping[str, PeerReport], now: float) -> None:
        """Set `status`, by comparing this node's failures with the `reports` of the other nodes, by node id."""
        self.worked_at = max([self.worked_at, *(report.worked_at for report in reports.values())])
        self._update_first_successes(reports)
        if self.fault.is_cleared_by_probe:
            self.status = self._compute_probed_status()
        elif self.status is not FaultStatus.RESOLVED:
            self.status = self._compute_unprobed_status(reports, now)

    def _compute_probed_status(self) -> FaultStatus:
        """Return LOCAL if probes still fail here after another node's success, and otherwise CURRENT."""
        is_local = any(at + CONFIRM_S < self.fault.failed_at for at in self.first_successes.values())
        return FaultStatus.LOCAL if is_local else FaultStatus.CURRENT

    def _compute_unprobed_status(self, reports: Mapping[str, PeerReport], now: float) -> FaultStatus:
        """Return the next status of a fault that only mail can check. STALE lasts until it is resolved or recurs."""
        failed_at = self.fault.failed_at
        succeeded_since = [node for node in self.first_successes if reports[node].worked_at > failed_at + SKEW_S]
        is_local = bool(self.first_successes) and self._is_local(succeeded_since)
        if succeeded_since and not is_local:
            return FaultStatus.RESOLVED
        last_failure_at = max([failed_at, *(report.failed_at for report in reports.values())])
        is_fresh = now - last_failure_at <= FRESH_S or self.has_waiting_mail
        if not is_fresh or self._is_stale_peer_report(reports, now) or self.status is FaultStatus.STALE:
            return FaultStatus.STALE
        return FaultStatus.LOCAL if is_local else FaultStatus.CURRENT

    def _update_first_successes(self, reports: Mapping[str, PeerReport]) -> None:
        """Keep the earliest success of each node that has succeeded during the episode, and not failed since."""
        before = self.first_successes
        self.first_successes = {}
        for node, report in reports.items():
            counts_after = max(self.since, report.failed_at)
            if report.worked_at > counts_after:
                first_at = before.get(node, -math.inf)
                self.first_successes[node] = first_at if first_at > counts_after else report.worked_at

    def _is_local(self, succeeded_since: Iterable[str]) -> bool:
        """Return True if a host fails only for this node, which points to its own link, address or login.

        The nodes in `succeeded_since` have succeeded since the last failure here. If one of them had also succeeded
        before that failure, the host was working at the time.
        """
        if not self.fault.is_first_hand:
            return False
        was_host_up = any(self.first_successes[node] < self.fault.failed_at - SKEW_S for node in succeeded_since)
        return was_host_up or self.fault.blames_address or self.status is FaultStatus.LOCAL

    def _is_stale_peer_report(self, reports: Mapping[str, PeerReport], now: float) -> bool:
        """Return True if a fault is known only from other nodes' reports, and their failures are old."""
        if self.fault.is_first_hand or self.has_waiting_mail:
            return False
        failures = [report.failed_at for report in reports.values() if report.failed_at > -math.inf]
        return now - max(failures, default=now) > FRESH_S


class Evidence:
    """The episodes of one node's faults."""

    def __init__(self) -> None:
        self.episodes: dict[tuple[FaultId, HopState], Episode] = {}

    def follow(self, faults: Iterable[Fault]) -> None:
        """Keep an episode for each of these faults of smart hosts, and forget the faults that are gone."""
        before = self.episodes
        self.episodes = {}
        for fault in faults:
            since = min(fault.since, fault.failed_at)
            episode = before.get((fault.fault_id, fault.state)) or Episode(fault, since, since)
            episode.update(fault)
            self.episodes[fault.fault_id, fault.state] = episode

    def is_over(self, fault_id: FaultId, state: HopState) -> bool:
        """Return True if a fault is RESOLVED by the success of another node."""
        episode = self.episodes.get((fault_id, state))
        return episode is not None and episode.status is FaultStatus.RESOLVED

    def find_success(self, fault_id: FaultId, state: HopState = HopState.REFUSING) -> float:
        """Return when another node last succeeded with what fails here, or -inf if that is unknown."""
        episode = self.episodes.get((fault_id, state))
        return episode.worked_at if episode is not None else -math.inf

    def stops_mail(self, fault: Fault) -> bool:
        """Return True if a fault is an outage for whose end mail waits, even if no attempt is under way."""
        episode = self.episodes.get((fault.fault_id, fault.state))
        return fault.is_outage and episode is not None and episode.has_waiting_mail

    def get_status(self, fault: Fault) -> FaultStatus:
        """Return the status of a fault for display.

        A resolved or stale fault counts as CURRENT while mail waits for its end, or if the host has failed again since
        the last `update_status`.
        """
        episode = self.episodes.get((fault.fault_id, fault.state))
        if episode is None or not fault.can_peers_clear:
            return FaultStatus.CURRENT
        must_be_active = episode.has_waiting_mail or fault.failed_at > episode.fault.failed_at
        return FaultStatus.CURRENT if must_be_active and not episode.status.is_active else episode.status
