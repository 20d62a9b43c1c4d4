"""Keeps a node that has lost its network from blaming others for that. This module does no I/O.

A node that reaches no other machine cannot know whose fault that is, and tells what it sees. But if its failures to
connect end as its peers return, its own network was at fault. Times are Unix seconds, like those of incidents.

    state      holds while                                   the node
    CONNECTED  it reaches another machine, or misses none    tells all
    ALONE      it has lost all other machines                tells of that first, if a target has been out of reach too
    RETURNING  `RETURN_S` have not passed since then         forgets and ignores its untold failures to connect
"""

import enum
import math
from collections.abc import Iterable, Sequence

from gossip.machines import machine_name
from gossip.status import MemberState, MemberStatus
from smtp_edge.base.monitoring.causes import Cause, Variant
from smtp_edge.control.health.judge import AWAY
from smtp_edge.features.notify.board import Board
from smtp_edge.features.notify.incidents import ABSENCES, NOT_ANSWERING, Alert, Incident, Incidents, News

ALONE_MIN_S = 30.0
"""A shorter time without peers does not count, because each start has one."""
RETURN_S = 120.0
"""A failure that ends within this time of the peers' return ends with it. With more, a true outage is told later."""
OF_THE_NETWORK = NOT_ANSWERING | {
    Cause.LINK_DOWN,
    Cause.NO_PATH,
    Cause.DIRECT_DELIVERY_FAILS,
    Cause.SERVER_OUT,
    Cause.CANARY_MAILBOX,
    Cause.MAIL_WAITS,
    Cause.EVENTS_WAIT,
    Cause.NAMED_HOSTS_OUT,
    Cause.ONE_COPY,
    Cause.TAKEOVER_UNCLEAR,
    Cause.RENEWAL_FAILS,
}
"""The causes that a node without a network finds, besides the absence of its peers."""


class Contact(enum.Enum):
    """The states of a node's contact with the other machines, which the module's docstring describes."""

    CONNECTED = enum.auto()
    ALONE = enum.auto()
    RETURNING = enum.auto()


class Isolation:
    """Follows one node's contact with the other machines."""

    def __init__(self) -> None:
        self.contact = Contact.CONNECTED
        self.returned_at_s = -math.inf
        self._lost_at_s = 0.0
        self._own_key = ""
        """The key of the incident in which other nodes tell of this one's absence."""

    def observe(self, members: Sequence[MemberStatus], now_s: float) -> None:
        """Set the state by the members of the cluster. The node's own workers share its network, and do not count."""
        own = next((machine_name(member) for member in members if member.state is MemberState.SELF), "")
        self._own_key = f"node:{own}"
        states = {member.state for member in members if machine_name(member) != own}
        if MemberState.UNREACHABLE in states and states.issubset(AWAY):
            if self.contact is not Contact.ALONE:
                self._lost_at_s = now_s
            self.contact = Contact.ALONE
            return
        if self.contact is Contact.ALONE and now_s - self._lost_at_s >= ALONE_MIN_S:
            self.returned_at_s = now_s
        self.contact = Contact.RETURNING if 0 <= now_s - self.returned_at_s < RETURN_S else Contact.CONNECTED

    def select_alerts(self, own: Iterable[Alert], incidents: Incidents) -> tuple[Alert, ...]:
        """Return the node's own alerts, without the untold failures to connect that may be left from its isolation."""
        if self.contact is not Contact.RETURNING:
            return tuple(own)
        told = {incident.last.key for incident in incidents.by_key.values() if _is_told(incident)}
        return tuple(alert for alert in own if alert.key in told or not is_of_network(alert))

    def forget_untold(self, incidents: Incidents, boards: Iterable[Board]) -> None:
        """Forget the untold incidents that have ended as the peers returned.

        The absence of the peers is forgotten only if they have told of this node's. Otherwise nobody might hear.
        """
        if self.contact is not Contact.RETURNING:
            return
        notices = (sent for board in boards for sent in board.told.get(self._own_key, {}).values())
        was_missed = any(sent.at_s > self._lost_at_s for sent in notices)
        for key, incident in list(incidents.by_key.items()):
            has_just_ended = not incident.alerting and incident.alerted_at_s > self.returned_at_s - RETURN_S
            is_explained = is_of_network(incident.last) or (was_missed and incident.last.cause in ABSENCES)
            # The other nodes would repeat a RESOLVED of which they do not learn.
            is_end_told = any(sent.at_s > incident.alerted_at_s for sent in incident.told.values())
            is_untold = not (_is_told(incident) or is_end_told)
            if has_just_ended and is_explained and is_untold:
                del incidents.by_key[key]

    def select_news(self, news: list[News], *, has_failed: bool) -> list[News]:
        """Return the news that may be sent to a target. `has_failed` says that the last attempt there has failed.

        If the next attempt of a node that is alone succeeds, its network may be back, and its other news outdated.
        """
        absences = [item for item in news if item.alert.cause in ABSENCES]
        return absences if absences and has_failed and self.contact is Contact.ALONE else news


def is_of_network(alert: Alert) -> bool:
    """Return True if a node without a network would have this alert, although its subject works."""
    return alert.cause in OF_THE_NETWORK or alert.variant in (Variant.UNSENT, Variant.WAY_BACK)


def _is_told(incident: Incident) -> bool:
    """Return True if a target has been told of an incident, and not of its end."""
    return any(sent.severity for sent in incident.told.values())
