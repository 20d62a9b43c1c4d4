"""Says whether a next hop takes mail from this node, and if not, why.

`router.choice.views.gate` answers for one message at one moment. The state here, which the routing table, the graph,
the metrics and the findings show, is steadier: a hop keeps it while a message tests it, or takes it as the last exit.
A failure is shown only while `router.health.evidence` says that it holds.
"""

from dataclasses import dataclass
from typing import NamedTuple

from router.decision import HopState
from router.health.evidence import Evidence, FaultStatus
from router.health.faults import STOP_ALL_MAIL, Fault, FaultKind
from router.health.streaks import Streak
from router.links.fault_list import FaultList
from router.links.measured_link import MeasuredLink

DEFERRALS = (FaultKind.DEFERS_ALL, FaultKind.DEFERS_SOME)


class Condition(NamedTuple):
    """The state of a next hop, with its cause."""

    state: HopState
    reason: str = ""
    """Why the hop takes no mail. If it does take mail, this is its last reply to mail that it has deferred, if any."""
    fault: Fault | None = None
    is_own: bool = False
    """True if other nodes can use the hop, so that the fault is one of this node's link or login."""

    @property
    def suspension(self) -> Streak | None:
        """The refusals for which the hop is suspended, if that is the cause."""
        return self.fault.streak if self.fault is not None else None


@dataclass(frozen=True, slots=True)
class HopConditions:
    """Works out the conditions of one node's next hops."""

    faults: FaultList

    def judge(self, link: MeasuredLink, now: float, class_id: str = "") -> Condition:
        """Return the condition of a next hop for the mail of a class, or for all mail if `class_id` is empty."""
        return _judge(link, self.faults.list_faults(link, now, class_id), self.faults.evidence)

    def judge_alone(self, link: MeasuredLink, now: float, class_id: str = "") -> Condition:
        """Judge as the router does, for which a failure holds until this node's own mail succeeds."""
        return _judge(link, self.faults.list_faults(link, now, class_id), Evidence())


def _judge(link: MeasuredLink, faults: list[Fault], evidence: Evidence) -> Condition:
    """Return the state of the first fault that stops all mail and still holds, or else `late`, or the link's own.

    If no mail has tested the hop since an old failure, its state is unknown.
    """
    untested = None
    for fault in faults:
        has_caught_mail = fault.kind is FaultKind.UNANSWERED and evidence.stops_mail(fault)
        if fault.kind not in STOP_ALL_MAIL and not has_caught_mail:
            continue
        status = evidence.get_status(fault)
        if status.is_active:
            return Condition(fault.state, fault.reason, fault, is_own=status is FaultStatus.LOCAL)
        if status is FaultStatus.STALE:
            untested = fault
    if late := next((fault for fault in faults if fault.kind is FaultKind.LATE), None):
        return Condition(late.state, late.reason, late)
    if link.is_on_standby:
        return Condition(HopState.STANDBY, link.breaker.reason)
    if untested is not None and link.breaker.state is HopState.UP:
        return Condition(HopState.UNKNOWN, f"no mail has tested it since it failed: {untested.reason}")
    return Condition(link.breaker.state, next((fault.reason for fault in faults if fault.kind in DEFERRALS), ""))
