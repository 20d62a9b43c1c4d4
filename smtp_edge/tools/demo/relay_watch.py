"""Reads the nodes' routing tables through admin calls, and their delivery attempts from their logs.

The demo uses this for the live table, the time to reroute, and the causes of duplicates at an exit. It does not use it
to decide whether mail arrived.
"""

import threading
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from router.decision import HopState
from smtp_edge.testing.admin_calls import AdminCalls
from smtp_edge.testing.log_reader import LogReader
from smtp_edge.tools.demo.ledger import Doubt, Reroute

POLL_S = 0.05
"""The pause between two questions for the state of a next hop, which bounds the error of the time to reroute."""


class DownWatch:
    """Records when each node marks a next hop as unusable. It polls each node in its own thread."""

    def __init__(self, calls: AdminCalls, relays: Iterable[str], hop: str) -> None:
        self._calls = calls
        self._hop = hop
        self.seen_at: dict[str, float | None] = dict.fromkeys(relays)
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._poll, args=(relay,), daemon=True) for relay in self.seen_at]

    def start(self) -> None:
        """Start polling the nodes. Call this before the next hop is killed."""
        for thread in self._threads:
            thread.start()

    def finish(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for all nodes to mark the hop unusable, then stop polling."""
        deadline = time.monotonic() + timeout_s
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        self._stop.set()

    def _poll(self, relay: str) -> None:
        while not self._stop.wait(POLL_S):
            if self._calls.state(relay, self._hop) == HopState.DOWN:
                self.seen_at[relay] = time.time()
                return


# -- logs --------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Attempt:
    """One delivery attempt, from an `attempt` line in a node's log."""

    relay: str
    hop: str
    outcome: str
    queue_id: str
    began_at: float
    ended_at: float


def read_attempts(logs: Mapping[str, Path]) -> list[Attempt]:
    """Return all delivery attempts in the nodes' logs, sorted by start time."""
    attempts = [_parse_attempt(relay, line) for relay, path in logs.items() for line in LogReader(relay, path).read()]
    return sorted((attempt for attempt in attempts if attempt), key=lambda attempt: attempt.began_at)


def _parse_attempt(relay: str, line: Mapping[str, Any]) -> Attempt | None:
    if line.get("event") != "attempt":
        return None
    ended_at = datetime.fromisoformat(line["timestamp"]).timestamp()
    began_at = ended_at - float(line["duration_s"])
    return Attempt(relay, line["next_hop"], line["outcome"], line["queue_id"], began_at, ended_at)


def find_doubts(attempts: Iterable[Attempt], host_names: Mapping[str, str]) -> list[Doubt]:
    """Return the attempts whose final reply was lost. `host_names` maps hop ids to display names."""
    return [
        Doubt(attempt.relay, host_names.get(attempt.hop, attempt.hop), attempt.ended_at)
        for attempt in attempts
        if attempt.outcome == "in-doubt"
    ]


def measure_reroute(
    label: str, hop: str, killed_at: float, seen_at: Mapping[str, float | None], attempts: Iterable[Attempt]
) -> Reroute:
    """Compute how long after `killed_at` a next hop was last used, and when each node marked it unusable."""
    uses = [
        attempt.began_at - killed_at
        for attempt in attempts
        if attempt.hop == hop and killed_at <= attempt.began_at < (seen_at.get(attempt.relay) or float("inf"))
    ]
    seen_s = {relay: None if at is None else max(0.0, at - killed_at) for relay, at in seen_at.items()}
    return Reroute(label, killed_at, max(uses, default=None), seen_s)
