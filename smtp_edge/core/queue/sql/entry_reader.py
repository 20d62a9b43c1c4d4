"""Reads the entries of deliveries, at a cost that does not depend on how many other deliveries a message has.

An entry's document lists all its recipients. A large document is therefore decoded once, and its `Outline` is kept for
the message's further deliveries. Entries never change, so an outline is never out of date.
"""

import threading
from collections import OrderedDict
from collections.abc import Collection

from smtp_edge.core.queue.entry import Outline, QueuedDelivery, QueueEntry
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.rows import (
    BODY_COLUMNS,
    ENTRY_COLUMNS,
    ENTRY_WIDTH,
    CorruptRow,
    FindFile,
    Row,
    decode_body,
    decode_entry,
    select_among,
)
from smtp_edge.envelope import MailData

RECIPIENTS_MIN = 20
"""The outline of a message with fewer recipients is not kept, because its document is quick to decode."""
SIZE_MAX = 100_000
"""The most that the kept outlines hold together, counted in addresses of some 200 bytes."""
OUTLINE_SIZE = 10
"""What an outline counts apart from its addresses."""
_WITHOUT_DOCUMENT = ENTRY_COLUMNS.replace("e.document", "NULL")


class Outlines:
    """The outlines of the messages with many recipients that were read last. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._kept: OrderedDict[str, Outline] = OrderedDict()
        self._size = 0

    def find(self, queue_ids: Collection[str]) -> dict[str, Outline]:
        """Return the outlines that are kept of these messages."""
        with self._lock:
            found = {queue_id: self._kept[queue_id] for queue_id in queue_ids if queue_id in self._kept}
            for queue_id in found:
                self._kept.move_to_end(queue_id)
        return found

    def keep(self, queue_id: str, outline: Outline) -> None:
        """Keep an outline, and drop the least recently used others beyond `SIZE_MAX`."""
        with self._lock:
            if self._kept.setdefault(queue_id, outline) is outline:
                self._size += OUTLINE_SIZE + len(outline.sources)
            while self._size > SIZE_MAX and len(self._kept) > 1:
                _, oldest = self._kept.popitem(last=False)
                self._size -= OUTLINE_SIZE + len(oldest.sources)


class EntryReader:
    """Reads the entries with some queue ids. Unless `with_data` is set, their mail data has only its size."""

    def __init__(
        self,
        connection: Connection,
        queue_ids: Collection[str],
        outlines: Outlines,
        find_file: FindFile,
        *,
        with_data: bool,
    ) -> None:
        self._kept = outlines
        self._find_file = find_file
        self._with_data = with_data
        self._outlines = outlines.find(queue_ids)
        self._rows: dict[str, Row] = {}
        self._data: dict[str, MailData] = {}
        source = f", {BODY_COLUMNS} FROM entry e LEFT JOIN body b USING (queue_id)" if with_data else " FROM entry e"
        unknown = set(queue_ids).difference(self._outlines)
        for columns, some in ((ENTRY_COLUMNS, sorted(unknown)), (_WITHOUT_DOCUMENT, sorted(self._outlines))):
            rows = select_among(connection, f"SELECT {columns}{source} WHERE queue_id", some)
            self._rows |= {row[0]: row for row in rows}

    def decode(self, delivery: QueuedDelivery) -> QueueEntry:
        """Return the entry as it is sent for a delivery. Raises CorruptRow, or what `find_file` raises."""
        queue_id = delivery.queue_id
        row = self._rows.get(queue_id)
        if row is None:
            raise CorruptRow(f"delivery of an unknown entry {queue_id}")
        if queue_id not in self._outlines:
            outline = Outline.of(decode_entry(row[:ENTRY_WIDTH], None, self._find_file))
            self._outlines[queue_id] = outline
            if outline.recipients_count >= RECIPIENTS_MIN:
                self._kept.keep(queue_id, outline)
        entry = self._outlines[queue_id].fill(delivery.recipients)
        return entry.but(data=self._decode_data(row)) if self._with_data else entry

    def _decode_data(self, row: Row) -> MailData:
        queue_id, *_, size_bytes, spooled, _ = row[:ENTRY_WIDTH]
        if row[ENTRY_WIDTH] is None:
            raise CorruptRow(f"entry {queue_id} has lost its mail data")
        if queue_id not in self._data:
            self._data[queue_id] = decode_body(size_bytes, spooled, row[ENTRY_WIDTH:], self._find_file)
        return self._data[queue_id]
