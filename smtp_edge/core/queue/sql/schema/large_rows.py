"""Bounds the mail data that active deliveries keep in memory, by bounding what the queue stores in large rows.

Mail data in a row is loaded with its delivery, and a spool file is read only while it is sent. A row is cheaper, but
a stalled host could fill every place in memory with a large one. So the large rows of the whole queue share a budget,
and further large mail gets spool files. No message waits for that budget, and none loses its turn because of it.
"""

from smtp_edge.config.settings import QueueSettings
from smtp_edge.envelope import MailData

SMALL_BYTES_MAX = 100 * 1024
"""Rows up to this size need no budget. With a lower value, a backlog of ordinary HTML mail would need a file each."""
BYTES_PER_PLACE = 16 * 1024
"""The budget for each place of `queue.active_max`, which makes 31 MiB by default. Memory grows with a higher value."""
IS_LARGE_ROW = f"spool IS NULL AND size_bytes > {SMALL_BYTES_MAX}"
"""The SQL condition on an unfinished entry that `count_large_bytes` tests."""


def count_large_bytes(size_bytes: int, *, is_spooled: bool) -> int:
    """Return how much of the budget a message takes."""
    return 0 if is_spooled or size_bytes <= SMALL_BYTES_MAX else size_bytes


def needs_file(data: MailData, settings: QueueSettings, taken_bytes: float) -> bool:
    """Return True if mail data in memory must not be stored in a row while `taken_bytes` of the budget are taken."""
    if data.size_bytes > settings.inline_bytes_max:
        return True
    return data.size_bytes > SMALL_BYTES_MAX and taken_bytes + data.size_bytes > settings.active_max * BYTES_PER_PLACE
