"""Keeps a summary of this node's waiting mail (a memo) up to date at its gossip neighbours.

After a restore from a backup, the summary shows which messages were delivered since (see `sql.queue_memo`).
"""

import asyncio
from collections.abc import Callable

import structlog

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.queue.sql.queue_memo import encode_memo
from smtp_edge.core.queue.sql.runs import QueueRuns

log = structlog.get_logger()

LOOK_S = 1.0
"""The shortest time between two checks whether a new memo is needed."""
PAUSE_FACTOR = 10
"""If reading the queue is slow, the next check waits this many times as long as the last one took."""
SLOW_PAUSE_MAX_S = 30.0
"""The longest pause that a slow read of the queue can cause."""
BYTES_PER_S = 200.0
"""The average bandwidth for sending summaries of the queue (memos) to each neighbour.

At this rate, a summary of 2,000 messages is renewed every 70 s.
"""


class MemoWriter:
    """Sends summaries of the waiting mail (memos) to the neighbours, for use after a restore from a backup.

    `runs` is None if the queue is in a shared database, which is not restored together with this node. `commits`
    returns the number of commits so far, and `leave` sends a memo to the neighbours. Commits to the copies of other
    nodes' mail count too, because only a newer memo shows that a backup of those copies is old. No memo is
    written while `must_wait` returns True.
    """

    def __init__(
        self,
        runs: QueueRuns | None,
        commits: Callable[[], int],
        leave: Callable[[bytes], None],
        must_wait: Callable[[], bool] = lambda: False,
    ) -> None:
        self._must_wait = must_wait
        self._runs = runs
        self._commits = commits
        self._leave = leave
        self._seen_commits = -1
        self._pause_s = LOOK_S

    async def run(self) -> None:
        """Keep the neighbours' summary of this queue up to date until cancelled.

        Returns at once for a shared database.
        """
        loop = asyncio.get_running_loop()
        while self._runs is not None:
            began = loop.time()
            await self.write()
            await asyncio.sleep(max(self._pause_s, min(SLOW_PAUSE_MAX_S, PAUSE_FACTOR * (loop.time() - began))))

    async def write(self) -> None:
        """Send the neighbours a new summary of the waiting mail, unless nothing was committed since the last one.

        An equal summary is sent too, because a backup may hold mail that has come and gone between the two.
        """
        commits = self._commits()
        if self._runs is None or commits == self._seen_commits or self._must_wait():
            return
        try:
            body = encode_memo(await self._runs.write_memo())
            self._leave(body)
            self._pause_s = max(LOOK_S, len(body) / BYTES_PER_S)
            commits += 1  # the memo's own
        except StoreError as error:
            # Event queue.no_memo: The summary of waiting mail, which neighbours keep for a restore, could not be made.
            log.debug("queue.no_memo", reason=str(error))
        self._seen_commits = commits
