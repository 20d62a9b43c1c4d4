"""Defines what the cluster knows about the canaries of each smart host. This module does no I/O.

Every node advertises all that it knows, and merges what the others advertise. Merging only moves values forward, so
the nodes agree in whatever order the reports arrive, and the knowledge outlives any one of them. The canaries of a
host are numbered, and decisions compare these numbers instead of times, which come from different clocks.
"""

import enum
import math
from collections.abc import Collection
from datetime import datetime
from typing import Annotated

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from router.health.deliverability import Punctuality

ARRIVALS_KEPT = 12
"""How many numbers of arrived canaries are remembered. Older canaries are ignored, because they could be replays."""
ARRIVALS_TO_RETURN = 2
"""A host that is set aside or late returns after this many good canaries that were sent after the verdict."""
MISSING_MIN = 3
"""Canaries count as missing when this many in a row have stayed away. Single ones get lost by chance."""
PROOFS_MIN = 4
"""After an unexplained refusal, so many canaries must arrive. With fewer, a host that refuses most passes by chance."""
JUNK_MIN = 2
"""This many canaries in a row in the junk folder are a warning. Filters misjudge single ones."""
TRACKED_MAX = 40
"""The most canaries of an outage whose late arrival is recorded. After a longer one, mail counts as possibly lost."""
REMEMBERED_MS = 86_400_000
"""For this long after a host has returned, operators still see which mail it may have swallowed."""

Count = Annotated[int, Meta(ge=0, lt=2**44)]
"""A number of a canary, a count, or a Unix time in milliseconds."""
TEXT_CHARACTERS_MAX = 200
Text = Annotated[str, Meta(max_length=TEXT_CHARACTERS_MAX)]


class Canary(Struct, frozen=True, order=True, array_like=True):
    """One test message of a smart host."""

    number: Count = 0
    sent_ms: Count = 0


class Arrival(Struct, frozen=True, order=True, array_like=True):
    """A canary that has come back."""

    canary: Canary
    took_ms: Count
    receiver: Text = ""
    """The node id of the node whose listener took the canary; empty if it was read from the mailbox."""
    is_junk: bool = False


class Blame(enum.IntEnum):
    """What is known about why a host has not accepted a canary. The values are stored."""

    NO_REPLY = 0
    CANARY = 1
    """The host has refused the canary, and may well accept other mail."""
    ALL_MAIL = 2
    """The reply blames the account or the host, which has taken no other mail since it began to refuse canaries."""


class Refusal(Struct, frozen=True, order=True, array_like=True):
    """The last canary that a host has not accepted."""

    canary: Canary
    first: Count
    """The number of the first canary since which the host has accepted none."""
    blame: Blame
    words: Text


class CanaryVerdict(Struct, frozen=True, array_like=True):
    """The decision to set a smart host aside."""

    number: Count
    """The number of the last canary that had been sent."""
    good: Canary
    """The last canary that had arrived."""
    ended_ms: Count = 0
    """When the host returned; 0 while it is set aside."""
    taken: dict[Text, Count] = {}
    """How many messages the host has accepted since the last good canary, by the node id of the node."""
    earlier_ms: tuple[Count, Count] = (0, 0)
    """The beginning and the end of the outages that came shortly before this one, taken together."""
    found_bits: Count = 0
    """Which of the canaries after `good` have arrived after all. The lowest bit stands for the first."""

    @property
    def tracked(self) -> range:
        """The numbers of the canaries that `found_bits` stands for."""
        return range(self.good.number + 1, self.number + 1)[:TRACKED_MAX]

    @property
    def found(self) -> list[int]:
        """The numbers of the missed canaries that have arrived after all."""
        return [number for place, number in enumerate(self.tracked) if self.found_bits >> place & 1]

    @property
    def was_only_delay(self) -> bool:
        """Whether all canaries have arrived that were sent between the last good one and the verdict."""
        return 0 < len(self.found) == self.number - self.good.number

    def with_found(self, numbers: Collection[int]) -> CanaryVerdict:
        """Return the verdict with the arrival of these canaries."""
        bits = sum(1 << place for place, number in enumerate(self.tracked) if number in numbers)
        return replace(self, found_bits=self.found_bits | bits)

    @property
    def past_ms(self) -> tuple[int, int]:
        """The beginning and the end of the recent losses that are over; zeros if there are none."""
        if not self.ended_ms or self.was_only_delay:
            return self.earlier_ms
        earlier_began_ms, _ = self.earlier_ms
        return earlier_began_ms or self.good.sent_ms, self.ended_ms


class HostRecord(Struct, frozen=True, array_like=True):
    """What is known about the canaries of one smart host."""

    sent: Canary = Canary()
    """The canary with the highest number."""
    arrived: Annotated[tuple[Count, ...], Meta(max_length=ARRIVALS_KEPT)] = ()
    """The highest numbers of the canaries that have arrived, in ascending order."""
    last: Arrival | None = None
    """The arrival with the highest number."""
    missed: Count = 0
    """The highest number of a canary that the host accepted and that was overdue."""
    doubts: Count = 0
    """A counter that grows whenever the other hosts are asked for canaries, to show that the way back works."""
    verdict: CanaryVerdict | None = None
    punctual: Annotated[tuple[Count, ...], Meta(max_length=ARRIVALS_TO_RETURN)] = ()
    """The highest numbers of the canaries that have arrived within the timeout, in ascending order."""
    late_after: Count = 0
    """The number of the last canary that had been sent when the host was found to be late."""
    forgiven: Count = 0
    """The value of `late_after` when the host last ceased to be late."""
    used_after: Count = 0
    """The highest number of a canary after which the host has accepted other mail."""
    refusal: Refusal | None = None
    accepted: Count = 0
    """The number of the first canary that the host has accepted after its last refusal."""
    not_junk: Count = 0
    """The highest number of a canary that has arrived outside the junk folder."""
    untimed: Count = 0
    """The highest number of a canary that may have lain in the mailbox while nobody read it."""

    @property
    def open_refusal(self) -> Refusal | None:
        """The last refusal, unless the host has accepted a canary since."""
        is_open = self.refusal is not None and self.refusal.canary.number > max(self.accepted, self.newest)
        return self.refusal if is_open else None

    @property
    def may_refuse(self) -> bool:
        """Whether too few canaries have passed since the last refusal to show that the host accepts them again."""
        if self.refusal is None or self.refusal.blame is Blame.ALL_MAIL:
            return self.open_refusal is not None
        return max(self.accepted, self.newest) < self.refusal.canary.number + PROOFS_MIN

    @property
    def junk_count(self) -> int:
        """How many canaries in a row have gone to the junk folder."""
        is_junk = self.last is not None and self.last.is_junk
        return sum(number > self.not_junk for number in self.arrived) if is_junk else 0

    @property
    def newest_punctual(self) -> int:
        """The highest number of a canary that has arrived within the timeout, or 0."""
        return max(self.punctual, default=0)

    @property
    def is_late(self) -> bool:
        """Whether an inquiry has shown that the host's canaries do not arrive in time. It may be set aside too."""
        return self.late_after > self.forgiven

    @property
    def punctuality(self) -> Punctuality:
        """What the router is told about the host."""
        if self.is_set_aside:
            return Punctuality.DOUBTFUL
        if self.is_late:
            return Punctuality.LATE
        overdue_count = max(self.missed, self.newest) - self.newest_punctual
        return Punctuality.PUNCTUAL if self.punctual and overdue_count < MISSING_MIN else Punctuality.DOUBTFUL

    @property
    def is_idle(self) -> bool:
        """Whether the host has taken no mail since its last canary, and no decision waits for the next one."""
        is_new = self.last is None and self.sent.number < MISSING_MIN
        is_on_trial = is_new or self.is_late or self.is_set_aside
        return self.used_after < self.sent.number and not is_on_trial and not self.may_refuse

    @property
    def newest(self) -> int:
        """The highest number of a canary that has arrived, or 0."""
        return self.last.canary.number if self.last is not None else 0

    @property
    def missing(self) -> int:
        """How many canaries in a row have stayed away."""
        return max(0, self.missed - self.newest)

    @property
    def is_set_aside(self) -> bool:
        """Whether the host may get only canaries."""
        return self.verdict is not None and not self.verdict.ended_ms

    @property
    def works(self) -> bool:
        """Whether the host has delivered a canary, and none has stayed away since."""
        return self.last is not None and not self.missing

    def is_news(self, canary: Canary) -> bool:
        """Return True if it is certain that a canary has not arrived before."""
        is_forgotten = len(self.arrived) == ARRIVALS_KEPT and canary.number < self.arrived[0]
        return canary.number not in self.arrived and not is_forgotten

    def with_arrival(self, arrival: Arrival) -> HostRecord:
        """Return the record with the arrival of a canary."""
        number = arrival.canary.number
        return self.merge(HostRecord(arrival.canary, (number,), arrival, not_junk=0 if arrival.is_junk else number))

    def with_refusal(self, canary: Canary, blame: Blame, words: str) -> HostRecord:
        """Return the record in which the host has not accepted a canary."""
        first = self.open_refusal.first if self.open_refusal is not None else canary.number
        if self.used_after >= first:
            blame = min(blame, Blame.CANARY)
        return self.merge(HostRecord(refusal=Refusal(canary, first, blame, words[:TEXT_CHARACTERS_MAX])))

    def with_acceptance(self, number: int) -> HostRecord:
        """Return the record in which the host has accepted a canary."""
        return self if self.open_refusal is None else self.merge(HostRecord(accepted=number))

    def with_found(self, numbers: Collection[int]) -> HostRecord:
        """Return the record whose verdict knows that these canaries have arrived."""
        return replace(self, verdict=self.verdict.with_found(numbers)) if self.verdict is not None else self

    def with_conclusions(self, timeout_s: float, wall_ms: int) -> HostRecord:
        """Return the record with what follows from its arrivals, such as the host's return."""
        record = self.with_found(self.arrived)
        if self.last is not None and self.last.took_ms <= 1000 * timeout_s:
            record = record.merge(HostRecord(punctual=(self.newest,)))
        if self.last is not None and not self.last.is_junk:
            record = replace(record, not_junk=self.newest)
        latest = record.arrived[-ARRIVALS_TO_RETURN:]
        good_count = sum(number > record.late_after and number in record.punctual for number in latest)
        if good_count == ARRIVALS_TO_RETURN:
            record = record.with_pardon()
        is_only_late = record.is_late and record.verdict is not None and record.verdict.was_only_delay
        return record.with_return(wall_ms) if is_only_late or not record.count_owed() else record

    def with_pardon(self) -> HostRecord:
        """Return the record in which the host is not late."""
        return replace(self, forgiven=self.late_after)

    def with_verdict(self, good: Canary) -> HostRecord:
        """Return the record in which the host is set aside, after `good` was its last canary to arrive."""
        past_ms = self.verdict.past_ms if self.verdict is not None else (0, 0)
        _, past_ended_ms = past_ms
        earlier_ms = past_ms if self.sent.sent_ms < past_ended_ms + REMEMBERED_MS else (0, 0)
        return replace(self, verdict=CanaryVerdict(self.sent.number, good, earlier_ms=earlier_ms))

    def with_return(self, wall_ms: int) -> HostRecord:
        """Return the record in which a host that is set aside has returned."""
        if self.verdict is None or self.verdict.ended_ms:
            return self
        return replace(self, verdict=replace(self.verdict, ended_ms=wall_ms))

    def count_owed(self) -> int:
        """Return how many more canaries must arrive before a host that is set aside returns."""
        after = self.verdict.number if self.verdict is not None else 0
        return max(0, ARRIVALS_TO_RETURN - sum(1 for number in self.arrived if number > after))

    def merge(self, other: HostRecord) -> HostRecord:
        """Return all that either record knows."""
        return HostRecord(
            max(self.sent, other.sent),
            tuple(sorted({*self.arrived, *other.arrived})[-ARRIVALS_KEPT:]),
            max(filter(None, (self.last, other.last)), default=None),
            max(self.missed, other.missed),
            max(self.doubts, other.doubts),
            _merge_verdicts(self.verdict, other.verdict),
            tuple(sorted({*self.punctual, *other.punctual})[-ARRIVALS_TO_RETURN:]),
            max(self.late_after, other.late_after),
            max(self.forgiven, other.forgiven),
            max(self.used_after, other.used_after),
            max(filter(None, (self.refusal, other.refusal)), default=None),
            max(self.accepted, other.accepted),
            max(self.not_junk, other.not_junk),
            max(self.untimed, other.untimed),
        )


class Outage(Struct, frozen=True, array_like=True):
    """A period in which a smart host has lost canaries."""

    host: Text
    since_ms: Count
    until_ms: Count = 0
    """0 while the outage lasts."""
    awaited: frozenset[Count] | None = None
    """The numbers of its canaries that have not arrived, or None if they are not known."""

    def covers(self, hop_id: str, at: datetime) -> bool:
        """Return True if mail that a hop has accepted at a time may be lost in this outage."""
        at_ms = 1000 * at.timestamp()
        return hop_id == f"host:{self.host}" and self.since_ms <= at_ms < (self.until_ms or math.inf)


class CanaryReport(Struct, frozen=True, array_like=True):
    """What one node advertises about canaries. Later releases may add fields at the end of any of these structures."""

    hosts: dict[Text, HostRecord] = {}
    """The records by the name of the smart host."""
    key: Text = ""
    """The random key with which this process authenticates its canaries. Only members of the cluster get gossip."""
    sends: tuple[Text, ...] = ()
    """The smart hosts through which the node can send canaries now."""
    reads: bool = False
    """Whether the node offers to read the mailbox, and has not failed to."""
    known_keys: tuple[Text, ...] = ()
    """Only in the file: the keys of present and former processes, by which old canaries in the mailbox are known."""
    outages: tuple[Outage, ...] = ()
    """Only in the file: the outages of which the history may still have mail."""

    def encode(self) -> str:
        """Return the report as JSON, for gossip and for the file."""
        return msgspec.json.encode(self, order="sorted").decode()


def parse_report(text: str | bytes) -> CanaryReport:
    """Parse the result of `CanaryReport.encode`. Raises ValueError."""
    try:
        return msgspec.json.decode(text, type=CanaryReport)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(str(error)) from None


def _merge_verdicts(one: CanaryVerdict | None, other: CanaryVerdict | None) -> CanaryVerdict | None:
    """Return the later of two verdicts. Of two versions of the same verdict, return the highest values of both."""
    if one is None or other is None:
        return one or other
    if (one.number, one.good) != (other.number, other.good):
        return max(one, other, key=lambda verdict: (verdict.number, verdict.good))
    taken = {node: max(one.taken.get(node, 0), other.taken.get(node, 0)) for node in one.taken | other.taken}
    return CanaryVerdict(
        one.number,
        one.good,
        max(one.ended_ms, other.ended_ms),
        taken,
        max(one.earlier_ms, other.earlier_ms),
        one.found_bits | other.found_bits,
    )
