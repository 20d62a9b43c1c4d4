"""Decides whether trouble may go on although its alerts have gone. This module does no I/O.

There is one rule: trouble keeps its severity while nobody could see it. That is so while the only node that can see it
is away or takes no mail, and while worse trouble hides it.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from gossip.status import MemberState, MemberStatus
from smtp_edge.base.monitoring.causes import Cause, Variant
from smtp_edge.control.health.judge import AWAY, EFFECT_OF, NAME_NO_CAUSE
from smtp_edge.features.notify.incidents import ABSENCES, OUTAGES, Alert

TAKING_NO_MAIL = frozenset({Cause.OVERLOADED, Cause.QUEUE_FAILS})
HIDDEN_BY: Mapping[str, Collection[str]] = {
    **EFFECT_OF,
    Cause.THROTTLED: OUTAGES,
    Cause.WOULD_NOT_START: {Cause.RELOAD_REFUSED},
}
"""For a cause, the worse ones that replace it if they have the same subject."""


@dataclass(frozen=True, slots=True)
class BlindSpots:
    """What the cluster cannot see now."""

    members: Sequence[MemberStatus]
    alerts: Sequence[Alert]
    """The present alerts of all running nodes."""
    watched_hosts: Collection[str]
    """The smart hosts of the running nodes."""

    def hides(self, alert: Alert) -> bool:
        """Return True if the trouble of an earlier alert could not be seen now."""
        if alert.cause in ABSENCES:
            return self._is_still_stopped(alert.subject)
        if self._needs_its_node(alert) and self._is_blind(alert.node):
            return True
        if alert.cause == Cause.LINK_DOWN and not alert.is_of_host and self._is_blind(alert.subject):
            return True
        return any(_replaces(other, alert) for other in self.alerts)

    def _needs_its_node(self, alert: Alert) -> bool:
        """Return False for the trouble of the canaries' mailbox or of a smart host, which another node can test."""
        if alert.is_of_host:
            return alert.variant == Variant.TO_HOST or alert.subject not in self.watched_hosts
        return not alert.is_of_mailbox

    def _is_blind(self, name: str) -> bool:
        """Return True if a node is away or takes no mail. One that is forgotten or revoked will never see again."""
        members = [member for member in self._find_members(name) if member.state is not MemberState.REVOKED]
        if members and all(member.state in AWAY for member in members):
            return True
        names = {name, *(member.machine for member in members)}
        return any(alert.cause in TAKING_NO_MAIL and alert.subject in names for alert in self.alerts)

    def _is_still_stopped(self, name: str) -> bool:
        """Return True if a node is stopped without a drain. A node that has just started does not miss it yet."""
        members = self._find_members(name)
        return bool(members) and all(item.state is MemberState.LEFT and not item.is_draining for item in members)

    def _find_members(self, name: str) -> list[MemberStatus]:
        return [member for member in self.members if name in (member.name, member.machine)]


def _replaces(worse: Alert, alert: Alert) -> bool:
    """Return True if `health` would show the trouble of `alert` only as a part of `worse`."""
    if alert.cause == Cause.MAIL_WAITS:
        return alert.subject in worse.routes
    if alert.cause == Cause.HOST_DRAINED:  # an order is blamed only while nothing else stops its routes
        return worse.cause != alert.cause and not set(alert.routes).isdisjoint(worse.routes)
    if alert.cause == Cause.MAIL_REFUSED:  # all nodes share its incident
        return worse.cause in HIDDEN_BY[alert.cause]
    is_alike = worse.node == alert.node if alert.cause in NAME_NO_CAUSE else worse.subject == alert.subject
    return is_alike and worse.cause in HIDDEN_BY.get(alert.cause, ())
