"""Weighs a node's failures at smart hosts against their age, and against what the other nodes have seen since.

The router holds a failure against a host until its own mail succeeds there, which at an idle node or a spare host may
be never. Operators are shown the *standing* of the failure instead:

    since this node's last failure                                 the fault is
    another node has succeeded with the same kind of mail          OVER
    that node had also succeeded between this node's failures      OWN: a fault of this node's link or login
    no node has failed for `FRESH_S`, and no mail waits            UNTESTED
    none of these                                                  CURRENT

A fault that probes test is never OVER or UNTESTED, because a probe will show its end. Each node advertises the keys
of its faults, and the others reply with their last success. `router.open_exits` acts on those that are over.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from router.decision import HopState
from router.health.faults import Fault, FaultId

FRESH_S = 300.0
"""A failure that only mail can repeat counts for this long. With less, the finding comes and goes under light mail."""
CONFIRM_S = 5.0
"""A probe must fail this long after another node's success to blame the link. With less, that node may fail next."""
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
    """What another node says about one proof."""

    failed_at: float
    worked_at: float


@dataclass(slots=True)
class Episode:
    """A fault whose failures are at most `FRESH_S` apart, with its standing."""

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
        """Update this record of a host's fault with its latest state. A new failure makes a past fault current again.

        `since` is when the failures began, and `outage_since` when this node's uninterrupted outage did.
        """
        if fault.failed_at > self.fault.failed_at and not self.status.is_active:
            if fault.failed_at - self.fault.failed_at > FRESH_S:
                self.since = fault.failed_at
            self.outage_since = fault.failed_at
            self.status = FaultStatus.CURRENT
        elif not (self.fault.is_outage and self.fault.is_first_hand):
            self.outage_since = max(self.outage_since, min(fault.since, fault.failed_at))
        self.fault = fault

    def update_status(self, reports: Mapping[str, PeerReport], now: float) -> None:
        """Set `status`, by comparing this node's failures at a host with what the other nodes have seen there.

        The fault may still hold, affect only this node, be over, or have gone untested for too long. `reports` has each
        other node's last failure and last success with the same kind of mail, by node id.

        If this node probes the host for the fault, only the first two are possible, since a probe will show the end.
        """
        self.worked_at = max([self.worked_at, *(report.worked_at for report in reports.values())])
        successes = self._update_successes(reports)
        fault = self.fault
        if fault.is_cleared_by_probe:
            is_local = any(at + CONFIRM_S < fault.failed_at for at in self.first_successes.values())
            self.status = FaultStatus.LOCAL if is_local else FaultStatus.CURRENT
            return
        if self.status is FaultStatus.RESOLVED:
            return
        later = [node for node, at in successes.items() if at > fault.failed_at + SKEW_S]
        is_local = bool(successes) and self._is_local(later)
        newest_at = max([fault.failed_at, *(report.failed_at for report in reports.values())])
        is_fresh = now - newest_at <= FRESH_S or self.has_waiting_mail
        if later and not is_local:
            self.status = FaultStatus.RESOLVED
        elif not is_fresh or self._is_stale_peer_report(reports, now):
            self.status = FaultStatus.STALE
        elif self.status.is_active:
            self.status = FaultStatus.LOCAL if is_local else FaultStatus.CURRENT

    def _update_successes(self, reports: Mapping[str, PeerReport]) -> dict[str, float]:
        """Return the time of the last success of each other node for which the host has worked during this fault.

        `reports` has each node's last failure and last success. A node that has failed again since does not count. Each
        node's earliest such success is kept in `first_successes`.
        """
        before = self.first_successes
        self.first_successes = {}
        for node, report in reports.items():
            after = max(self.since, report.failed_at)
            if report.worked_at > after:
                first_at = before.get(node, -math.inf)
                self.first_successes[node] = first_at if first_at > after else report.worked_at
        return {node: reports[node].worked_at for node in self.first_successes}

    def _is_local(self, later: Iterable[str]) -> bool:
        """Return True if a host fails only for this node, which points to its own link, address or login.

        The nodes in `later` have succeeded since the last failure here. If one of them had also succeeded before that
        failure, the host was working at the time.
        """
        if not self.fault.is_first_hand:
            return False
        was_host_up = any(self.first_successes[node] < self.fault.failed_at - SKEW_S for node in later)
        return was_host_up or self.fault.blames_address or self.status is FaultStatus.LOCAL

    def _is_stale_peer_report(self, reports: Mapping[str, PeerReport], now: float) -> bool:
        """Return True if a fault is known only from other nodes' reports (`reports`), and their failures are old."""
        if self.fault.is_first_hand or self.has_waiting_mail:
            return False
        failures = [report.failed_at for report in reports.values() if report.failed_at > -math.inf]
        return now - max(failures, default=now) > FRESH_S


class Evidence:
    """The episodes of one node's faults."""

    def __init__(self) -> None:
        self.episodes: dict[tuple[FaultId, HopState], Episode] = {}

    def follow(self, faults: Iterable[Fault]) -> None:
        """Keep a history (episode) for each of these faults of smart hosts, and forget the faults that are gone."""
        before = self.episodes
        self.episodes = {}
        for fault in faults:
            since = min(fault.since, fault.failed_at)
            episode = before.get((fault.fault_id, fault.state)) or Episode(fault, since, since)
            episode.update(fault)
            self.episodes[fault.fault_id, fault.state] = episode

    def is_over(self, fault_id: FaultId, state: HopState) -> bool:
        """Return True if another node has succeeded since a fault last showed here, and had not before."""
        episode = self.episodes.get((fault_id, state))
        return episode is not None and episode.status is FaultStatus.RESOLVED

    def find_success(self, fault_id: FaultId) -> float:
        """Return when another node last succeeded with mail that a host refuses here, or -inf if that is unknown."""
        episode = self.episodes.get((fault_id, HopState.REFUSING))
        return episode.worked_at if episode is not None else -math.inf

    def stops_mail(self, fault: Fault) -> bool:
        """Return True if a fault is an outage for whose end mail waits, even if no attempt is under way."""
        episode = self.episodes.get((fault.fault_id, fault.state))
        return fault.is_outage and episode is not None and episode.has_waiting_mail

    def get_status(self, fault: Fault) -> FaultStatus:
        """Return whether a host's fault is current, only this node's own, over or untested.

        It is still in force while mail waits for its end, or if the host has failed again since it was last judged.
        """
        episode = self.episodes.get((fault.fault_id, fault.state))
        if episode is None or not fault.can_peers_clear:
            return FaultStatus.CURRENT
        must_hold = episode.has_waiting_mail or fault.failed_at > episode.fault.failed_at
        return FaultStatus.CURRENT if must_hold and not episode.status.is_active else episode.status
