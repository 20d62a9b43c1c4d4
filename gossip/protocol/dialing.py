"""Schedules the attempts to connect (dial) to gossip neighbours with which this node has no session.

A neighbour whose session was reset is dialled again at once. Its link is still advertised as up ("lingers") until the
neighbour refuses the connection or a short time has passed, so that a quick restart or a broken TCP connection changes
no routes. This module does no I/O.
"""

import random
from collections.abc import Iterable
from dataclasses import dataclass

from gossip.linkstate import NodeId
from gossip.settings import GossipSettings

RESET_TWICE_S = 0.5
"""If a session is reset this soon after it began, the fault is not taken to be transient.

The link to the peer is then withdrawn at once, instead of staying advertised while the peer is redialled.
"""
YIELD_S = 0.1
"""After a session is reset, the node with the larger id waits this long, so that both do not redial at once."""
STEP_OVER_AT = 2
"""After this many failed dials in a row, another member is chosen as a substitute gossip neighbour."""


@dataclass(slots=True)
class Contact:
    """Tracks the attempts to connect to one member with which this node has no gossip session."""

    due: float
    pause_s: float
    dialling: bool = False
    failures: int = 0
    lost_at: float | None = None
    lingers_until: float | None = None
    """Until when the link to the member is still advertised as up although its session broke; None if it is not."""
    reason: str = ""


class Contacts:
    """Schedules the dials of members without a session: gossip neighbours, and peers that were just lost."""

    def __init__(self, node_id: NodeId, settings: GossipSettings, rng: random.Random) -> None:
        self._node_id = node_id
        self._settings = settings
        self._rng = rng
        self.by_node: dict[NodeId, Contact] = {}

    def set_neighbours(self, neighbours: Iterable[NodeId], sessions: Iterable[NodeId], now: float) -> None:
        """Schedule dials of the `neighbours` that are not among `sessions`, and stop dialling other members.

        A member whose session has just broken is still dialled for as long as its link is advertised as up.
        """
        wanted = set(neighbours)
        have = set(sessions)
        for node in sorted(wanted):  # the order of a set differs between processes
            if node not in self.by_node and node not in have:
                wait_s = self._settings.dial_anyway_s if node < self._node_id else 0.0
                self.by_node[node] = Contact(now + wait_s, self._settings.redial_first_s)
        for node in [node for node in self.by_node if node not in wanted]:
            contact = self.by_node[node]
            if not contact.dialling and contact.lingers_until is None:
                del self.by_node[node]

    def try_once(self, node: NodeId, now: float) -> None:
        """Schedule a single dial of a member that is not a neighbour, to find out whether it is reachable again."""
        self.by_node.setdefault(node, Contact(now, self._settings.redial_first_s, failures=STEP_OVER_AT))

    def record_session(self, node: NodeId) -> bool:
        """Record that a session is up. Return True if the peer was not advertised as up before."""
        contact = self.by_node.pop(node, None)
        return contact is None or contact.lingers_until is None

    def record_reset(self, node: NodeId, now: float, reason: str, *, grace_until: float, was_up_s: float) -> None:
        """Record that a peer's stream broke after `was_up_s` seconds, and schedule a prompt redial.

        The link normally stays advertised for a short time. If this node was paused, that time counts from
        `grace_until`.
        """
        settings = self._settings
        contact = self.by_node.setdefault(node, Contact(now, settings.redial_first_s))
        contact.reason = reason
        contact.lost_at = now
        contact.due = now + (YIELD_S if node < self._node_id else 0.0)
        is_lasting_fault = was_up_s < RESET_TWICE_S and now >= grace_until
        if is_lasting_fault:
            contact.lingers_until = now
            contact.due += settings.redial_first_s
        else:
            contact.lingers_until = max(now, grace_until) + settings.linger_s

    def record_lost(self, node: NodeId, now: float, reason: str) -> None:
        """Record that a peer is lost, so that its link is withdrawn at once without waiting for a redial."""
        contact = self.by_node.setdefault(node, Contact(now, self._settings.redial_first_s))
        contact.reason = reason
        contact.lost_at = now
        contact.lingers_until = None
        contact.failures = max(contact.failures, STEP_OVER_AT)
        contact.due = now + self._take_pause_s(contact, now)

    def record_failure(self, node: NodeId, now: float, *, refused: bool, grace_until: float) -> bool:
        """Record a failed dial and schedule the next one.

        Return True if the link to the member must be withdrawn now. That is the case if it was still advertised as up,
        the connection was `refused`, and the grace period after a pause of this node (`grace_until`) is over.
        """
        contact = self.by_node.get(node)
        if contact is None:
            return False
        contact.dialling = False
        contact.failures += 1
        # A long pause includes the dial. On top of a timeout, it would double the time that a partition needs to heal.
        since = contact.due if contact.pause_s >= self._settings.redial_max_s else now
        contact.due = max(now, since + self._take_pause_s(contact, now))
        if refused and contact.lingers_until is not None and now >= grace_until:
            contact.lingers_until = None
            return True
        return False

    def take_due(self, now: float) -> list[NodeId]:
        """Return the members to dial now, and mark them as being dialled."""
        due = [node for node, contact in self.by_node.items() if not contact.dialling and contact.due <= now]
        for node in due:
            self.by_node[node].dialling = True
        return due

    def take_expired(self, now: float) -> list[tuple[NodeId, str]]:
        """Return the members that have not reconnected in time after their session broke, each with the reason.

        Their links are no longer treated as up, so each is returned only once.
        """
        over = [
            (node, contact.reason)
            for node, contact in self.by_node.items()
            if contact.lingers_until is not None and contact.lingers_until <= now
        ]
        for node, _ in over:
            self.by_node[node].lingers_until = None
        return over

    def extend(self, until: float) -> None:
        """Give the members whose sessions have just broken at least until `until` to reconnect.

        This is needed after this node was paused, since it could not redial them meanwhile.
        """
        for contact in self.by_node.values():
            if contact.lingers_until is not None:
                contact.lingers_until = max(contact.lingers_until, until)

    def lingering(self) -> list[NodeId]:
        """Return the members that have no session but whose links are still advertised as up."""
        return [node for node, contact in self.by_node.items() if contact.lingers_until is not None]

    def stepped_over(self, node: NodeId) -> bool:
        """Return True if dialling a member has failed so often that another one replaces it as a gossip neighbour."""
        contact = self.by_node.get(node)
        return contact is not None and contact.failures >= STEP_OVER_AT

    def next_due(self) -> float:
        """Return the monotonic time of the next dial, or of the next deadline for a member to reconnect."""
        times = [contact.due for contact in self.by_node.values() if not contact.dialling]
        times += [contact.lingers_until for contact in self.by_node.values() if contact.lingers_until is not None]
        return min(times, default=float("inf"))

    def _take_pause_s(self, contact: Contact, now: float) -> float:
        """Return the seconds until a member is dialled again, varied by up to 20 %, and double the next pause."""
        settings = self._settings
        was_lost_recently = contact.lost_at is not None and now - contact.lost_at <= settings.redial_late_after_s
        longest_s = settings.redial_max_s if was_lost_recently else settings.redial_late_s
        pause_s = min(longest_s, contact.pause_s)
        contact.pause_s = min(settings.redial_late_s, contact.pause_s * 2)
        return pause_s * (1 + 0.2 * (self._rng.random() * 2 - 1))
