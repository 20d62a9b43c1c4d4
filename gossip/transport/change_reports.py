"""Reports a new database to the router: at once, unless the reports take too large a share of the time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

SHARE_MAX = 0.1
"""Of the time, for reports."""


class ChangeReports:
    """`report` takes its time on the event loop; changes that come meanwhile are reported together."""

    def __init__(self, report: Callable[[], None]) -> None:
        self._report = report
        self._timer: asyncio.TimerHandle | None = None
        self._reported_at = self._cost_s = 0.0
        self._stopped = False

    def stop(self) -> None:
        """Report nothing more."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def changed(self) -> None:
        """The database is different."""
        if self._timer is not None or self._stopped:
            return
        rest_s = self._reported_at + self._cost_s / SHARE_MAX - time.monotonic()
        if rest_s <= 0:
            self._report_now()
        else:
            self._timer = asyncio.get_running_loop().call_later(rest_s, self._report_now)

    def _report_now(self) -> None:
        self._timer = None
        began = time.monotonic()
        self._report()
        self._reported_at = time.monotonic()
        self._cost_s = self._reported_at - began
