"""Real relays tell an HTTP endpoint what becomes of each recipient, also through a crash and while it is down."""

import contextlib
import smtplib
from pathlib import Path

import pytest

from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from tests.support.processes.one_relay import send
from tests.support.processes.operator_commands import list_deliveries, smtpmesh
from tests.support.processes.scene import wait_until
from tests.support.servers.event_endpoint import LIBRARY, EventEndpoint

pytestmark = pytest.mark.skipif(not LIBRARY.exists(), reason="needs standardwebhooks (deploy/run.py installs it)")

MAIL = b"Message-ID: <1@demo.test>\r\n\r\nhello\r\n"
SINKS = """
[[sink]]
use = "aliases"
with = {{ path = "{folder}/aliases", domains = ["demo.test"] }}
[[sink]]
use = "tests.e2e.support.mesh_sinks:HoldOdd"
"""
QUEUE = "[queue]\nretry_first_s = 600\n"


@contextlib.contextmanager
def scene(folder: Path, more: str = ""):
    endpoint = EventEndpoint(folder)
    (folder / "aliases").write_text("team: cy\n")
    settings = endpoint.settings + more + QUEUE + SINKS.format(folder=folder)
    hosts = (HostPlan("A", refuse=("nobody",), greylist=("grey", "gone")),)
    try:
        with Cluster(folder / "c", relays=("A",), hosts=hosts, settings=settings) as cluster:
            cluster.start()
            yield endpoint, cluster, cluster.relays["relay A"]
    finally:
        endpoint.stop()


def test_each_fate_of_a_recipient_has_a_signed_event(folder: Path) -> None:
    with scene(folder) as (endpoint, _, relay):
        endpoint.start()
        queue_id = send(relay, MAIL, "ann", "nobody", "grey")[1].split()[-1]
        removed_id = send(relay, MAIL, "gone")[1].split()[-1]
        send(relay, MAIL, "team")
        send(relay, MAIL, "bob", sender="odd@demo.test")
        first = {("ann", "relayed"), ("nobody", "failed"), ("grey", "deferred"), ("gone", "deferred")}
        first |= {("team", "delivered"), ("cy", "relayed"), ("bob", "held")}
        wait_until(lambda: endpoint.told() >= first, 30, "the first events")
        assert smtpmesh(relay, "queue", "hold", removed_id).returncode == 0
        assert smtpmesh(relay, "queue", "remove", removed_id, "--yes").returncode == 0
        assert smtpmesh(relay, "queue", "bounce", queue_id, "--yes").returncode == 0
        everything = first | {("gone", "held"), ("gone", "failed"), ("grey", "failed")}
        wait_until(lambda: endpoint.told() >= everything, 30, "the later events")
        with smtplib.SMTP(*relay.smtp) as client, pytest.raises(smtplib.SMTPRecipientsRefused):
            client.sendmail("", "0@events.0", '\r\n{"id": "forged"}')
    assert endpoint.told() == everything, "the bounce and the events have caused none"
    assert len({event["id"] for event in endpoint.events}) == len(endpoint.events) == len(everything)
    endpoint.verify()
    failed = next(event["data"] for event in endpoint.events if event["data"]["recipient"] == "nobody@demo.test")
    assert (failed["queue_id"], failed["message_id"], failed["exit"]) == (queue_id, "<1@demo.test>", "a")
    assert failed["reply"].startswith("550 ")
    assert {event["data"]["message_id"] for event in endpoint.events} == {"<1@demo.test>"}


def test_events_are_not_routed_or_counted_as_mail_and_health_names_an_endpoint_that_refuses_them(folder: Path) -> None:
    (folder / "transport").write_text("* smtp:[a]\n")
    sink = '[[sink]]\nuse = "transport"\nwith = { tables = ["texthash:%s"], hosts = { "[a]" = "a" } }\n'
    with scene(folder, sink % (folder / "transport")) as (endpoint, cluster, relay):
        endpoint.answer = lambda event: 400 if event["data"]["recipient"] == "bob@demo.test" else 204
        endpoint.start()
        send(relay, MAIL, "ann")
        wait_until(lambda: endpoint.told() or len(cluster.arrivals()) > 1, 30, "the event")
        assert endpoint.told() == {("ann", "relayed")}
        send(relay, MAIL, "bob")
        wait_until(lambda: "the endpoint answered 400" in smtpmesh(relay, "health").stdout, 30, "the warning")
        assert " relayed=2c " in smtpmesh(relay, "health").stdout
        assert len(cluster.arrivals()) == 2


def test_events_outlive_a_crash_and_a_dead_endpoint_does_not_stop_mail(folder: Path) -> None:
    with scene(folder, "waiting_max = 3\n") as (endpoint, cluster, relay):

        def count_stored() -> int:
            return len(list_deliveries(relay, "--class", "delivery-events"))

        for count, name in enumerate(("a", "b", "c", "d"), 1):
            assert send(relay, MAIL, name)[0] == 250
            wait_until(lambda: len(cluster.arrivals()) == count, 30, "the mail")  # noqa: B023
            wait_until(lambda: count_stored() == min(count, 3), 30, "its event")  # noqa: B023
        wait_until(lambda: "events.dropped" in relay.server.log.read_text(), 30, "the fourth event to be dropped")
        health = smtpmesh(relay, "health").stdout
        assert "delivery events are dropped" in health
        assert "no way out" not in health
        assert count_stored() == 3
        cluster.kill("relay A")
        endpoint.start()
        cluster.restart("relay A")
        wait_until(lambda: len(endpoint.told()) == 3, 60, "the events that waited")
    assert endpoint.told() == {("a", "relayed"), ("b", "relayed"), ("c", "relayed")}
