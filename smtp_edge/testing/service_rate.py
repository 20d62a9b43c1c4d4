"""Throttles a provider's stand-in with a few workers, so that latency grows as soon as work queues up.

A message takes a worker at DATA and holds it for a turn of `workers / rate` seconds, until the final reply. At most
`workers` messages are therefore in progress, as in a real server whose content filter has that many processes. This
module does no I/O and reads no clock.
"""

import heapq
import random

LATE_S = 0.25
"""The longest delay in releasing a simulated worker that is made up for by shortening its next message's time.

This keeps the rate when timers overshoot. A longer delay, as from a slow client, is not made up for.
"""


class ServiceRate:
    """Limits a smart host to `rate_mps` messages per second by simulating a pool of `workers` workers.

    Each message occupies one worker for `workers / rate_mps` seconds on average. `spread` is the standard deviation of
    the logarithm of that time; with 0, all messages take equally long.
    """

    def __init__(self, rate_mps: float, workers: int, spread: float = 0.0, rng: random.Random | None = None) -> None:
        if rate_mps <= 0 or workers < 1:
            raise ValueError("a pace needs a positive rate and at least one worker")
        self._turn_s = workers / rate_mps
        self._spread = spread
        self._rng = rng or random.Random()
        self._free_at = [0.0] * workers

    def take(self, asked_at: float) -> float:
        """Occupy a free simulated worker with a message that has waited since `asked_at`, and return when it ends."""
        factor = self._rng.lognormvariate(-(self._spread**2) / 2, self._spread)  # its mean is 1
        return max(heapq.heappop(self._free_at), asked_at) + self._turn_s * factor

    def give_back(self, ends_at: float, now: float) -> None:
        """Release the simulated worker whose message was scheduled to be finished at `ends_at`."""
        heapq.heappush(self._free_at, now if now < ends_at or now - ends_at > LATE_S else ends_at)
