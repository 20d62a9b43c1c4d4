"""Mail leaves by any way out that it has, and does not wait behind mail that needs something else."""

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.sinks.api import Sink, Unreachable

pytestmark = pytest.mark.slow

NEWS = "news@client.test"
SHOP = "shop@client.test"
REFUSALS = {
    "sender": HostReply("550 5.7.1 The From address is not verified", "mail", sender="news*"),
    "domain": HostReply("554 5.7.1 Access denied", "rcpt", recipient="*@news.test"),
    "relaying": HostReply("554 5.7.1 Relay access denied", "rcpt", recipient="*@news.test"),
}
SPARE_AT = {"here": "b", "previous node": "a", "further on": "c"}


class Clients:
    """Submits mail to the node `a`, in the order of time, and measures its delays."""

    def __init__(self, mesh):
        self.mesh = mesh
        self.count = 0

    def send(self, count, domain, sender=SHOP, gap_s=0.2):
        times = {}
        for number in range(count):
            self.count += 1
            times[f"a-{self.count}"] = self.mesh.now
            self.mesh.send("a", [f"user{self.count}@{domain}"], sender=sender.format(chr(97 + number % 15)))
            self.mesh.run(gap_s)
        return times

    def find_longest_s(self, times):
        return max(self.mesh.ledger.arrived.get(name, float("inf")) - at for name, at in times.items())


def build(mesh, spare_at, replies=(), **spare):
    """Add three nodes, with the main provider at `b`."""
    mesh.host("main", reply_delay_s=0.1, replies=replies)
    mesh.host("spare", reply_delay_s=0.1, **{"cost": 10} | spare)
    for node in "abc":
        mesh.relay(node, ["main"] * (node == "b") + ["spare"] * (node in spare_at))
    mesh.run(6)
    clients = Clients(mesh)
    clients.send(3, "shop.test")
    return clients


@pytest.mark.parametrize("place", SPARE_AT)
@pytest.mark.parametrize("refusal", REFUSALS)
def test_refused_mail_leaves_by_the_spare_wherever_that_is(refusal, place):
    with Mesh(seed=1, sample_s=0) as mesh:
        clients = build(mesh, SPARE_AT[place], [REFUSALS[refusal]])
        news = {}
        for _ in range(8):
            news |= clients.send(5, "news.test", NEWS)
            clients.send(1, "shop.test")
        mesh.run(15)
        assert (mesh.bounced, mesh.doubled, mesh.queued) == (0, 0, 0)
        assert clients.find_longest_s(news) < 15


@pytest.mark.parametrize("place", SPARE_AT)
@pytest.mark.parametrize("refusal", REFUSALS)
def test_a_backlog_for_a_slow_spare_delays_no_mail_that_the_main_provider_takes(refusal, place):
    with Mesh(seed=1, sample_s=0) as mesh:
        clients = build(mesh, SPARE_AT[place], [REFUSALS[refusal]], limits=["20/minute"])
        clients.send(60, "news.test", NEWS, gap_s=0.1)
        shop = clients.send(20, "shop.test", SHOP if refusal == "sender" else NEWS, gap_s=0.5)
        mesh.run(2)
        assert clients.find_longest_s(shop) < 2


@pytest.mark.parametrize("place", SPARE_AT)
def test_a_backlog_for_a_slow_spare_uses_the_main_provider_when_that_takes_it_again(place):
    with Mesh(seed=1, sample_s=0) as mesh:
        clients = build(mesh, SPARE_AT[place], [REFUSALS["sender"]], limits=["20/minute"])
        clients.send(100, "news.test", NEWS, gap_s=0.1)
        assert mesh.taken("b", "a") + mesh.taken("b", "c") < 20, "the backlog does not follow to the node of the spare"
        mesh.answer("main")
        mesh.run(45)
        assert mesh.queued == 0


def test_a_backlog_for_a_hanging_spare_holds_up_no_other_mail_through_its_node():
    with Mesh(seed=1, sample_s=0) as mesh:
        clients = build(mesh, "b", [REFUSALS["sender"]])
        mesh.hang("spare", "rcpt")
        clients.send(100, "news.test", NEWS, gap_s=0.05)
        shop = clients.send(30, "shop.test", gap_s=0.5)
        mesh.run(2)
        assert clients.find_longest_s(shop) < 2


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_mail_leaves_a_hanging_provider_when_the_spares_at_other_nodes_are_back(seed):
    with Mesh(seed=seed, sample_s=0, queue=QueueSettings(copies=1)) as mesh:
        clients = build(mesh, "ac")
        mesh.hang("main", "rcpt")
        mesh.kill("spare", at=mesh.now + 3 * seed - 3)
        mesh.restart("spare", at=mesh.now + 3 * seed + 22)
        clients.send(40, "shop.test", gap_s=1)
        mesh.run(20)
        assert mesh.queued == 0


@pytest.mark.release
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("sender", [SHOP, "{}@client.test"])
def test_a_backlog_that_is_larger_than_memory_hides_no_mail_for_another_host(sender, restarts):
    with Mesh(seed=1, sample_s=0, queue=QueueSettings(copies=1, active_max=40)) as mesh:
        mesh.host("slow", limits=["2/second"])
        mesh.host("store")
        mesh.relay("a", ["slow", "store"])
        mesh.route("default", via=["slow"])
        mesh.sink("transport", tables="inline:{corp.test=named:}", hosts={"named:": "store"})
        clients = Clients(mesh)
        clients.send(200, "news.test", sender, gap_s=0.04)
        if restarts:
            mesh.kill("a")
            mesh.restart("a")
            mesh.run(1)
        inside = clients.send(10, "corp.test", sender)
        reset = clients.send(1, "news.test", "accounts@client.test")
        assert len(mesh.relays["a"].node.dispatcher._active) <= 40
        mesh.run(110)
        assert clients.find_longest_s(inside) < 2
        assert clients.find_longest_s(reset) < 20
        assert mesh.queued == 0


class HoldsNews(Sink):
    async def route(self, delivery):
        return Unreachable("the news must wait") if delivery.sender == NEWS else None


def test_health_reports_a_line_without_progress_while_other_mail_flows_at_a_rate():
    with Mesh(seed=1, sample_s=0, queue=QueueSettings(copies=1)) as mesh:
        mesh.host("main", limits=["1/minute"])
        mesh.relay("a", ["main"])
        mesh.sink(HoldsNews)
        clients = Clients(mesh)
        clients.send(5, "shop.test")
        mesh.run(55)
        assert mesh.health() == []
        clients.send(20, "news.test", NEWS)
        assert mesh.health() == []
        mesh.run(40)
        for _ in range(10):
            (finding,) = mesh.run(2).health()
            assert (finding.cause, finding.text.endswith("the news must wait")) == ("mail-waits", True)
