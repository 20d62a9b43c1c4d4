"""SQL that stores, finds and prunes the refusals that this node has sent to clients.

A refusal has an id of the same form as a queue id, so that refusals and messages sort into one list by time.
"""

import contextlib
from collections.abc import Mapping, Sequence

import msgspec

from smtp_edge.core.queue.search.query import Field, Query, Searchable, list_values
from smtp_edge.core.queue.sql.finding.index import BLOCK_ENTRIES, Span
from smtp_edge.core.queue.sql.finding.tables import IN_SPAN, fetch, join_words
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.rows import Row, clean_text, to_json
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.writing.insert import insert_all, insert_into
from smtp_edge.envelope import RefusedMail

STEP_ROWS = 8000
"""The number of refusals that one query examines, in about ten milliseconds."""
DELETED_MAX = 2000
"""The most refusals that one transaction deletes. It is more than a transaction adds (`UNWRITTEN_MAX`)."""
CHARACTERS_MAX = 256
"""The stored length of each text of a refusal."""
RECIPIENTS_MAX = 10
"""The most recipients that are stored for a message that was refused after its data."""
NO_SENDER = "-"
"""Stands for the sender of a refusal before MAIL, because an empty one would be the null sender."""
_REFUSALS = f"refusal WHERE {IN_SPAN}"


class FoundRefusal(msgspec.Struct):
    """A stored refusal."""

    queue_id: str
    facts: Searchable
    stage: str
    """The SMTP command that was refused (see `RefusedMail`)."""
    recipient_count: int


def scan(connection: Connection, query: Query, span: Span, limit: int) -> tuple[list[FoundRefusal], str]:
    """Examine the newest refusals of a span. Return up to `limit` matches, newest first, and the id reached."""
    newest = "ORDER BY queue_id DESC LIMIT"
    last = connection.execute(f"SELECT queue_id FROM {_REFUSALS} {newest} 1 OFFSET ?", (*span, STEP_ROWS)).fetchone()
    step = Span(last[0], span.end_id) if last else span
    needles = [list(dict.fromkeys(pattern.needle.strip("\n") for pattern in each)) for each in query.conditions]
    tests = "".join(f" AND ({' OR '.join(['instr(words, ?) > 0'] * len(each))})" for each in needles)
    values = (*step, *(needle for each in needles for needle in each), BLOCK_ENTRIES)
    rows = fetch(connection, "queue_id, document", f"{_REFUSALS}{tests} {newest} ?", values)
    matches = [refusal for refusal in _decode(rows) if query.matches(refusal.facts)]
    if len(matches) >= limit:
        return matches[:limit], matches[limit - 1].queue_id
    return matches, rows[0][0] if len(rows) == BLOCK_ENTRIES else step.first_id


def look_up(connection: Connection, queue_ids: Sequence[str]) -> list[FoundRefusal]:
    """Return the refusals with these ids, newest first."""
    source = f"refusal WHERE queue_id IN ({', '.join('?' * len(queue_ids))})"
    return _decode(fetch(connection, "queue_id, document", source, queue_ids))


def find_oldest(connection: Connection) -> str:
    """Return the id of the oldest refusal, or an empty string."""
    return connection.execute("SELECT min(queue_id) FROM refusal").fetchone()[0] or ""


def _decode(rows: Sequence[Row]) -> list[FoundRefusal]:
    """Decode rows of refusals in reverse order, so that the newest comes first. Damaged ones are left out."""
    refusals = []
    for _, document in reversed(rows):
        with contextlib.suppress(msgspec.DecodeError):
            refusals.append(msgspec.json.decode(document, type=FoundRefusal))
    return refusals


def record(
    connection: Connection, _totals: TotalsChanges, refusals: Mapping[str, RefusedMail], before_id: str, count_max: int
) -> int:
    """Store refusals, and delete those below `before_id` or beyond `count_max`.

    Return the number deleted, which is at most `DELETED_MAX`.
    """
    rows = [_build_row(queue_id, refused) for queue_id, refused in refusals.items()]
    insert_all(connection, insert_into("refusal", "queue_id, words, document"), rows)
    excess = connection.execute(
        "SELECT queue_id FROM refusal ORDER BY queue_id DESC LIMIT 1 OFFSET ?", (count_max,)
    ).fetchone()
    oldest = "SELECT queue_id FROM refusal WHERE queue_id <= ? ORDER BY queue_id LIMIT ?"
    last_id = max(before_id, excess[0] if excess else "")
    return connection.execute(f"DELETE FROM refusal WHERE queue_id IN ({oldest})", (last_id, DELETED_MAX)).rowcount


def _build_row(queue_id: str, refused: RefusedMail) -> Row:
    """Return the columns of a refusal: its id, the words by which a search finds it, and its JSON document."""
    client = refused.client
    facts = Searchable(
        sender=NO_SENDER if refused.sender is None else _shorten(refused.sender),
        recipients=[[_shorten(address)] for address in refused.recipients[:RECIPIENTS_MAX]],
        client=" ".join(_shorten(word) for word in (client.address, client.helo, client.user) if word),
        queue_ids=(queue_id,),
        replies=(_shorten(refused.reply.line),),
    )
    words = [value for field in Field if field is not Field.REPLY for value in list_values(field, (facts,))]
    document = to_json(FoundRefusal(queue_id, facts, refused.stage, len(refused.recipients)))
    return queue_id, join_words([*words, facts.replies[0].lower()]), document


def _shorten(text: str) -> str:
    return clean_text(text[:CHARACTERS_MAX])
