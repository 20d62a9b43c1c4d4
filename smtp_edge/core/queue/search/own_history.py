"""Says which rows of a message's history are about a recipient. This module does no I/O.

    a row that names                  is about
    recipients                        these
    only a delivery                   all who were in it then, also those who have since been split off
    nothing                           the whole message; in an old row, possibly only one of its deliveries

If the recipients of an attempt have got different replies, further rows name them, each group with its reply.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime

from router.value import replace
from smtp_edge.core.queue.entry import HistoryNote, MessageHistory
from smtp_edge.core.queue.history_events import ENDS_APART, HistoryEvent
from smtp_edge.core.queue.notes import FATES_MAX

_ATTEMPTS = (HistoryEvent.ATTEMPT, HistoryEvent.RELAYED)


class OwnHistories:
    """The history of each recipient of a message. Rows are identified by their positions in the whole history."""

    def __init__(self, history: MessageHistory) -> None:
        self._notes = history.notes
        self._is_single = len(history.deliveries) == 1
        self._unnamed = defaultdict[int | None, list[int]](list)
        """The rows without recipients, by their delivery."""
        self._named = defaultdict[str, list[int]](list)
        self._inherited: dict[int | None, tuple[int, ...]] = {}
        """For a delivery that was split off, the rows without recipients that its parent had by then."""
        self._last: dict[str, tuple[int | None, int]] = {
            recipient.address: (delivery.copy, len(history.notes))
            for delivery in history.deliveries
            for recipient in delivery.recipients
        }
        """Each recipient's last delivery, and the row with which the recipient has left it."""
        replies = defaultdict[tuple[datetime, str], list[int]](list)
        for position, note in enumerate(history.notes):
            self._add(position, note)
            if note.has_own_reply:
                replies[note.at, note.hop].append(position)
        self._divided = {
            position: rows
            for position, note in enumerate(history.notes)
            if note.event in _ATTEMPTS and (rows := self._keep_of_delivery(note, replies.get((note.at, note.hop), ())))
        }
        """For each attempt with different replies, the rows that have them."""

    def _add(self, position: int, note: HistoryNote) -> None:
        facts = note.facts
        for address in facts.recipients:
            self._named[address].append(position)
            if note.event in ENDS_APART:
                self._last[address] = facts.copy, position
        if not facts.recipients and note.event != HistoryEvent.DIVIDED:
            self._unnamed[facts.copy].append(position)
        if facts.parts and facts.copy is not None:
            earlier = (*self._inherited.get(facts.copy, ()), *self._unnamed[facts.copy])
            self._inherited.update(dict.fromkeys(facts.parts, earlier))

    def _keep_of_delivery(self, attempt: HistoryNote, positions: Sequence[int]) -> list[int]:
        copy = attempt.facts.copy
        return [position for position in positions if copy in (None, self._notes[position].facts.copy)]

    @property
    def of_message(self) -> Sequence[int]:
        """The rows that name neither a delivery nor recipients."""
        return self._unnamed[None]

    def is_divided(self, position: int) -> bool:
        """Return True for an attempt whose recipients have got different replies."""
        return position in self._divided

    def list_common(self, addresses: Sequence[str]) -> tuple[HistoryNote, ...]:
        """Return the rows that are certainly about all of some recipients who have one delivery and one fate."""
        first, *others = addresses if self._divided else addresses[:1]
        rows = self.find_own(first)
        for address in others:
            own = self.find_own(address)
            rows = {position: note for position, note in rows.items() if own.get(position) == note}
        return tuple(rows[position] for position in sorted(rows))

    def list_owners(self, addresses: Iterable[str]) -> dict[int, dict[str, list[str]]]:
        """Return for each row those of some recipients that it is certainly about, grouped by their own replies."""
        owners = defaultdict[int, dict[str, list[str]]](dict)
        for address in addresses:
            for position, note in self.find_own(address).items():
                owners[position].setdefault(note.reply, []).append(address)
        return dict(owners)

    def find_own(self, address: str) -> dict[int, HistoryNote]:
        """Return the rows that are certainly about a recipient. An attempt has the recipient's own reply, if any."""
        named = self._named.get(address, ())
        rows = {position: self._notes[position] for position in named}
        for position in self._list_inherited(address):
            if position in self._divided:
                rows |= self._narrow_attempt(position, self._find_reply(position, rows))
            else:
                rows[position] = self._notes[position]
        return rows

    def _list_inherited(self, address: str) -> Iterator[int]:
        """Yield the rows of the deliveries in which a recipient has been, for the time in each."""
        copy, end = self._last.get(address, (None, len(self._notes)))
        if self._is_single:
            yield from (position for position in self.of_message if position <= end)
        if copy is not None:
            yield from self._inherited.get(copy, ())
            yield from (position for position in self._unnamed.get(copy, ()) if position <= end)

    def _find_reply(self, attempt: int, own: dict[int, HistoryNote]) -> int | None:
        """Return the row with a recipient's reply to an attempt, or None if no row is certain to have it."""
        rows = self._divided[attempt]
        if (named := next((position for position in rows if position in own), None)) is not None:
            return named
        waiting = [position for position in rows if self._notes[position].event not in ENDS_APART]
        open_ended = [position for position in waiting if self._notes[position].facts.unnamed_count]
        return open_ended[0] if len(open_ended) == 1 and len(waiting) < FATES_MAX else None

    def _narrow_attempt(self, position: int, reply_at: int | None) -> dict[int, HistoryNote]:
        """Return the rows of an attempt with different replies for the recipient who has got that of `reply_at`."""
        attempt = self._notes[position]
        is_acceptance = attempt.event == HistoryEvent.RELAYED
        if reply_at is None:
            # The accepted recipients are not named if they end the delivery.
            has_ended_all = all(self._notes[row].event == HistoryEvent.FAILED for row in self._divided[position])
            return {position: attempt} if is_acceptance and has_ended_all else {}
        own = self._notes[reply_at]
        if is_acceptance and own.event != HistoryEvent.TAKEN:
            return {reply_at: own}
        narrowed = replace(attempt, reply=own.reply, facts=replace(attempt.facts, reading=own.facts.reading))
        return {position: narrowed, reply_at: own}
