"""The routing sinks of docs/sinks.md do what they say at a single node and at a branch, with delivery events on."""

from collections.abc import Iterator

import pytest

from smtp_edge.simulation import HostReply, Mesh
from tests.unit.smtp_edge.sinks.page import load

pytestmark = pytest.mark.slow

HOSTS = ("main", "premium")


@pytest.fixture(params=["single", "branch"])
def mesh(request: pytest.FixtureRequest) -> Iterator[Mesh]:
    """The node `a`, which reaches the hosts itself or through a gateway. `premium` is dearer, quicker and in the EU."""
    with Mesh(delivery_events=True) as made:
        made.host("main", reply_delay_s=0.5)
        made.host("premium", cost=10, tags=["eu"])
        made.relay("a", exits=HOSTS if request.param == "single" else [])
        if request.param == "branch":
            made.relay("gateway", exits=HOSTS)
        made.route("default", via=HOSTS)
        yield made


def send(mesh: Mesh, sender: str, count: int = 10) -> tuple[int, ...]:
    """Send some messages, and return how many of them each host has got."""
    relay = "gateway" if "gateway" in mesh.relays else "a"
    before = [mesh.taken(relay, host) for host in HOSTS]
    for number in range(count):
        mesh.send("a", "ann@example.org", sender=sender, at=mesh.now + 1 + number)
    mesh.run(count + 10)
    return tuple(mesh.taken(relay, host) - taken for host, taken in zip(HOSTS, before, strict=True))


@pytest.mark.parametrize(
    ("name", "sender", "premium_min"),
    [("Alarms", "app@example.org", 10), ("ByUser", "sue@staff.example.org", 7), ("Quickest", "alarm@example.org", 9)],
)
def test_a_sink_prefers_its_host_and_survives_a_failure_of_either(
    mesh: Mesh, name: str, sender: str, premium_min: int
) -> None:
    mesh.sink(load(name))
    mesh.run(10)
    send(mesh, "app@example.org")  # the links are measured
    assert send(mesh, sender)[1] >= premium_min
    mesh.kill("premium")
    assert send(mesh, sender) == (10, 0)
    mesh.restart("premium")
    mesh.kill("main")
    assert send(mesh.run(70), sender) == (0, 10)
    assert (mesh.queued, mesh.bounced) == (0, 0)


def test_the_learner_leaves_a_throttled_host_for_its_pause(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    learner = load("Learner")
    monkeypatch.setitem(learner.route.__globals__, "time", type("Clock", (), {"time": lambda: mesh.now}))
    monkeypatch.setitem(learner.route.__globals__, "PAUSE_S", 90)
    mesh.sink(learner)
    mesh.run(10).answer("main", HostReply("451 4.7.28 too much mail for this domain", "rcpt"))
    send(mesh, "app@example.org", 1)
    mesh.answer("main")
    main, premium = send(mesh, "app@example.org")
    assert (main, premium >= 10) == (0, True)
    assert send(mesh.run(90), "app@example.org") == (10, 0)
