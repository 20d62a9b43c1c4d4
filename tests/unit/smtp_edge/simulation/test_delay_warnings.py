"""A delay warning is sent if it can leave at once, and never competes with the mail that it warns of."""

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.sinks.api import NextHop, Route, Sink

pytestmark = pytest.mark.slow
COUNT = 6
DEAD_SERVER = HostReply("450 4.4.1 Recipient address rejected: connection timed out", "rcpt", recipient="reader*")
FAULTS = {
    "greeting": HostReply("421 4.3.2 Not available", "greeting"),
    "quota": HostReply("454 Daily message quota exceeded", "dot"),
    "local error": HostReply("451 4.3.0 Local error in processing", "mail"),
}


class ToStore(Sink):
    async def route(self, delivery):
        return None if delivery.sender else Route((NextHop("host:store"),))


class Undecided(Sink):
    async def route(self, delivery):
        return None


@pytest.fixture
def mesh():
    with Mesh(sample_s=0, queue=QueueSettings(copies=1, delay_notice_s=30, retry_max_s=20)) as mesh:
        yield mesh


def send_mail(mesh, senders_host="", **main):
    """Send mail through `main`. With `senders_host`, the warnings have a route of their own."""
    mesh.host("main", **main)
    mesh.host("store")
    mesh.relay("a", exits=["main", "store"])
    if senders_host:
        mesh.route("senders", ["client.test"], [senders_host])
    mesh.route("default", via=["main"])
    for number in range(COUNT):
        mesh.send("a", [f"reader{number}@example.org"], at=1, sender="news@client.test")


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(("senders_host", "warnings"), [("", 0), ("main", 0), ("store", COUNT)])
def test_a_warning_of_a_failed_provider_needs_another_host(mesh, fault, senders_host, warnings):
    send_mail(mesh, senders_host, replies=[FAULTS[fault]])
    mesh.run(90)
    assert mesh.relays["a"].node.counters.failed == 0, "no warning was written and then dropped"
    mesh.answer("main")
    mesh.run(90)
    assert (mesh.taken("a", "main"), mesh.taken("a", "store"), mesh.queued) == (COUNT, warnings, 0)


@pytest.mark.parametrize("reply", [DEAD_SERVER, HostReply("451 4.3.0 Local error", "rcpt", recipient="reader*")])
def test_a_warning_of_a_recipients_dead_server_takes_the_same_provider(mesh, reply):
    send_mail(mesh, replies=[reply])
    mesh.run(120)
    assert mesh.taken("a", "main") == COUNT


def test_a_warning_goes_to_the_senders_mx_hosts(mesh):
    mesh.mx("client.test")
    send_mail(mesh, "mx", replies=[FAULTS["greeting"]])
    mesh.run(90)
    assert mesh.relays["a"].node.counters.relayed == COUNT


def test_a_warning_that_was_put_off_is_sent_when_its_host_is_back(mesh):
    send_mail(mesh, "store", replies=[DEAD_SERVER])
    mesh.answer("store", FAULTS["greeting"])
    mesh.answer("store", at=90)
    mesh.send("a", ["ann@client.test"], at=1, sender="")  # this shows the node that the host is down
    mesh.run(180)
    assert mesh.taken("a", "store") == COUNT + 1


@pytest.mark.parametrize(("sink", "warnings"), [(ToStore, 3), (Undecided, 0)])
def test_a_warning_that_a_sink_routes_leaves_at_once_or_not_at_all(mesh, sink, warnings):
    send_mail(mesh, limits=["3/2 minutes"])
    mesh.sink(sink)
    mesh.run(150)
    assert (mesh.taken("a", "main"), mesh.taken("a", "store"), mesh.queued) == (COUNT, warnings, 0)
