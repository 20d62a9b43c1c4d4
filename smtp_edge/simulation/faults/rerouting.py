"""Measures how long the relays of a simulation keep using a next hop after it has failed."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass

from router.decision import HopState
from smtp_edge.simulation.relay import SimulatedRelay

POLL_S = 0.005
"""The time between two checks whether a relay still uses a hop, and so the precision of the results."""
WAIT_MAX_S = 30.0
"""The longest time that is measured."""
IN_USE = (HopState.UP, HopState.SUSPECT)


@dataclass(frozen=True, slots=True)
class RerouteTime:
    """How long one relay went on using a next hop that had failed."""

    relay: str
    hop: str
    """Name of the relay or host that failed, or can no longer be reached."""
    failed_at: float
    after_s: float
    """The time until the relay no longer used the next hop for new mail; at most `WAIT_MAX_S`."""


class RerouteTimer:
    """Measures how long each relay goes on using a next hop that has failed, and adds the times to `results`."""

    def __init__(
        self,
        relays: Mapping[str, SimulatedRelay],
        results: list[RerouteTime],
        pending: dict[tuple[str, str], float],
        *,
        now: Callable[[], float],
        spawn: Callable[[Coroutine[object, object, None]], object],
    ) -> None:
        """Create a timer. `pending` gets the time of the failure for each relay that still uses a failed next hop."""
        self._relays = relays
        self._results = results
        self._pending = pending
        self._now = now
        self._spawn = spawn
        self.enabled = True
        """Whether reroute times are measured.

        It is False under random faults, which overlap, so the times would mean little.
        """

    def start(self, hop: str, hop_id: str, relays: Iterable[str] | None = None) -> None:
        """Begin to measure, because a next hop has failed for some `relays` or for all."""
        if not self.enabled:
            return
        for name in self._relays if relays is None else relays:
            relay = self._relays[name]
            if (name, hop) not in self._pending and relay.alive and relay.edge_state(hop_id) in IN_USE:
                self._pending[name, hop] = self._now()
                self._spawn(self._measure(relay, hop, hop_id, self._now()))

    def stop(self, hop: str, relays: Iterable[str] | None = None) -> None:
        """Stop measuring, because a next hop is back and the relays have no reason to leave it."""
        for name in self._relays if relays is None else relays:
            self._pending.pop((name, hop), None)

    async def _measure(self, relay: SimulatedRelay, hop: str, hop_id: str, failed_at: float) -> None:
        """Record when a relay leaves a failed hop, unless the relay dies or the hop returns first."""
        key = relay.name, hop
        while relay.alive and self._pending.get(key) == failed_at:
            after_s = self._now() - failed_at
            if after_s >= WAIT_MAX_S or relay.edge_state(hop_id) not in IN_USE:
                self._results.append(RerouteTime(relay.name, hop, failed_at, min(after_s, WAIT_MAX_S)))
                break
            await asyncio.sleep(POLL_S)
        if self._pending.get(key) == failed_at:
            del self._pending[key]
