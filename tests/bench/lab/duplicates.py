"""Traces each duplicate of a testbed to a fault that was played, and to a cause that docs/queue-internals.md lists.

The Received fields of two arrivals show the last queue id that they have in common. The message with that id was handed
over twice, so the question is why the first handover was forgotten. The answer rests on the time of each handover, on
the `attempt` lines of the logs, and on the record of the faults. The causes and their bounds are those of the
simulation's audit, which cannot look into real relays.
"""

import itertools
import math
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from router.decision import OutcomeKind
from smtp_edge.core.queue.queue_ids import NODE_DIGITS, TIME_DIGITS
from smtp_edge.features.postgres.heartbeats import SURE_S
from smtp_edge.simulation.faults.excuses import ENDS_MAX, HISTORY_S, MEMO_S, RECALL_S, SENDING_S, Excuse
from smtp_edge.simulation.faults.history import AWAY, CLOSED, RECOVERY_S, Spell, Trouble
from tests.bench.lab.testbed import DATABASE, IN_DOUBT_HOLD_S, Testbed
from tests.bench.lab.traffic import Handover, Ledger

NODE = slice(TIME_DIGITS, TIME_DIGITS + NODE_DIGITS)
"""The part of a queue id that tells the workers of all relays apart."""
UNHEARD = AWAY | {Trouble.NEW_DISK}
"""The faults that disturb copies and memos. These use gossip's port, at which a testbed loses no replies."""
RECORD_S = 1.0
"""The time in which a real relay and its keeper record that a message has left. An overloaded machine needs more."""
DECLARED_DEAD = "a relay was declared dead in PostgreSQL before it could record that mail had left"
LOST_COMMITS = "the database has lost the record that mail had left, and a finding has said so"
RELEASED = "mail was released that was held because it may have been delivered"
"""The causes that the simulation does not have."""


@dataclass(frozen=True, slots=True)
class Duplicate:
    """A surplus arrival. Its `cause` is empty if none was found."""

    recipient: str
    first: Handover
    second: Handover
    cause: str = ""
    fault: Spell | None = None

    def __str__(self) -> str:
        story = (f"{show_time(it.at)} {it.sender} to {it.receiver or 'the host'}" for it in (self.first, self.second))
        text = f"{self.recipient} ({self.first.queue_id}): {' and '.join(story)}: {self.cause or 'UNEXPLAINED'}"
        if fault := self.fault:
            text += f"; {show_time(fault.began)} {fault.name} {fault.trouble.name.lower()} {fault.other}".rstrip()
        return text


class Tracer:
    """Explains the duplicates of a run that has ended."""

    def __init__(self, bed: Testbed, ledger: Ledger) -> None:
        self._bed, self._history, self._ledger = bed, bed.history, ledger
        self._lost = {name: relay.list_lost_spans() for name, relay in bed.relays.items()}
        self._attempts = defaultdict[tuple[str, str, str], list[Mapping[str, Any]]](list)
        """The `attempt` lines by relay, queue id and recipient."""
        for name, relay in bed.relays.items():
            for line in relay.list_events("attempt"):
                for recipient in line["to"]:
                    self._attempts[name, line["queue_id"], recipient].append(line)

    def trace(self) -> list[Duplicate]:
        """Return every surplus arrival, in the order of the first handovers."""
        found = [
            self._explain(recipient, *find_fork(paths[:index], paths[index]))
            for recipient, paths in self._ledger.arrived.items()
            for index in range(1, len(paths))
        ]
        return list(_limit_old_copies(sorted(found, key=lambda it: it.first.at)))

    def _explain(self, recipient: str, first: Handover, second: Handover) -> Duplicate:
        if self._ledger.released.get(recipient, math.inf) <= self._ledger.arrived[recipient][-1][-1].at:
            return Duplicate(recipient, first, second, RELEASED)
        for one, other in ((first, second), (second, first)):  # a frozen peer stores late what was sent first
            if one.receiver and one.stored_as[NODE] == other.stored_as[NODE]:
                causes = self._find_forgetful_peer(one, other)
            else:
                causes = self._find_forgetful_sender(recipient, one, other)
            for cause, faults in causes:
                if faults:
                    return Duplicate(recipient, one, other, cause, faults[0])
        return Duplicate(recipient, first, second)

    def _find_forgetful_peer(self, first: Handover, second: Handover) -> Iterator[tuple[str, list[Spell]]]:
        """Yield the causes for which a peer may not recognise a repeat, each with the faults that bear it out."""
        peer, recorded_at = first.receiver, first.at + HISTORY_S + RECORD_S
        yield Excuse.PEER_REPLY.cause, self._select({Trouble.NEW_DISK}, peer, first.at, second.at)
        yield from self._find_unrecorded(peer, first.at, recorded_at, second.at)

    def _find_forgetful_sender(
        self, recipient: str, first: Handover, second: Handover
    ) -> Iterator[tuple[str, list[Spell]]]:
        """Yield the causes for which `second` may follow `first`, each with the faults that bear it out."""
        sender, peer = first.sender, first.receiver
        line = self._find_attempt(recipient, first)
        began, ended = (line["at"] - line["duration_s"], line["at"]) if line else (self._find_sending(first), second.at)
        if began > second.at:
            return
        if line and line["outcome"] == OutcomeKind.IN_DOUBT:
            if not peer:
                yield Excuse.HOST_REPLY.cause, self._select({Trouble.FROZEN, Trouble.STOPPED}, sender, began, ended)
            elif second.at >= began + IN_DOUBT_HOLD_S:
                faults = self._select(CLOSED, peer, began, ended) + self._select(AWAY, sender, began, ended, peer)
                yield Excuse.PEER_REPLY.cause, faults
        elif line and line["outcome"] != OutcomeKind.ACCEPTED:
            yield Excuse.KEPT.cause, self._select({Trouble.CUT}, peer, began, ended, DATABASE)
        yield from self._find_unrecorded(sender, began, ended + RECORD_S, second.at)
        if self._bed.relays[sender].queue.get("copies", 1) > 1 and second.sender != sender:
            yield Excuse.OLD_COPY.cause, self._find_unheard(sender, second.sender, ended, RECORD_S, second.at)
        for restore in self._select({Trouble.NEW_DISK}, second.sender, began, second.at):
            others = self._bed.relays.keys() - {second.sender}
            if all(self._was_ignorant(other, second.sender, ended, restore) for other in others):
                yield Excuse.BACKUP.cause, [restore]

    def _find_unrecorded(
        self, relay: str, began: float, recorded_at: float, repeated_at: float
    ) -> Iterator[tuple[str, list[Spell]]]:
        """Yield the causes for which a relay has no record of what it did from `began` on, with their faults."""
        ends = self._select({Trouble.KILLED, Trouble.FROZEN}, relay, began, recorded_at)
        ends = [it for it in ends if it.began >= began - SENDING_S]
        yield Excuse.UNRECORDED.cause, [it for it in ends if it.trouble is Trouble.KILLED]
        cuts = self._select({Trouble.CUT}, relay, began, recorded_at, DATABASE)
        cuts = [it for it in cuts if it.began >= began - SURE_S - SENDING_S]
        for cut in cuts:
            if self._select({Trouble.KILLED, Trouble.STOPPED}, relay, began, min(repeated_at, cut.ended + RECOVERY_S)):
                yield Excuse.UNRECORDED.cause, [cut]
        deaths = (line for other in self._bed.relays.values() for line in other.list_events("queue.relay_dead"))
        if any(line["relay"] in self._bed.relays[relay].nodes and began < line["at"] < repeated_at for line in deaths):
            yield DECLARED_DEAD, ends + cuts
        for since, until in self._lost[relay]:
            if since <= recorded_at and began <= until:
                yield LOST_COMMITS, self._select({Trouble.CUT}, relay, since, until + RECOVERY_S, DATABASE)

    def _find_attempt(self, recipient: str, handover: Handover) -> Mapping[str, Any] | None:
        """Return the `attempt` line of a handover, or None if its sender has not lived to write one."""
        lines = self._attempts[handover.sender, handover.queue_id, recipient]
        to_peer, since = bool(handover.receiver), self._find_sending(handover)
        lines = [it for it in lines if it["next_hop"].startswith("peer:") == to_peer and it["at"] >= since]
        lines = [it for it in lines if it["at"] - it["duration_s"] <= handover.at + 0.01]  # durations are rounded
        doubts = [it for it in lines if it["outcome"] == OutcomeKind.IN_DOUBT]
        named = [it for it in lines if handover.stored_as and handover.stored_as in it["reply"]]
        return next(iter(doubts or named or lines), None)

    def _find_sending(self, handover: Handover) -> float:
        """Return the earliest time at which a handover was sent. A freeze or a cut delays what is on the way."""
        sender, peer, since = handover.sender, handover.receiver, handover.at - SENDING_S
        delays = self._select({Trouble.FROZEN}, peer, since, handover.at)
        delays += self._select({Trouble.CUT}, sender, since - RECOVERY_S, handover.at, peer) if peer else []
        return min([since, *(it.began for it in delays)])

    def _find_unheard(self, relay: str, other: str, since: float, for_s: float, until: float) -> list[Spell]:
        """Return the faults because of which two relays were not in touch for `for_s` seconds between two times."""
        faults = self._select(UNHEARD, relay, since - RECOVERY_S, until, other)
        faults += self._select(UNHEARD, other, since - RECOVERY_S, until, relay)
        return [] if self._history.was_quiet(faults, since, for_s, until) else faults

    def _was_ignorant(self, other: str, relay: str, left_at: float, restore: Spell) -> bool:
        """Return True if `other` could not tell a restored relay that a message had left at this time."""
        killed = self._select({Trouble.KILLED}, relay, restore.began, restore.began)[0]
        is_away = self._select(AWAY, other, killed.ended - RECALL_S, killed.ended, relay)
        return bool(is_away or self._find_unheard(relay, other, left_at, MEMO_S, killed.began + MEMO_S))

    def _select(
        self, troubles: Collection[Trouble], relay: str, since: float, until: float, towards: str | None = None
    ) -> list[Spell]:
        """Return the faults of a relay between two times. With `towards`, the only cuts are those from that member."""
        spells = (it for it in self._history.spells if it.trouble in troubles and it.name == relay)
        return [
            it for it in spells if it.began <= until and since <= it.ended and towards in (None, it.other or towards)
        ]


def find_fork(earlier: Sequence[Sequence[Handover]], path: Sequence[Handover]) -> tuple[Handover, Handover]:
    """Return the two handovers, in order, at which a path parts from the most similar of the earlier ones."""
    forks = [
        next((depth, one, other) for depth, (one, other) in enumerate(zip(it, path, strict=False)) if one != other)
        for it in earlier
    ]
    _, one, other = max(forks, key=lambda fork: (fork[0], fork[1].at))
    return (one, other) if one.at <= other.at else (other, one)


def report_duplicates(bed: Testbed, ledger: Ledger) -> list[Duplicate]:
    """Print the number of duplicates for each cause, write all to doubled.txt, and return those without a cause."""
    duplicates = Tracer(bed, ledger).trace()
    (bed.folder / "doubled.txt").write_text("".join(f"{it}\n" for it in duplicates))
    for cause, count in Counter(it.cause for it in duplicates if it.cause).most_common():
        print(f"{count} doubled because {cause}")
    unexplained = [it for it in duplicates if not it.cause]
    for duplicate in unexplained[:10]:
        print(duplicate)
    return unexplained


def show_time(at: float) -> str:
    """Format a Unix time in UTC, as the relays' logs have it."""
    return time.strftime("%H:%M:%S", time.gmtime(at)) + f"{at % 1:.3f}"[1:]


def _limit_old_copies(duplicates: Sequence[Duplicate]) -> Iterator[Duplicate]:
    """Withdraw the cause from the duplicates beyond those that a keeper may miss during one fault."""
    missed = defaultdict[int, dict[str, float]](dict)
    for it in duplicates:
        if it.cause == Excuse.OLD_COPY.cause:
            times = missed[id(it.fault)]
            times.setdefault(it.first.queue_id, it.first.at)
            if it.first.at > next(itertools.islice(times.values(), ENDS_MAX - 1, None), math.inf) + SENDING_S:
                yield Duplicate(it.recipient, it.first, it.second)
                continue
        yield it
