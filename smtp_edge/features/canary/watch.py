"""Decides when a smart host is due for canaries, when it is late, and when it is set aside. This module does no I/O.

Each host has one `Inquiry` into loss and one into delay. They usually keep step, and so share their canaries.
"""

import math
from collections.abc import Mapping
from operator import attrgetter

from msgspec.structs import replace

from smtp_edge.features.canary.inquiry import Inquiry, Step
from smtp_edge.features.canary.plan import WITNESSES, Plan
from smtp_edge.features.canary.record import HostRecord

PATIENCE = 1.25
"""A canary is missing after this many times the delay of the last one. With less, a late host would be set aside."""
MARKS_MAX = 1000
"""Most canaries after the last good one for which the count of the host's messages is remembered."""


class Watch:
    """What one node remembers about the canaries of one smart host. Call `observe` before the other methods."""

    def __init__(self) -> None:
        self._record = HostRecord()
        self._sent_at = -math.inf
        """When the cluster sent the last canary."""
        self._spent_until = -math.inf
        """Until when the canaries so far have used up their part of the quotas."""
        self._marks: dict[int, int] = {}
        """For the numbers of recent canaries, how many messages the host had accepted from this node by then."""
        self._others_doubts: int | None = None
        self._wanted = 0
        """How many canaries are to be sent outside the schedule."""
        self._accepted = 0
        """How many messages the host had accepted from this process at the last `observe`."""
        self._loss = Inquiry(attrgetter("newest"))
        self._delay = Inquiry(attrgetter("newest_punctual"))

    @property
    def _has_volley(self) -> bool:
        return bool(self._loss.volley_after or self._delay.volley_after)

    def observe(self, record: HostRecord, plan: Plan, accepted: int, now: float, wall_ms: int) -> None:
        """Take in the present record of the host, which has accepted `accepted` messages from this process so far."""
        before = self._record
        self._record = record
        if count := record.sent.number - before.sent.number:
            count = min(count, plan.reserve + 1) if before.sent.number else 1  # it may have been away for long
            self._sent_at = now - max(0, wall_ms - record.sent.sent_ms) / 1000
            self._spent_until = max(self._spent_until, self._sent_at) + count * plan.gap_s
        self._follow_arrivals(before, record)
        if len(self._marks) < MARKS_MAX:
            self._marks.setdefault(record.sent.number, accepted)
        is_use_of_interest = plan.idle_interval_s or record.open_refusal is not None
        if accepted != self._accepted and is_use_of_interest:
            self._record = replace(record, used_after=record.sent.number)
        self._accepted = accepted

    def _follow_arrivals(self, before: HostRecord, record: HostRecord) -> None:
        """End the inquiries that a good canary or a verdict has settled. A recovering host gets a canary at once."""
        had_volley = self._has_volley
        has_arrival = record.newest != before.newest
        has_punctual = record.newest_punctual != before.newest_punctual
        if record.is_set_aside != before.is_set_aside:
            self._loss.dismiss(record.sent.number)
        elif has_arrival:
            self._loss.dismiss(record.newest)
        if record.is_late != before.is_late:
            self._delay.dismiss(record.sent.number)
        elif has_punctual:
            self._delay.dismiss(record.newest_punctual)
        if has_arrival:
            self._marks = {number: mark for number, mark in self._marks.items() if number >= record.newest}
        if (has_arrival or had_volley) and not self._has_volley:
            is_recovering = has_arrival if record.is_set_aside else record.is_late and has_punctual
            self._wanted = 1 if is_recovering else 0

    def count_taken(self, accepted: int) -> int:
        """Return how many messages the host has accepted from this process since its last good canary was sent."""
        return accepted - min(self._marks.values(), default=accepted)

    # -- sending -------------------------------------------------------------------------------------------------------

    def count_due(self, others: Mapping[str, HostRecord], plan: Plan, now: float, *, is_sender: bool) -> int:
        """Return how many canaries this node must send now. `is_sender` says that the regular ones are its job."""
        before = self._others_doubts
        self._others_doubts = sum(record.doubts for record in others.values())
        is_witness_wanted = before is not None and self._others_doubts > before
        if is_witness_wanted and is_sender and self._record.works:
            self._wanted = max(self._wanted, min(WITNESSES, max(1, plan.reserve // 2)))
        if not (is_sender or self._has_volley):
            self._wanted = 0
        count = self._wanted
        if plan.gap_s:
            count = min(count, math.floor(plan.reserve + 1 - max(0.0, self._spent_until - now) / plan.gap_s))
        if count > 0:
            self._wanted -= count
            return count
        interval_s = max(plan.interval_s, plan.idle_interval_s) if self._record.is_idle else plan.interval_s
        is_regular_due = now >= max(self._sent_at + interval_s, self._spent_until)
        return 1 if is_sender and is_regular_due else 0

    def note_accepted(self, number: int, now: float) -> None:
        """Record that the host has accepted a canary of this node. Only such a canary can be missed."""
        self._loss.note_accepted(self._record, number, now)
        self._delay.note_accepted(self._record, number, now)

    # -- judging -------------------------------------------------------------------------------------------------------

    def review(self, others: Mapping[str, HostRecord], plan: Plan, now: float, *, silent_s: float) -> HostRecord:
        """Take the next steps of the inquiries, if any are due, and return the host's record with their results.

        `silent_s` is the longest time for which any node that may receive canaries has not been heard. It is infinite
        while such a node is unreachable.
        """
        record = self._note_overdue(plan, now)
        can_judge = record.last is not None and silent_s < math.inf
        if record.is_set_aside or not can_judge:
            self._loss.end()
        if record.is_late or not can_judge:
            self._delay.end()
        of_loss = self._loss.advance(record, others, plan.volley, now - silent_s)
        of_delay = self._delay.advance(record, others, plan.volley, now - silent_s)
        if Step.WITNESSES in (of_loss, of_delay):
            record = replace(record, doubts=record.doubts + 1)
        if Step.VOLLEY in (of_loss, of_delay):
            self._wanted = plan.volley
        if of_delay is Step.VERDICT:
            record = replace(record, late_after=record.sent.number)
        if of_loss is Step.VERDICT and record.last is not None:
            record = record.with_verdict(record.last.canary)
        return record

    def _note_overdue(self, plan: Plan, now: float) -> HostRecord:
        """Stop waiting for the canaries that are overdue, and return the host's record with the missing ones."""
        record = self._record
        self._delay.take_overdue(plan.timeout_s, now)
        last_took_ms = record.last.took_ms if record.last is not None else 0
        missing = self._loss.take_overdue(max(plan.timeout_s, PATIENCE * last_took_ms / 1000), now)
        return replace(record, missed=max([record.missed, *missing]))
