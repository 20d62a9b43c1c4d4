"""Ends a process whose event loop is caught in a computation, so that its service manager starts it again.

systemd and our supervisor have watchdogs, but a plain container has none. The limit is processor time: a machine that
was paused or is overloaded does not use it up.
"""

from __future__ import annotations

import asyncio
import faulthandler
import os
import signal

BUSY_MAX_S = 60.0
"""Processor time that the process may use between two turns of the event loop."""
RESET_S = 1.0
EXIT_HUNG = 70


async def end_if_busy() -> None:
    """Keep resetting the timer that ends the process. Run this in the main thread, until it is cancelled."""
    signal.signal(signal.SIGVTALRM, _end)
    try:
        while True:
            signal.setitimer(signal.ITIMER_VIRTUAL, BUSY_MAX_S)
            await asyncio.sleep(RESET_S)
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)


def _end(*_: object) -> None:
    try:
        os.write(2, b"smtpmesh: the event loop hangs; ending the process\n")
        faulthandler.dump_traceback()
    finally:
        os._exit(EXIT_HUNG)
