"""Converts between the history of a message and its rows.

The column `facts` has a `NoteFacts` as JSON. It is NULL in the rows of 0.14.0 and earlier releases, and in those that
have passed through the queue of such a release.
"""

from collections.abc import Iterable, Sequence

import msgspec

from router.value import replace
from smtp_edge.core.queue import old_rows
from smtp_edge.core.queue.entry import NO_FACTS, HistoryNote, NoteFacts, QueuedDelivery, to_us
from smtp_edge.core.queue.history_events import HistoryEvent
from smtp_edge.core.queue.sql.schema.rows import Row, clean_text, from_json, from_us, to_json

NOTE_CHARACTERS_MAX = 1000
"""The stored length of each text in a row of history."""
TEXT_COLUMNS = "queue_id, at, event, hop, reply, detail"
"""The columns that the table `note` has in every release."""
NOTE_COLUMNS = f"{TEXT_COLUMNS}, facts"
_FACTS = msgspec.json.Decoder(NoteFacts)


def build_note_row(queue_id: str, note: HistoryNote, copy: int | None = None) -> Row:
    """Return the values of `NOTE_COLUMNS`, with texts cleaned and shortened. Most notes need neither.

    `copy` is the number of the row's delivery, or None for a row about the whole message.
    """
    is_plain = note.facts is NO_FACTS and copy is not None
    facts = f'{{"d":{copy}}}' if is_plain else encode_facts(note.facts, copy)
    whole = f"{note.event}{note.hop}{note.reply}{note.detail}"
    if len(whole) <= NOTE_CHARACTERS_MAX and clean_text(whole) is whole:
        return queue_id, to_us(note.at), str(note.event), note.hop, note.reply, note.detail, facts
    texts = str(note.event), note.hop, note.reply, note.detail
    return queue_id, to_us(note.at), *map(_shorten, texts), facts


def encode_facts(facts: NoteFacts, copy: int | None = None) -> str:
    """Encode the column `facts` for the delivery `copy`."""
    return to_json(replace(facts, copy=copy, reading=_shorten(facts.reading), remark=_shorten(facts.remark)))


def decode_history(
    deliveries: Sequence[QueuedDelivery], rows: Iterable[Row]
) -> tuple[tuple[QueuedDelivery, ...], tuple[HistoryNote, ...]]:
    """Return a message's deliveries, each that has ended with its ending, and its history. Raises CorruptRow.

    The `rows` have `NOTE_COLUMNS` without the queue id.
    """
    notes = tuple(map(_decode_note, rows))
    return old_rows.add_endings(deliveries, notes), notes


def decode_reply(reply: str, detail: str) -> str:
    """Return the reply of a row about some recipients, given these two of its columns."""
    return reply or old_rows.read_own_reply(detail)


def _decode_note(row: Row) -> HistoryNote:
    at_us, event, hop, reply, detail, facts = row
    note = HistoryNote(from_us(at_us), HistoryEvent(event), hop, reply, detail)
    try:
        return replace(note, facts=from_json(facts, _FACTS)) if facts else old_rows.read_note(note)
    except ValueError, TypeError, RecursionError:  # damaged facts must not hide the message
        return old_rows.read_note(note)


def _shorten(text: str) -> str:
    return clean_text(text)[:NOTE_CHARACTERS_MAX]
