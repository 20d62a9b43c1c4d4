"""Every place that shows late mail names the host and its fault, also if the host is at another node."""

import asyncio
import re
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from smtp_edge.admin.client import cluster as admin
from smtp_edge.testing.faults import Faults
from smtp_edge.testing.log_reader import LogReader
from smtp_edge.tools.demo.cluster import Cluster
from smtp_edge.tools.web.live import LivePage
from smtp_edge.tools.web.nodes import Nodes
from smtp_edge.tools.web.queries import read_queue
from tests.e2e.support.faulty_hosts import FAULTS, open_cluster, run, send

HOSTS = {f"h{number}": fault for number, fault in enumerate(FAULTS, 1)}
READERS = {"relay A": "ann", "relay B": "bob"}
"""For whom the watched mail is submitted at each node."""
PATIENCE_S = 45


@pytest.fixture(params=["A", pytest.param("AB", marks=pytest.mark.release)], ids=["one node", "two nodes"])
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(prefix="sm-") as folder, open_cluster(Path(folder), HOSTS, request.param) as made:
        yield made


def read_console(cluster: Cluster, address: str) -> str:
    with admin.Cluster([admin.Entry(cluster.relays["relay A"].admin)], None) as nodes:
        page = asyncio.run(read_queue(LivePage(Nodes(nodes)), {"to": address}))
    return " ".join(row["cause"] for row in page["rows"])


def read_log(cluster: Cluster, relay: str) -> str:
    lines = LogReader(relay, cluster.logs()[relay]).read()
    waits = [line["reason"] for line in lines if line["event"] == "delivery.waits"]
    replies = [f"{line['next_hop']} {line.get('reply')}" for line in lines if line["event"] == "attempt"]
    return "; and ".join(waits + replies)


def list_places(cluster: Cluster, relay: str, address: str) -> dict[str, Callable[[], str]]:
    """Return how to read each place. Those that show one node are read where the message waits by now."""

    def find_holder() -> str:
        return relay if address in run(cluster, relay, "postqueue", "-p") else "relay A"

    domain = address.partition("@")[2]
    return {
        "the log": lambda: read_log(cluster, find_holder()),
        "queue": lambda: run(cluster, find_holder(), "queue", "list", "--local", "--domain", domain),
        "mailq": lambda: run(cluster, find_holder(), "postqueue", "-p"),
        "report": lambda: run(cluster, find_holder(), "report", "--local", "--top=99").partition("waited  reason")[2],
        "find": partial(run, cluster, relay, "find", address),
        "why": lambda: re.sub(r"next hop +needs(\n.+)*", "", run(cluster, relay, "why", address)),
        "the console": partial(read_console, cluster, address),
        "send --wait": partial(run, cluster, relay, "send", f"test@{domain}", "--wait", "--timeout=0.1s"),
    }


def await_cause(place: str, read: Callable[[], str], host: str, *, after: str = "") -> None:
    """Wait until a place names a host with its fault, behind the pattern `after`."""
    deadline = time.monotonic() + PATIENCE_S
    pattern = rf"{after}\b{host} ((?!; and ).){{0,80}}{FAULTS[HOSTS[host]].words}"
    while not re.search(pattern, text := " ".join(read().split())):
        assert time.monotonic() < deadline, f"{place} does not name the fault '{HOSTS[host]}' of {host}: {text}"
        time.sleep(0.2)
    assert "hold:" not in text, place


def test_each_place_names_each_fault_and_the_history_keeps_it(cluster: Cluster) -> None:
    readers = {relay: READERS[relay] for relay in cluster.relays}
    for relay, reader in readers.items():
        for name in ("first", "second", reader):  # the first ones use up limits and credit
            for host in HOSTS:
                send(cluster, relay, f"{name}@{host}.example")
    watched = [(relay, host, f"{reader}@{host}.example") for relay, reader in readers.items() for host in HOSTS]
    for relay, host, address in watched:
        for place, read in list_places(cluster, relay, address).items():
            await_cause(f"{place} at {relay}", read, host)

    cluster.hosts["silent"].set_faults(Faults())

    def deliver_and_find(relay: str, address: str) -> str:
        for name in cluster.relays:
            run(cluster, name, "queue", "move", "--local", "--domain", address.partition("@")[2], "--to-class=default")
        return run(cluster, relay, "find", address)

    for relay, host, address in watched:
        await_cause("find", partial(deliver_and_find, relay, address), host, after=r"delivered at .*\(before that: .*")
        await_cause("why", partial(run, cluster, relay, "why", f"<id.{address}>"), host, after="delayed by .*")
