"""What the end-to-end tests share: bounded waiting, draining, and the size of a run.

Every test starts its own processes on loopback and breaks one thing. `SMTPMESH_E2E_FULL=1` is the long form: ten kills
instead of three, 1,000 messages through Postfix instead of 60.
"""

import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from smtp_edge.testing.admin_calls import AdminCalls
from smtp_edge.testing.log_reader import LogReader
from smtp_edge.tools.demo.cluster import Cluster
from smtp_edge.tools.demo.ledger import Ledger, build_ledger
from smtp_edge.tools.demo.relay_watch import find_doubts, read_attempts
from smtp_edge.tools.demo.submit import Submitter
from tests.closed_port import closed_port

POLL_S = 0.05
DRAIN_MAX_S = 60.0
CALL_MAX_S = 20.0
"""The limit of an admin call. A call that exceeds it returns None, which a test would take for the relay's answer."""


def wait_until(condition: Callable[[], object], timeout_s: float, what: str) -> None:
    """Poll until the condition holds; AssertionError with `what` after the timeout."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"not within {timeout_s:.0f} s: {what}"
        time.sleep(POLL_S)


def admin_calls(cluster: Cluster) -> AdminCalls:
    """Admin clients of all relays."""
    return AdminCalls({name: relay.admin for name, relay in cluster.relays.items()}, CALL_MAX_S)


def wait_members(cluster: Cluster, calls: AdminCalls, timeout_s: float = 60.0) -> None:
    """Wait until every relay has met every other, knows what was taken over, and has a keeper if it wants one.

    Call this after each start of several relays. A relay accepts mail before that, but cannot yet confirm an order.
    """

    def is_ready(relay: str) -> bool:
        status = calls.call(relay, "GetStatus")
        return status is not None and not status.copies.asks and bool(status.copies.keeper or not status.copies.wanted)

    count = len(cluster.relays)
    wait_until(lambda: all(calls.members(relay) == count for relay in cluster.relays), timeout_s, "a full mesh")
    wait_until(lambda: all(map(is_ready, cluster.relays)), timeout_s, "each relay can confirm an order")


def wait_no_way(calls: AdminCalls, relays: Collection[str], peer_count: int) -> None:
    """Wait until these relays have reached their peers, and have heard that those reach no exit.

    Until then a relay may pass mail to a peer, so a test cannot know where the mail waits.
    """

    def knows(relay: str) -> bool:
        answer = calls.call(relay, "GetRoutes")
        return answer is not None and all(
            [(hop.state, hop.verdict) for hop in route.next_hops].count(("up", "no-path")) == peer_count
            for route in answer.routes
        )

    wait_until(lambda: all(map(knows, relays)), 60, "no relay would pass mail to another")


def wait_empty(calls: AdminCalls, relays: Collection[str], timeout_s: float = DRAIN_MAX_S) -> None:
    """Wait until all queues are empty at the same moment.

    The relays are asked one after another, and mail may move to one that was asked before. So the answers count only if
    no relay has accepted a message meanwhile.
    """

    def list_accepted() -> list[int | None]:
        return [getattr(calls.call(relay, "GetStatus"), "accepted", None) for relay in relays]

    def is_each_empty() -> bool:
        return all(calls.waiting(relay) == 0 for relay in relays)

    def are_all_empty() -> bool:
        before = list_accepted()
        return is_each_empty() and list_accepted() == before

    wait_until(lambda: is_each_empty() and are_all_empty(), timeout_s, "empty queues")


def cut_off(cluster: Cluster, name: str) -> None:
    """Before a relay starts: its smart hosts are where nobody listens."""
    config = cluster.relays[name].config
    text = config.read_text()
    for host in cluster.hosts.values():
        assert f"port = {host.port}" in text
        text = text.replace(f"port = {host.port}", f"port = {closed_port()}")
    config.write_text(text)


def drain(cluster: Cluster, calls: AdminCalls, submitter: Submitter, timeout_s: float = DRAIN_MAX_S) -> None:
    """Wait until all queues are empty; what is missing then is for the ledger to say."""
    submitter.stop()
    wait_empty(calls, cluster.relays, timeout_s)


def account(cluster: Cluster, *submitters: Submitter) -> Ledger:
    """The ledger of all that was submitted."""
    host_names = {plan.hop: name for name, plan in cluster.plans.items()}
    return build_ledger(
        [submission for submitter in submitters for submission in submitter.submissions()],
        cluster.arrivals(),
        kills=cluster.kills,
        doubts=find_doubts(read_attempts(cluster.logs()), host_names),
        rates={name: plan.rate_mps for name, plan in cluster.plans.items()},
    )


def events(path: Path, *names: str) -> list[dict[str, Any]]:
    """Log lines with one of these events. A running relay writes a line of the level `info` up to 0.1 s late."""
    return [line for line in LogReader("", path).read() if line.get("event") in names]


def arrived(cluster: Cluster, message_id: str) -> bool:
    """True once a smart host wrote the message."""
    return any(arrival.message_id == message_id for arrival in cluster.arrivals())


def records(path: Path) -> list[dict[str, Any]]:
    """A smart host's own lines."""
    return LogReader("", path).read()
