"""Decides when a smart host is due for canaries, and when it is set aside. This module does no I/O.

The node that has sent a canary waits for it. A host is set aside after these steps:

    1  a canary that the host has accepted is overdue
    2  a canary that is then sent through another host (a witness) arrives
    3  several canaries (a volley) are sent at once, and all of them become overdue
    4  a witness that is then sent arrives too

A canary of the host that arrives ends the inquiry, unless it is older than the volley. The witnesses show that the way
back worked before the volley and after it. Without the first one, a provider that only retries later than another after
an outage of the mailbox would be set aside. An inquiry is lost with its node, and the next sender begins again.

A node that is cut off may go on receiving canaries, and cannot be told from a dead one. So there is no inquiry while
any node that may receive them is unreachable, and no verdict until each has been heard after the volley was overdue.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from msgspec.structs import replace

from smtp_edge.features.canary.plan import WITNESSES, Plan
from smtp_edge.features.canary.record import HostRecord

PATIENCE = 1.25
"""A canary may take this many times as long as the last one. A slow host would otherwise be in doubt all the time."""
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
        self._pending: dict[int, float] = {}
        """When the host accepted each canary of this node that is neither overdue nor overtaken."""
        self._end_inquiry()

    def _end_inquiry(self) -> None:
        self._misses = 0
        """How many canaries have become overdue in this step of the inquiry."""
        self._missed_at = math.inf
        """When the first of them became overdue."""
        self._volley_after = 0
        """The number of the last canary before the volley, or 0 if no volley has begun."""
        self._asked: dict[str, int] | None = None
        """While witnesses are awaited, the last number that each other host had been sent when they were asked for."""

    def observe(self, record: HostRecord, plan: Plan, accepted: int, now: float, wall_ms: int) -> None:
        """Take in the present record of the host, which has accepted `accepted` messages from this process so far."""
        before = self._record
        self._record = record
        if count := record.sent.number - before.sent.number:
            count = min(count, plan.reserve + 1) if before.sent.number else 1  # it may have been away for long
            self._sent_at = now - max(0, wall_ms - record.sent.sent_ms) / 1000
            self._spent_until = max(self._spent_until, self._sent_at) + count * plan.gap_s
        if record.newest != before.newest or record.is_set_aside != before.is_set_aside:
            over = record.newest if record.is_set_aside == before.is_set_aside else record.sent.number
            if over > self._volley_after:
                self._end_inquiry()
                is_recovering = record.is_set_aside and record.newest > before.newest
                self._wanted = 1 if is_recovering else 0
            self._pending = {number: at for number, at in self._pending.items() if number > over}
            self._marks = {number: mark for number, mark in self._marks.items() if number >= record.newest}
        if len(self._marks) < MARKS_MAX:
            self._marks.setdefault(record.sent.number, accepted)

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
        if not (is_sender or self._volley_after):
            self._wanted = 0
        count = self._wanted
        if plan.gap_s:
            count = min(count, math.floor(plan.reserve + 1 - max(0.0, self._spent_until - now) / plan.gap_s))
        if count > 0:
            self._wanted -= count
            return count
        is_regular_due = now >= max(self._sent_at + plan.interval_s, self._spent_until)
        return 1 if is_sender and is_regular_due else 0

    def note_accepted(self, number: int, now: float) -> None:
        """Record that the host has accepted a canary of this node. Only such a canary can be missed."""
        if number > self._record.newest:
            self._pending[number] = now

    # -- judging -------------------------------------------------------------------------------------------------------

    def review(self, others: Mapping[str, HostRecord], plan: Plan, now: float, *, silent_s: float) -> HostRecord:
        """Take the next step of the inquiry, if one is due, and return the host's record with its result.

        `silent_s` is the longest time for which any node that may receive canaries has not been heard. It is infinite
        while such a node is unreachable.
        """
        record = self._note_overdue(plan, now)
        if record.last is None or record.is_set_aside or silent_s == math.inf:
            self._end_inquiry()
            return record
        if self._misses < (plan.volley if self._volley_after else 1):
            return record
        if self._asked is None:
            self._asked = {name: other.sent.number for name, other in others.items()}
            return replace(record, doubts=record.doubts + 1)
        if not any(other.newest > self._asked.get(name, 0) for name, other in others.items()):
            return record
        if self._volley_after:
            has_all_news = now - silent_s >= self._missed_at
            return record.with_verdict(record.last.canary) if has_all_news else record
        self._end_inquiry()
        self._volley_after = record.sent.number
        self._wanted = plan.volley
        return record

    def _note_overdue(self, plan: Plan, now: float) -> HostRecord:
        """Stop waiting for the canaries that are overdue, and return the host's record with them as missed."""
        record = self._record
        last_took_ms = record.last.took_ms if record.last is not None else 0
        patience_s = max(plan.timeout_s, PATIENCE * last_took_ms / 1000)
        overdue = [number for number, at in self._pending.items() if now - at >= patience_s]
        for number in overdue:
            del self._pending[number]
            if number > self._volley_after:
                self._misses += 1
                self._missed_at = min(self._missed_at, now)
            record = replace(record, missed=max(record.missed, number))
        return record
