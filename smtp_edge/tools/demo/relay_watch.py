"""Reads the relays' routing tables through admin calls, and their delivery attempts from their logs.

The demo uses this for the live table, the time to reroute, and the causes of duplicates at an exit. It does not use it
to decide whether mail arrived.
"""

from __future__ import annotations

import contextlib
import json
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

from router.decision import HopState
from smtp_edge.admin import messages as pb
from smtp_edge.admin.client.grpc_target import open_target
from smtp_edge.tools.demo.cluster import ClusterError
from smtp_edge.tools.demo.ledger import Doubt, Reroute

CALL_TIMEOUT_S = 1.0
"""How long a relay may take to answer. It is short, so that a killed relay does not stall the display."""
POLL_S = 0.05
"""The pause between two questions for the state of a next hop, which bounds the error of the time to reroute."""
SETTLE_MAX_S = 15.0
"""How long the relays may take after their start until a scene can begin."""


class AdminCalls:
    """Makes blocking admin calls to several relays, from any thread. A failed call returns None."""

    def __init__(self, addresses: Mapping[str, str], timeout_s: float = CALL_TIMEOUT_S) -> None:
        import grpc

        from smtpmesh.admin.v1 import admin_pb2_grpc

        self._grpc = grpc
        self._addresses = dict(addresses)
        self._timeout_s = timeout_s
        self._stubs: dict[str, Any] = {}
        self._channels = contextlib.ExitStack()
        options = [("grpc.initial_reconnect_backoff_ms", 100), ("grpc.max_reconnect_backoff_ms", 200)]
        for relay, address in self._addresses.items():
            target = self._channels.enter_context(open_target(address))
            channel = self._channels.enter_context(grpc.insecure_channel(target, options=options))
            self._stubs[relay] = admin_pb2_grpc.AdminStub(channel)

    def call(self, relay: str, method: str, **fields: object) -> Any | None:
        """Call an admin method on a relay and return the answer, or None if the call fails."""
        request = getattr(pb, f"{method}Request")(**fields)
        try:
            return getattr(self._stubs[relay], method)(request, timeout=self._timeout_s)
        except self._grpc.RpcError:
            return None

    def view(self, relay: str) -> pb.RouteEntry | None:
        """Return the first row (a `RouteEntry`) of a relay's routing table, or None if it does not answer."""
        routes: pb.GetRoutesResponse | None = self.call(relay, "GetRoutes")
        if routes is None:
            return None
        return routes.routes[0] if routes.routes else pb.RouteEntry()

    def views(self) -> dict[str, pb.RouteEntry | None]:
        """Return the `view` of every relay by name, with None for those that do not answer."""
        return {relay: self.view(relay) for relay in self._addresses}

    def state(self, relay: str, hop: str) -> str | None:
        """Return the state of a next hop in a relay's routing table, or None if it is unknown."""
        routes: pb.GetRoutesResponse | None = self.call(relay, "GetRoutes")
        if routes is None:
            return None
        views = [view for entry in routes.routes for view in entry.next_hops]
        return next((view.state for view in views if view.hop == hop), None)

    def members(self, relay: str) -> int:
        """Count a relay and the nodes that it has a gossip session with. Return 0 if it does not answer."""
        answer: pb.ListNodesResponse | None = self.call(relay, "ListNodes")
        if answer is None:
            return 0
        return sum(1 for node in answer.nodes if node.self or node.session)

    def await_members(self) -> None:
        """Wait until every relay has a gossip session with all others. Raises ClusterError."""
        relays = self._addresses
        await_relays(lambda: all(self.members(relay) == len(relays) for relay in relays), "find each other")

    def waiting(self, relay: str) -> int | None:
        """Return the number of waiting and held deliveries in a relay's queue, or None if it does not answer."""
        answer: pb.GetQueueResponse | None = self.call(relay, "GetQueue", limit=1)
        return sum(backlog.count for backlog in answer.classes) + answer.held if answer else None

    def close(self) -> None:
        """Close all channels."""
        self._channels.close()


def await_relays(condition: Callable[[], bool], what: str) -> None:
    """Wait until a condition holds. Raises ClusterError, which says that the relays did not do `what`."""
    deadline = time.monotonic() + SETTLE_MAX_S
    while not condition():
        if time.monotonic() > deadline:
            raise ClusterError(f"the nodes did not {what} within {SETTLE_MAX_S:.0f} s")
        time.sleep(0.1)


class DownWatch:
    """Records when each relay marks a next hop as unusable. It polls each relay in its own thread."""

    def __init__(self, calls: AdminCalls, relays: Iterable[str], hop: str) -> None:
        self._calls = calls
        self._hop = hop
        self.seen_at: dict[str, float | None] = dict.fromkeys(relays)
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._poll, args=(relay,), daemon=True) for relay in self.seen_at]

    def start(self) -> None:
        """Start polling the relays. Call this before the next hop is killed."""
        for thread in self._threads:
            thread.start()

    def finish(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for all relays to mark the hop unusable, then stop polling."""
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
    """One delivery attempt, from an `attempt` line in a relay's log."""

    relay: str
    hop: str
    outcome: str
    queue_id: str
    began_at: float
    ended_at: float


@dataclass(slots=True)
class LogReader:
    """Reads a growing JSON log incrementally. Lines that are not JSON, as after kill -9, are skipped."""

    relay: str
    path: Path
    _offset: int = 0
    _rest: bytes = field(default=b"")

    def read(self) -> list[dict[str, Any]]:
        """Return the complete lines that were added since the last call, parsed as JSON objects."""
        if not self.path.exists():
            return []
        with self.path.open("rb") as file:
            file.seek(self._offset)
            chunk = self._rest + file.read()
            self._offset = file.tell()
        *lines, self._rest = chunk.split(b"\n")
        parsed = [parse_log_line(line) for line in lines]
        return [line for line in parsed if line is not None]


def parse_log_line(line: bytes) -> dict[str, Any] | None:
    """Parse a log line as a JSON object. Return None if it is not one."""
    try:
        value = json.loads(line)
    except ValueError:
        return None
    return value if isinstance(value, dict) else None


def read_attempts(logs: Mapping[str, Path]) -> list[Attempt]:
    """Return all delivery attempts in the relays' logs, sorted by start time."""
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
    """Compute how long after `killed_at` a next hop was last used, and when each relay marked it unusable."""
    uses = [
        attempt.began_at - killed_at
        for attempt in attempts
        if attempt.hop == hop and killed_at <= attempt.began_at < (seen_at.get(attempt.relay) or float("inf"))
    ]
    seen_s = {relay: None if at is None else max(0.0, at - killed_at) for relay, at in seen_at.items()}
    return Reroute(label, killed_at, max(uses, default=None), seen_s)
