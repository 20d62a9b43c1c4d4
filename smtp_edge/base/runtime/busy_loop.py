"""Ends the process if its event loop is stuck in a computation, so that the service manager restarts it.

systemd and our supervisor have watchdogs, but a plain container has none. The limit is processor time: a machine that
was paused or is overloaded does not use it up.
"""

import asyncio
import faulthandler
import os
import signal

BUSY_MAX_S = 60.0
"""The process is ended as hung if it uses this much processor time without returning to the event loop."""
RESET_S = 1.0
EXIT_HUNG = 70


async def end_if_busy() -> None:
    """End the process if the event loop gets stuck in a computation for `BUSY_MAX_S` of processor time.

    Run this in the main thread. It keeps resetting a timer until it is cancelled.
    """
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
