"""Turns findings, which come and go, into incidents, which begin, get worse and end. This module does no I/O.

Each node follows the findings of the whole cluster, so any of them can tell of an incident. Times are Unix seconds,
because they outlast a restart.

An incident is over when its findings have gone, its needs are met (`needs`), and a quiet time has passed. Between its
last finding and that evidence it is *untested*. A host that fails to take mail and one that fails to deliver it recover
in different ways, so these are followed apart, and are told as one: RESOLVED comes only when neither is seen.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain

from msgspec import Struct, field

from smtp_edge.base.monitoring.findings import Cause, Variant
from smtp_edge.features.notify.needs import PLAIN_RUN, USUAL_DEEDS, Need, Tally, build_usual_need, count_successes

RIPE_S = 60.0
"""Trouble is told when it has been seen for this long in all. With more, people hear of it later."""
QUIET_S = 60.0
"""Trouble is over when it has not been seen for this long, or for twice its longest pause."""
HOST_QUIET_S = 300.0
"""Replaces `QUIET_S` for a smart host, whose faults often pause. With more, people hear of the end later."""
DOUBT_QUIET_S = 1500.0
"""The quiet time while a host's successes may be chance (`Incident.is_in_doubt`)."""
QUIET_MAX_S = 1800.0
APART_S = 600.0
"""Similar trouble of a host is new if the old one was last seen this long ago. With less, one fault is told twice."""
LAPSE_S = 7 * 86_400.0
"""Trouble that stays untested for this long is forgotten without a notice."""
NEEDS_MAX = 10
"""The most needs of an incident. Beyond this, the one that was named first is dropped."""
STEP_MAX_S = 30.0
"""After a longer time between two observations, as at a restart, nothing is assumed about that time."""
KEPT_S = 86_400.0
"""An incident is remembered this long after its end, for targets that fail and for nodes that return."""
INCIDENTS_MAX = 100
"""Beyond this, the incidents that ended first are forgotten."""

OUTAGES = frozenset({Cause.EXIT_DOWN, Cause.EXIT_REFUSING, Cause.EXIT_HANGS, Cause.EXIT_SET_ASIDE})
SILENCES = frozenset({Cause.EXIT_DOWN, Cause.EXIT_HANGS})
REFUSALS = frozenset(
    {Cause.EXIT_REFUSING, Cause.PARTIAL_FAILOVER, Cause.SENDER_REFUSED, Cause.DOMAIN_REFUSED, Cause.RUN_OF_REFUSALS}
)
OF_TAKING = SILENCES | REFUSALS | {Cause.EXIT_HARMS}
"""The causes between which a host changes that fails to take mail."""
OF_DELIVERY = frozenset({Cause.EXIT_SET_ASIDE, Cause.CANARY_MISSING, Cause.CANARY_LATE})
"""The causes between which a host changes that takes mail, and delivers it late or not at all."""
MAILBOX = "canary"
"""The subject of the findings about the way back of all canaries."""
ABSENCES = frozenset({Cause.NODE_UNREACHABLE, Cause.NODE_STOPPED, Cause.CUT_OFF})
PATIENCE_S: Mapping[str, float] = {
    Cause.NODE_STOPPED: 600.0,
    Cause.ONE_COPY: 600.0,
    Cause.COPIES_STAY: 600.0,
    Cause.CONFIGURATION_DIFFERS: 600.0,
    Cause.RESTART_NEEDED: 600.0,
    Cause.CANARY_MAILBOX: 900.0,
    Cause.THROTTLED: 3600.0,
}
"""Replaces `RIPE_S` for the warnings that a rolling restart, a campaign or a busy IMAP server brings about."""


class Grade(enum.IntEnum):
    """How bad an incident is."""

    OVER = 0
    WARNING = 1
    OUTAGE = 2
    """A warning that a host has failed as a whole."""
    CRITICAL = 3


class Sighting(Struct, frozen=True):
    """A finding as notices need it. Its text has no addresses."""

    cause: str
    subject: str
    grade: Grade
    text: str
    node: str
    routes: tuple[str, ...] = ()
    """The classes whose mail has no way out."""
    variant: str = Variant.USUAL
    needs: tuple[Need, ...] | None = None
    """None if a node of 0.9.0 has seen it."""
    returned_s: float = 0.0
    """As in `Finding`."""

    @property
    def is_of_mailbox(self) -> bool:
        """Whether the canaries of all hosts fail to come back."""
        return self.subject == MAILBOX and self.cause in (Cause.CANARY_MISSING, Cause.CANARY_MAILBOX)

    @property
    def is_of_host(self) -> bool:
        """Whether the subject is a smart host that has failed, so that only evidence ends the trouble."""
        is_of_peer = self.cause == Cause.LINK_DOWN and self.variant != Variant.TO_HOST
        is_of_other = is_of_peer or self.is_of_mailbox or self.variant == Variant.AT_MX
        return self.cause in USUAL_DEEDS and not is_of_other

    @property
    def is_of_taking(self) -> bool:
        """Whether a host fails to take mail or canaries."""
        return self.cause in OF_TAKING or self.variant in (Variant.REFUSED, Variant.UNSENT, Variant.TO_HOST)

    @property
    def key(self) -> str:
        """The name of the incident to which the finding belongs."""
        if self.is_of_mailbox:
            return f"{Cause.CANARY_MAILBOX}:{self.subject}"
        if self.is_of_taking:
            return f"host:{self.subject}"
        if self.cause in OF_DELIVERY:
            return f"delivery:{self.subject}"
        return f"node:{self.subject}" if self.cause in ABSENCES else f"{self.cause}:{self.subject}"


class Mark(Struct, frozen=True, order=True, array_like=True):
    """What a target was last told of an incident. Of two marks, the later one is valid."""

    at_s: int = 0
    grade: Grade = Grade.OVER
    since_s: int = 0
    """When the incident began, for a node that has started since."""
    count: int = 0
    """How many changes of the incident have been told; 0 in the marks of 0.9.0."""
    is_doubtful: bool = False
    """True if only a host that may not deliver mail has taken the notice."""


class Spell(Struct):
    """A period in which an incident has had at least some grade, apart from short pauses."""

    left_s: float
    """For how much longer it must be seen before it is told."""
    ends_at_s: float = 0.0


class Debt(Struct):
    """A need of an incident, which keeps the spells up to `grade` from ending."""

    need: Need
    cause: str
    grade: Grade
    is_met: bool = False
    was_met: bool = False
    """Whether it has been met since the trouble was last seen. The quiet time begins then."""
    successes: int = 0
    """How many successes the nodes have seen since the last failure."""


class Incident(Struct):
    """The trouble with one host, one node or one other subject."""

    last: Sighting
    since_s: float
    seen_at_s: float
    """When it was last seen or untested."""
    present: Grade = Grade.OVER
    """The grade at the last observation, also if the trouble is untested."""
    ripe_at_s: float = 0.0
    """When it had lasted long enough to be told; 0 if it has not."""
    pause_s: float = 0.0
    """The longest pause after which it has come back."""
    spells: dict[Grade, Spell] = field(default_factory=dict)
    told: dict[str, Mark] = field(default_factory=dict)
    """The marks by the ids of their targets."""
    shown: Grade = Grade.OVER
    """The grade of its worst finding at the last observation."""
    shown_at_s: float = 0.0
    """When it last had a finding."""
    by_grade: dict[Grade, Sighting] = field(default_factory=dict)
    """The last finding of each grade."""
    last_told: Sighting | None = None
    """The finding of which a target was last told. The end is told in its words."""
    debts: dict[str, Debt] = field(default_factory=dict)
    """The debts by the ids of their needs."""
    returned_s: float = 0.0
    """The latest `returned_s` of its findings."""
    relapsed_at_s: float = 0.0
    """When its host was seen to be set aside again. Earlier notices have not told that."""

    @property
    def is_ripe(self) -> bool:
        """Whether it has lasted long enough to be told, and is not over."""
        return any(spell.left_s <= 0 for spell in self.spells.values())

    @property
    def is_untested(self) -> bool:
        """Whether its findings have gone, but nothing has shown its end."""
        is_owed = any(not debt.was_met for debt in self.debts.values())
        return self.is_ripe and is_owed and not self.shown

    @property
    def is_in_doubt(self) -> bool:
        """Whether so little has failed and succeeded that the host may still fail now and then.

        There is no doubt about a host that has stopped mail. All mail tests it, so a partial fault soon shows again.
        """
        lasted_s = 0.0 if self.pause_s else self.shown_at_s - self.since_s
        needs = (debt.need for debt in self.debts.values() if debt.successes < PLAIN_RUN)
        has_stopped_mail = Grade.CRITICAL in self.by_grade
        return self.is_ripe and not has_stopped_mail and any(need.may_be_partial(lasted_s) for need in needs)

    @property
    def awaits_evidence(self) -> bool:
        """Whether its findings have gone, and its end is delayed by more than the usual quiet time."""
        is_owed = any(not debt.is_met for debt in self.debts.values())
        return self.is_ripe and not self.shown and (is_owed or self.is_in_doubt)

    @property
    def _quiet_s(self) -> float:
        least_s = HOST_QUIET_S if self.last.is_of_host or self.last.is_of_taking else QUIET_S
        return min(max(least_s, 2 * self.pause_s), QUIET_MAX_S)

    def record(self, sighting: Sighting, step_s: float, now_s: float) -> None:
        """Note that the trouble is seen now, `step_s` after the last observation."""
        if not self.present:
            pause_s = now_s - self.seen_at_s
            self.pause_s = max(self.pause_s, pause_s) if pause_s < QUIET_MAX_S / 2 or self.spells else 0.0
        if not self.spells:
            self.since_s = now_s
            self.by_grade.clear()
            self.last_told = None
        elif sighting.returned_s > self.returned_s:
            self.relapsed_at_s = now_s
        self.returned_s = max(self.returned_s, sighting.returned_s)
        ripe_s = RIPE_S if sighting.grade is Grade.CRITICAL else PATIENCE_S.get(sighting.cause, RIPE_S)
        for grade in map(Grade, range(Grade.WARNING, sighting.grade + 1)):
            spell = self.spells.setdefault(grade, Spell(ripe_s))
            if spell.left_s > 0 and grade <= self.shown:
                spell.left_s = min(spell.left_s, ripe_s) - step_s
                if spell.left_s <= 0:
                    self.ripe_at_s = now_s
        self.last = sighting
        self.by_grade[sighting.grade] = sighting
        self.shown = sighting.grade
        self.shown_at_s = now_s

    def add_needs(self, sighting: Sighting, hosts: Container[str], now_s: float) -> None:
        """Add the needs of a finding, or the usual one of its cause if no node has named any."""
        needs = sighting.needs or ()
        is_known = any(debt.cause == sighting.cause for debt in self.debts.values())
        is_of_host = sighting.is_of_host and sighting.subject in hosts
        if is_of_host and not (needs or is_known):
            needs = (build_usual_need(sighting.cause, sighting.subject, now_s),)
        grade = Grade.OUTAGE if sighting.cause in OUTAGES else Grade.WARNING
        for need in needs:
            known = self.debts.get(need.id, Debt(need, sighting.cause, grade))
            is_exact = sighting.cause in OF_DELIVERY  # canaries do not change a host's state by chance
            highest = grade if is_exact else max(known.grade, grade)
            self.debts[need.id] = Debt(known.need.merge(need), sighting.cause, highest)
        self.debts = dict(list(self.debts.items())[-NEEDS_MAX:])

    def weigh(self, tallies: Mapping[str, Sequence[Tally]]) -> None:
        """Decide which needs are met, by the tallies of all nodes for the id of each."""
        for name, debt in self.debts.items():
            before = debt.need
            for tally in tallies.get(name, ()):
                debt.need = debt.need.merge(tally.need)
            still_holds = debt.is_met and debt.need.failed_at_s == before.failed_at_s
            debt.successes = count_successes(debt.need, tallies.get(name, ()))
            debt.is_met = still_holds or debt.successes >= debt.need.count
            debt.was_met = debt.is_met or (debt.was_met and not self.shown)

    def advance(self, now_s: float, *, is_held: bool) -> None:
        """End the spells whose needs are met and whose quiet time is over. `Incidents.settle` explains `is_held`."""
        ripe = max((grade for grade, spell in self.spells.items() if spell.left_s <= 0), default=Grade.OVER)
        untested = max((debt.grade for debt in self.debts.values() if not debt.was_met), default=Grade.OVER)
        owed = max((debt.grade for debt in self.debts.values() if not debt.is_met), default=Grade.OVER)
        held = min(self.present, Grade.OUTAGE) if is_held and not self.shown else Grade.OVER
        self.present = max(self.shown, held, min(untested, ripe))
        self.prolong(self.present, now_s)
        kept = min(owed, ripe)
        doubt_s = max(0.0, DOUBT_QUIET_S - self._quiet_s) if self.is_in_doubt else 0.0
        self.spells = {
            grade: spell for grade, spell in self.spells.items() if now_s < spell.ends_at_s + doubt_s or grade <= kept
        }
        if self.present:
            self.seen_at_s = now_s
        if not self.spells:
            self.debts.clear()

    def prolong(self, highest: Grade, now_s: float) -> None:
        """Let the quiet time of the spells up to a grade begin anew."""
        for grade, spell in self.spells.items():
            if grade <= highest:
                spell.ends_at_s = now_s + self._quiet_s

    def find_untold(self, mark: Mark, target_since_s: float) -> Grade | None:
        """Return the grade to tell a target that has this mark, or None if it is up to date."""
        if not self.spells:
            was_missed = self.ripe_at_s > max(mark.at_s, target_since_s)
            return Grade.OVER if mark.grade or was_missed else None
        ripe = [grade for grade, spell in self.spells.items() if spell.left_s <= 0 and grade <= self.present]
        is_worse = max(ripe, default=Grade.OVER) > mark.grade
        is_better = self.present == max(self.spells) < mark.grade and not self._may_be_same_fault(mark)
        has_relapsed = bool(self.shown and mark.grade) and mark.at_s < self.relapsed_at_s <= self.shown_at_s - RIPE_S
        return self.present if is_worse or is_better or has_relapsed else None

    def _may_be_same_fault(self, mark: Mark) -> bool:
        """Return True if a change from an outage to a warning is not worth a notice, or not yet.

        A host with a partial fault keeps changing between the two. And a fault that has shown step by step has had two
        notices already.
        """
        may_flap = self.seen_at_s < mark.at_s + QUIET_MAX_S
        has_unfolded = mark.count > 1 and mark.at_s < mark.since_s + QUIET_MAX_S
        return mark.grade is Grade.OUTAGE and (may_flap or has_unfolded)

    def changes_within(self, span_s: float, now_s: float) -> bool:
        """Return True if a spell will have lasted long enough, or will be over, unless something else happens."""
        for grade, spell in self.spells.items():
            will_ripen = grade <= self.shown and 0 < spell.left_s <= span_s
            will_end = grade > self.present and spell.left_s <= 0 and now_s < spell.ends_at_s <= now_s + span_s
            if will_ripen or will_end:
                return True
        return False

    def record_mark(self, target: str, mark: Mark) -> None:
        """Note what a target has been told, unless a later mark is known."""
        if target not in self.told or mark > self.told[target]:
            self.told[target] = mark
            if mark.grade:
                self.last_told = self.get_sighting(mark.grade)
        # Another node may have seen the trouble for longer. Once it is told, it needs evidence here too.
        if self.debts and self.told[target].grade and not self.is_ripe:
            for spell in self.spells.values():
                spell.left_s = 0.0
            self.ripe_at_s = self.shown_at_s

    def get_sighting(self, grade: Grade) -> Sighting:
        """Return the last finding of a grade, or else the last one of all."""
        return self.by_grade.get(grade, self.last)


@dataclass(frozen=True, slots=True)
class News:
    """A change of an incident that a target has not been told."""

    key: str
    sighting: Sighting
    grade: Grade
    before: Grade
    since_s: float
    shown_at_s: float
    ended: Sighting | None = None
    """If the incident has got better, the trouble that was told before."""
    is_untested: bool = False
    is_repeat: bool = False
    """True if it has been sent before, through a host that may not have delivered it."""


class Incidents(Struct):
    """The present and recent incidents that one node knows."""

    by_key: dict[str, Incident] = field(default_factory=dict)
    observed_at_s: float = 0.0

    def observe(self, sightings: Iterable[Sighting], hosts: Container[str], now_s: float) -> None:
        """Follow the present findings of all nodes. `hosts` are the cluster's smart hosts. Call `settle` next."""
        step_s = now_s - self.observed_at_s
        self.observed_at_s = now_s
        if not 0 <= step_s <= STEP_MAX_S:
            self._resume(step_s, now_s)
            step_s = 0.0
        ranked = sorted(sightings, key=_rank)
        for sighting in ranked:
            if self._find_key(sighting, now_s) is None:
                self._make_room(sighting, now_s)
        placed = [(self._find_key(sighting, now_s) or sighting.key, sighting) for sighting in ranked]
        worst = dict(placed)
        for key, sighting in worst.items():
            self.by_key.setdefault(key, Incident(sighting, now_s, now_s)).record(sighting, step_s, now_s)
        for key, sighting in sorted(placed, key=lambda item: not item[1].needs):
            self.by_key[key].add_needs(sighting, hosts, now_s)
        for key in self.by_key.keys() - worst.keys():
            self.by_key[key].shown = Grade.OVER

    def _find_key(self, sighting: Sighting, now_s: float) -> str | None:
        """Return the key of the incident to which a finding belongs, or None if that key has other trouble."""
        key = sighting.key
        if not sighting.is_of_taking:
            return key
        names = sorted(name for name in self.by_key if name == key or name.startswith(f"{key}/"))
        ripe = {name: self.by_key[name] for name in names if self.by_key[name].is_ripe}
        alike = {name: incident for name, incident in ripe.items() if not _is_other_kind(incident, sighting)}
        same = (name for name, incident in alike.items() if _is_same_trouble(incident, sighting))
        recent = (name for name, item in alike.items() if not item.is_untested or now_s - item.shown_at_s < APART_S)
        return next(chain(same, recent), None if key in ripe else key)

    def _make_room(self, sighting: Sighting, now_s: float) -> None:
        """Move the earlier trouble of a host to a key of its own, with its marks.

        It must neither hide the new trouble, nor lend it its beginning, nor keep it from ending.
        """
        old = self.by_key[sighting.key]
        moved = f"{sighting.key}/{old.last.cause}"
        old.debts = self.by_key.get(moved, old).debts | old.debts
        self.by_key[moved] = old
        told = {target: Mark(max(int(now_s), mark.at_s + 1)) for target, mark in old.told.items()}
        self.by_key[sighting.key] = Incident(sighting, now_s, now_s, told=told)

    def settle(
        self,
        tallies: Mapping[str, Sequence[Tally]],
        now_s: float,
        *,
        is_held: Callable[[Sighting], bool],
        can_be_met: Callable[[Need], bool],
    ) -> None:
        """End the incidents whose end has been shown, and forget those whose end never will be.

        `tallies` are those of all nodes, by the id of their need. Trouble `is_held` if only another node can tell its
        end. A need cannot be met if its host has left the configuration.
        """
        for key, incident in list(self.by_key.items()):
            incident.weigh(tallies)
            incident.advance(now_s, is_held=is_held(incident.last))
            unseen_s = now_s - incident.shown_at_s
            is_moot = unseen_s > HOST_QUIET_S and not any(can_be_met(debt.need) for debt in incident.debts.values())
            if incident.is_untested and (is_moot or unseen_s > LAPSE_S):
                del self.by_key[key]
        self._forget(now_s)

    def _resume(self, away_s: float, now_s: float) -> None:
        """Give the trouble time to show again after a restart, or after a step of the clock."""
        if away_s > KEPT_S:
            self.by_key = {key: incident for key, incident in self.by_key.items() if incident.debts}
        for incident in self.by_key.values():
            incident.prolong(Grade.CRITICAL, now_s)

    def upgrade(self) -> None:
        """Complete the incidents that 0.9.0 has saved. They have no needs, and some have other keys.

        0.9.0 ends trouble that is no longer seen, so each incident whose end is not told yet needs evidence.
        """
        for key, incident in list(self.by_key.items()):
            if incident.shown_at_s:
                continue
            last = incident.last
            incident.shown_at_s = incident.seen_at_s
            told = max((mark.grade for mark in incident.told.values()), default=Grade.OVER)
            if told and not incident.spells:
                incident.spells = {grade: Spell(0.0) for grade in Grade if Grade.OVER < grade <= told}
            if incident.spells:
                incident.add_needs(last, [last.subject], incident.seen_at_s)
            del self.by_key[key]
            other = self.by_key.get(last.key, incident)
            self.by_key[last.key] = max(incident, other, key=lambda item: (item.present, item.seen_at_s))

    def _forget(self, now_s: float) -> None:
        newest = sorted(self.by_key.items(), key=lambda item: (-item[1].seen_at_s, -item[1].present))
        self.by_key = {}
        for key, incident in newest[:INCIDENTS_MAX]:
            was_news = incident.ripe_at_s or incident.told
            if incident.spells or (was_news and now_s - incident.seen_at_s < KEPT_S):
                self.by_key[key] = incident

    def merge(self, told: Mapping[str, Mapping[str, Mark]]) -> None:
        """Take over the marks of another node, which are given by incident and target.

        A node that has told the end had the evidence, which this one may have missed. One of 0.9.0 may have had none.
        """
        for key in told.keys() & self.by_key.keys():
            incident = self.by_key[key]
            for target, mark in told[key].items():
                incident.record_mark(target, mark)
                is_trusted = mark.count or incident.last.needs is None
                if is_trusted and not mark.grade and mark.at_s > incident.shown_at_s:
                    incident.debts.clear()
            open_marks = (mark for mark in incident.told.values() if mark.grade)
            has_missed = any(mark.since_s > incident.ripe_at_s + RIPE_S for mark in open_marks)
            if has_missed and incident.last.is_of_host and not incident.spells:
                del self.by_key[key]  # only the nodes that know its needs may tell its end

    def list_news(self, target: str, target_since_s: float, *, repeats: bool = False) -> Iterator[News]:
        """Yield what a target has not been told. It hears of no past incident from before `target_since_s`.

        With `repeats`, that includes what it may not have got.
        """
        for key, incident in self.by_key.items():
            mark = incident.told.get(target, Mark())
            grade = incident.find_untold(mark, target_since_s)
            is_unchanged = grade is None and bool(incident.present or not incident.spells)
            is_repeat = repeats and mark.is_doubtful and is_unchanged and bool(incident.present) == bool(mark.grade)
            if is_repeat:
                grade = incident.present
            if grade is not None:
                yield _build_news(key, incident, mark, grade, is_repeat=is_repeat)

    def record_told(self, target: str, news: Iterable[News], now_s: float, *, is_doubtful: bool = False) -> None:
        """Note that a target has got a notice. The new marks beat those that are known, whatever the clocks say."""
        for item in news:
            if incident := self.by_key.get(item.key):
                before = incident.told.get(target, Mark())
                count = max(1, before.count + (not item.is_repeat)) if before.grade else 1
                at_s = max(int(now_s), before.at_s + 1)
                incident.record_mark(target, Mark(at_s, item.grade, int(item.since_s), count, is_doubtful))

    def find_told_at_s(self, target: str) -> int:
        """Return when any node last reached a target, or 0."""
        return max((incident.told.get(target, Mark()).at_s for incident in self.by_key.values()), default=0)

    def list_shown(self) -> list[Sighting]:
        """Return the trouble that exists now."""
        return [item.last for item in self.by_key.values() if item.present and not item.is_untested]

    def list_untested(self) -> list[Incident]:
        """Return the incidents whose findings have gone without evidence."""
        return [incident for incident in self.by_key.values() if incident.is_untested]

    def list_awaiting(self) -> list[Incident]:
        """Return the untested incidents, and those whose evidence is too weak so far."""
        return [incident for incident in self.by_key.values() if incident.awaits_evidence]

    def list_debts(self) -> list[Debt]:
        """Return the debts of all incidents."""
        return [debt for incident in self.by_key.values() for debt in incident.debts.values()]


def _is_same_trouble(incident: Incident, sighting: Sighting) -> bool:
    """Return True if a finding shares a need with an incident or, if it names none, a cause.

    All trouble that only a run of successes can end is the same: the host fails now and then.
    """
    is_partial = any(need.count > 1 for need in sighting.needs or ())
    if is_partial and any(debt.need.count > 1 for debt in incident.debts.values()):
        return True
    if sighting.needs:
        return any(need.id in incident.debts for need in sighting.needs)
    return any(debt.cause == sighting.cause for debt in incident.debts.values())


def _is_other_kind(incident: Incident, sighting: Sighting) -> bool:
    """Return True if an incident is about a host's refusals and a finding about its silence, or the reverse."""
    causes = {debt.cause for debt in incident.debts.values()}
    own, other = (SILENCES, REFUSALS) if sighting.cause in SILENCES else (REFUSALS, SILENCES)
    return sighting.cause in own and own.isdisjoint(causes) and not other.isdisjoint(causes)


def _build_news(key: str, incident: Incident, mark: Mark, grade: Grade, *, is_repeat: bool) -> News:
    """Return the news that an incident has a grade."""
    told = incident.last_told or incident.get_sighting(max(incident.by_grade, default=Grade.OVER))
    return News(
        key,
        incident.get_sighting(grade) if grade else told,
        grade,
        Grade.OVER if is_repeat else mark.grade,
        mark.since_s if mark.grade else incident.since_s,
        incident.shown_at_s,
        ended=told if Grade.OVER < grade < mark.grade and not is_repeat else None,
        is_untested=incident.is_untested,
        is_repeat=is_repeat,
    )


def _rank(sighting: Sighting) -> tuple[Grade, int]:
    """Order the findings of one incident. The longest text is usually that of a node which has had the reply."""
    return sighting.grade, len(sighting.text)
