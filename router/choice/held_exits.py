"""Keeps track of the exits that are held because they refuse mail, and shares that with other relays. It does no I/O.

`router.refusals` says when an exit is held. A hold for everybody then goes through these phases, until the exit
accepts a message:

    closed       the exit is left out of the routes of the class, and the class out of the link's advertisement
    open         the pause is over: the next message that is routed to the exit tests it, and closes it again
    advertised   no message has come for `ADVERTISE_AFTER_S`, so other relays are invited to send one

Neither a stranger's message nor a retry of one that the exit has refused before closes it. Otherwise bad messages could
use up all trials, while good mail waits. A hold for one sender is never advertised, and is applied to each message by
`choice.eligible`.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from gossip.linkstate import REFUSALS_MAX, ClassRefusal, LinkState, NodeRecord
from router.decision import NO_CHANGES, Hop, HopKind, RefusalChange, RoutingChanges
from router.reading import About, Reading, Stage
from router.refusals import Evidence, ExitRecord, Refusal, Run

ADVERTISE_AFTER_S = 2.0
"""A held exit is advertised again if this relay has had no message to test it with for this long."""
HEARD_PAUSE_S = 20.0
"""The pause before this relay tests an exit itself, after another relay has reported that it refuses the account."""
WAKE_AFTER_S = 30.0
"""When a run that has lasted this long ends, the deferred mail of its class is retried at once."""
SENDER_WATCH_S = 600.0
"""After the pause of a held sender, messages are routed one by one for this long, so that only one tests the exit."""
Key = tuple[Hop, str]
"""An exit and the id of a destination class."""


class Phase(enum.Enum):
    """How far an exit that is held for everybody is available for a test."""

    CLOSED = enum.auto()
    OPEN = enum.auto()
    ADVERTISED = enum.auto()


class HeldExits:
    """The refusals of all exits of one node, by exit and destination class.

    The methods that record something return the changes that the caller must act on.
    """

    def __init__(self) -> None:
        self._records: dict[Key, ExitRecord] = {}
        self._held: dict[str, dict[Hop, Phase]] = {}
        """The exits that are held for everybody, by class id."""
        self._senders_until: dict[str, float] = {}
        """For each class id, the time until which the hold of some sender may affect its mail."""
        self._reported: dict[tuple[str, Hop, str], ClassRefusal] = {}
        """The holds that other relays advertise, by node id, exit and class id."""

    # -- questions -----------------------------------------------------------------------------------------------------

    def watches(self, hop: Hop, class_id: str) -> bool:
        """Return True if the exit has ever refused mail of the class, so that its acceptances must be reported."""
        return bool(self._records) and (hop, class_id) in self._records

    def restricts(self, class_id: str, now: float) -> bool:
        """Return True if a hold may affect the mail of a class, so that each message must be routed by itself."""
        return class_id in self._held or now < self._senders_until.get(class_id, -math.inf)

    def refuses(self, hop: Hop, class_id: str) -> bool:
        """Return True if the exit is held for all mail of the class."""
        return hop in self._held.get(class_id, ())

    def find_hold(self, hop: Hop, class_id: str, sender: str | None = None) -> Run | None:
        """Return the run because of which the exit is held for everybody or for `sender`, or None."""
        if sender is None:
            return self._records[hop, class_id].all if self.refuses(hop, class_id) else None
        record = self._records.get((hop, class_id))
        return record.find_hold(sender) if record is not None else None

    def find_account_refusal(self, hop: Hop, class_id: str) -> Refusal | None:
        """Return a refusal of the account since the exit last accepted mail of the class, even if it is not held."""
        run = self._records[hop, class_id].all.refused.values() if self.watches(hop, class_id) else ()
        return next((item for item in run if item.reading.about is About.ACCOUNT), None)

    def find_closed(self, class_id: str) -> dict[Hop, Run]:
        """Return the exits that are held for all mail of a class, and that are not due to be tested."""
        phases = self._held.get(class_id, {})
        return {hop: self._records[hop, class_id].all for hop, phase in phases.items() if phase is Phase.CLOSED}

    def is_futile(self, relay: str, hop: Hop, class_id: str) -> bool:
        """Return True if an exit that is held here would refuse the class from another relay as well."""
        run = self.find_hold(hop, class_id)
        if run is None or run.cause is None:
            return False
        return run.cause.reading.about is About.ACCOUNT or (relay, hop, class_id) in self._reported

    def weigh(self, hop: Hop, class_id: str, refusal: Refusal, now: float) -> Evidence:
        """Return what other mail shows about a refusal."""
        record = self._records.get((hop, class_id))
        return record.weigh(refusal, now) if record is not None else Evidence(age_s=now - refusal.first_at)

    def records(self) -> Iterator[tuple[Hop, str, ExitRecord]]:
        """Yield each exit and class id for which there was a refusal, with the record. Callers must not change it."""
        for (hop, class_id), record in self._records.items():
            yield hop, class_id, record

    # -- this node's attempts ------------------------------------------------------------------------------------------

    def begin_trial(self, hop: Hop, class_id: str, sender: str, now: float) -> RoutingChanges:
        """Record that a message which the exit has not refused before is being sent to it."""
        run = self.find_hold(hop, class_id, sender)
        if run is None or not run.pause.is_over(now):
            return NO_CHANGES
        run.begin_trial(now)
        if not self.refuses(hop, class_id):
            self._senders_until[class_id] = now + SENDER_WATCH_S
            return NO_CHANGES
        before, self._held[class_id][hop] = self._held[class_id][hop], Phase.CLOSED
        return RoutingChanges(routes_changed=True, links_changed=before is Phase.ADVERTISED)

    def note_refused(self, hop: Hop, class_id: str, refusal: Refusal, now: float) -> RoutingChanges:
        """Record that an exit has refused a message."""
        record = self._records.setdefault((hop, class_id), ExitRecord())
        before, advertised = record.find_hold(refusal.sender), _is_first_hand(record.all)
        record.note_refused(refusal, now)
        run = record.find_hold(refusal.sender)
        if run is None:
            return NO_CHANGES
        everybody = run is record.all
        if not everybody:
            self._senders_until[class_id] = now + SENDER_WATCH_S
        if run is before:
            return RoutingChanges(links_changed=True) if advertised != _is_first_hand(record.all) else NO_CHANGES
        readings = [item.reading for item in run.refused.values()]
        stayed = everybody and any(item.about is About.UNKNOWN and item.permanent for item in readings)
        change = RefusalChange(hop, class_id, refusal.reply, True, about=refusal.reading.about)
        if not everybody:
            return RoutingChanges(refusals=(replace(change, sender=refusal.sender or "<>"),))
        self._held.setdefault(class_id, {})[hop] = Phase.CLOSED
        woken = (class_id,) if stayed else ()  # the first messages of the run may use another exit now
        return RoutingChanges(refusals=(change,), woken=woken, routes_changed=True, links_changed=True)

    def note_accepted(self, hop: Hop, class_id: str, sender: str, began: float, now: float) -> RoutingChanges:
        """Record that an exit has accepted a message whose attempt began at `began`."""
        record = self._records.get((hop, class_id))
        if record is None:
            return NO_CHANGES
        run, changes = record.find_hold(sender), NO_CHANGES
        if run is not None:
            changes = self._end_hold(hop, class_id, run, now, "" if run is record.all else sender or "<>")
        elif record.all.long and now - record.all.since >= WAKE_AFTER_S:
            changes = RoutingChanges(woken=(class_id,))
        record.note_accepted(sender, began)
        return changes

    def _end_hold(self, hop: Hop, class_id: str, run: Run, now: float, sender: str = "") -> RoutingChanges:
        """Return the changes that the end of a hold causes. `sender` is empty for a hold of everybody."""
        assert run.cause is not None
        lasted_s, everybody = now - run.since, not sender
        change = RefusalChange(hop, class_id, run.cause.reply, False, lasted_s, run.cause.reading.about, sender)
        kept_mail = run.kept_mail
        if everybody:
            kept_mail |= any(own.kept_mail for own in self._records[hop, class_id].senders.values())
            del self._held[class_id][hop]
            if not self._held[class_id]:
                del self._held[class_id]
        woken = (class_id,) if kept_mail or lasted_s >= WAKE_AFTER_S else ()
        return RoutingChanges(refusals=(change,), woken=woken, routes_changed=everybody, links_changed=everybody)

    def on_timer(self, now: float) -> tuple[list[str], bool]:
        """Open the held exits whose pause is over.

        Return the ids of the classes whose routes have changed, and whether the links must be advertised again.
        """
        opened, advertise = [], False
        for class_id, phases in self._held.items():
            for hop, phase in phases.items():
                overdue_s = now - self._records[hop, class_id].all.pause.until
                if phase is Phase.CLOSED and overdue_s >= 0:
                    phases[hop] = Phase.OPEN
                    opened.append(class_id)
                elif phase is Phase.OPEN and overdue_s >= ADVERTISE_AFTER_S:
                    phases[hop], advertise = Phase.ADVERTISED, True
        return opened, advertise

    def reconsider(self, exits: Collection[Hop]) -> set[str]:
        """End all holds after a reload, and return the ids of the classes whose deferred mail should be retried.

        `exits` are those that still stand for the same servers. Their runs stay long, so that a reload bounces nothing.
        """
        woken = set[str]()
        for (hop, class_id), record in list(self._records.items()):
            for run in (record.all, *record.senders.values()):
                if run.cause is not None or (run is record.all and (run.refused or run.long)):
                    woken.add(class_id)
                run.release()
            if hop not in exits:
                del self._records[hop, class_id]
        self._held.clear()
        self._senders_until.clear()
        return woken

    # -- gossip --------------------------------------------------------------------------------------------------------

    def advertise(self, links: tuple[LinkState, ...], exits_of: Mapping[str, Sequence[str]]) -> tuple[LinkState, ...]:
        """Return the links without the classes that they refuse, and with the holds that this node has found itself.

        `exits_of` has the hop ids of all exits of each class. A hold that is not firm hides a class only if one of its
        other exits is held neither here nor by another relay.
        """
        hidden: dict[str, set[str]] = {}
        told: dict[str, list[ClassRefusal]] = {}
        for class_id, phases in sorted(self._held.items()):
            held = {*phases, *(hop for _, hop, reported in self._reported if reported == class_id)}
            has_other = not {hop.id for hop in held}.issuperset(exits_of.get(class_id, ()))
            for hop, phase in phases.items():
                run = self._records[hop, class_id].all
                if phase is not Phase.ADVERTISED and (run.firm or has_other):
                    hidden.setdefault(hop.id, set()).add(class_id)
                if run.cause is not None and _is_first_hand(run):
                    item = ClassRefusal.build(class_id, run.cause.reading.about, run.cause.reply)
                    told.setdefault(hop.id, []).append(item)
        return tuple(
            replace(
                link,
                classes=tuple(name for name in link.classes if name not in hidden.get(link.hop, ())),
                refusals=tuple(told.get(link.hop, ()))[:REFUSALS_MAX],
            )
            if link.hop in hidden or link.hop in told
            else link
            for link in links
        )

    @property
    def held_classes(self) -> Collection[str]:
        """The ids of the classes for which some exit is held for everybody."""
        return self._held.keys()

    def hear(
        self, others: Iterable[NodeRecord], find_link: Callable[[Hop], object], now: float
    ) -> list[RoutingChanges]:
        """Adopt the holds of an account that other relays have begun to report, and end those that they withdraw.

        `find_link` returns this node's link to a hop, or None. A report is adopted only once, so a relay whose own
        login works is not stopped again. The result is empty if the reports are unchanged.
        """
        before, self._reported = self._reported, {}
        for node in others:
            for link in () if node.info.left else node.links:
                for item in link.refusals:
                    self._reported[node.node_id, Hop.parse(link.hop), item.class_id] = item
        if before.keys() == self._reported.keys():
            return []
        changes = [RoutingChanges(routes_changed=True, links_changed=bool(self._held))]
        for key, item in self._reported.items():
            _, hop, class_id = key
            is_new = key not in before and item.about == About.ACCOUNT and not self.refuses(hop, class_id)
            if is_new and hop.kind is HopKind.SMART_HOST and find_link(hop) is not None:
                changes.append(self._adopt(hop, item, now))
        for _, hop, class_id in sorted(before.keys() - self._reported.keys()):
            run = self.find_hold(hop, class_id)
            if run is not None and _is_first_hand(run):
                run.pause.end(now)
            elif run is not None:
                changes.append(self._end_hold(hop, class_id, run, now))
                run.release()
        return changes

    def _adopt(self, hop: Hop, item: ClassRefusal, now: float) -> RoutingChanges:
        run = self._records.setdefault((hop, item.class_id), ExitRecord()).all
        reading = Reading(About.ACCOUNT, Stage.MAIL, matched="reported by another relay")
        run.hold(Refusal("", "", reading, item.reply, now), now, HEARD_PAUSE_S)
        run.since = run.seen_at = now
        self._held.setdefault(item.class_id, {})[hop] = Phase.CLOSED
        change = RefusalChange(hop, item.class_id, item.reply, True, about=About.ACCOUNT)
        return RoutingChanges(refusals=(change,), routes_changed=True, links_changed=True)


def _is_first_hand(run: Run) -> bool:
    """Return True if an exit is held because of a refusal that this node got itself."""
    return run.cause is not None and bool(run.cause.message)
