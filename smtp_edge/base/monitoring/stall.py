"""Tells a disk that hangs from one that is only slow. This module does no I/O.

A slow disk keeps finishing work, however much of it waits. So only the time in which nothing has ended counts.
"""

import math

STALLED_S = 2.0
"""After this time without a commit, peers send their mail elsewhere. With a higher value, more of it meets a hang."""
HUNG_S = 10.0
"""After this time without an answer, a disk counts as failed. With a lower value, one long sync refuses clients."""
FILES_HUNG_S = 25.0
"""The time that replaces `HUNG_S` for the syncs of spool files, which can be large and run side by side."""
STEP_S_MAX = 1.0
"""The most time that one measurement adds, so that a process that was frozen does not blame its disk."""


class Stall:
    """Measures for how long work has waited without any of it ending. Call `measure` at least once a second."""

    def __init__(self) -> None:
        self.lasted_s = 0.0
        self._measured_at = math.inf

    def end(self) -> None:
        """Record that some work has ended, with or without success."""
        self.lasted_s = 0.0
        self._measured_at = math.inf

    def measure(self, now: float, *, is_waiting: bool) -> None:
        """Update `lasted_s`. The count begins with the first call that finds work waiting."""
        if not is_waiting:
            self.end()
            return
        self.lasted_s += min(STEP_S_MAX, max(0.0, now - self._measured_at))
        self._measured_at = now
