"""The event loop of unit tests and dialogues. Its clock does not count the time that a busy machine costs.

Many tests give the code a short timeout, because one of their cases has to run into it. On the real clock, the other
cases run into it too whenever the process is not scheduled for a moment. On this clock, an iteration of the loop takes
no longer than the loop asked to wait, plus `ITERATION_MAX_S`. So timers fire in order, and whatever the two ends of a
loopback connection can do without waiting is done before a timeout ends.

The clock is never faster than the real one. As with uvloop, it stands still during an iteration. Waiting for a thread
or a process takes real time. So does code that reads `time.monotonic`, unless the test has the fixture
`steady_monotonic`.
"""

import asyncio
import math
import selectors
from functools import partial
from time import monotonic as real_monotonic
from typing import Any

ITERATION_MAX_S = 0.001
"""Most time that the work of one iteration counts for. With none, a loop that is never idle would fire no timers."""


class _Selector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.now = self._read_at = real_monotonic()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        began = real_monotonic()
        ready = super().select(timeout)
        ended = real_monotonic()
        self.now += min(began - self._read_at, ITERATION_MAX_S)
        self.now += min(ended - began, math.inf if timeout is None else timeout)
        self._read_at = ended
        return ready


class TidyLoop(asyncio.SelectorEventLoop):
    """An ordinary event loop that ends the connections of the tests' own servers when it shuts down.

    Whether the handler of an `asyncio.start_server` gets to close its connection before its test ends is a matter of
    timing, and so would be the ResourceWarning. The servers of a node are left alone, so their leaks are reported.
    """

    def __init__(self, selector: selectors.BaseSelector | None = None) -> None:
        super().__init__(selector)
        self._accepted: list[Any] = []

    async def create_server(self, protocol_factory: Any, *args: Any, **options: Any) -> asyncio.Server:
        return await super().create_server(partial(self._accept, protocol_factory), *args, **options)

    async def create_unix_server(self, protocol_factory: Any, *args: Any, **options: Any) -> asyncio.Server:
        return await super().create_unix_server(partial(self._accept, protocol_factory), *args, **options)

    def _accept(self, protocol_factory: Any) -> asyncio.BaseProtocol:
        protocol = protocol_factory()
        handler = getattr(protocol, "_client_connected_cb", None)
        if handler is not None and not handler.__module__.startswith("smtp_edge"):
            self._accepted.append(protocol)
        return protocol

    async def shutdown_asyncgens(self) -> None:
        await super().shutdown_asyncgens()
        for protocol in self._accepted:
            if protocol._transport is not None:
                protocol._transport.abort()
        await asyncio.sleep(0)


class SteadyLoop(TidyLoop):
    """An event loop with the steady clock."""

    def __init__(self) -> None:
        self._clock = _Selector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now


def monotonic() -> float:
    """Return the time of the `SteadyLoop` that runs in this thread or, if there is none, the real monotonic time."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return real_monotonic()
    return loop.time() if isinstance(loop, SteadyLoop) else real_monotonic()
