"""Feedback in simulated clusters: the real nodes, with their journals, their calls and their routers."""

import pytest
from msgspec.structs import replace

from smtp_edge.core.queue.late_outcomes import Later
from smtp_edge.features.feedback.report import Report
from smtp_edge.simulation import HostReply, Mesh
from tests.unit.smtp_edge.features.feedback.samples import ANN, BLOCKED, NO_USER

APP = "app@example.org"


def build(mesh: Mesh, relays: str = "abc", **keys) -> None:
    mesh.feedback(**keys)
    mesh.host("first", reply_delay_s=0.05)
    mesh.host("second", reply_delay_s=0.05)
    for name in relays:
        mesh.relay(name, exits=["first", "second"])


def send_to_big(mesh: Mesh, seconds: int) -> None:
    """Send three messages a second to different people at one domain, and one to another."""
    for number in range(3 * seconds):
        mesh.send("abc"[number % 3], [f"user{number}@big.test"], at=number / 3, sender=APP)
    mesh.load("a", 1, until=seconds, sender=APP)


def count_volumes(mesh: Mesh, name: str) -> int:
    quarters = (quarter for relay in mesh.relays.values() for quarter in relay.node.store.tally.quarters.values())
    return sum(quarter.summarise().further.get("volumes", {}).get(name, 0) for quarter in quarters)


def list_suppressing(mesh: Mesh, address: str = ANN) -> str:
    now_s = mesh.relays["a"].wall().timestamp()
    running = {name: relay.node.feedback.running for name, relay in mesh.relays.items()}
    return "".join(name for name, feedback in running.items() if feedback.suppression.has(address, now_s))


def post(mesh: Mesh, relay: str, report: Report) -> None:
    mesh.relays[relay].order(lambda node: node.feedback.store([report]))


@pytest.mark.slow
def test_a_blocked_provider_loses_only_that_domain_and_returns():
    with Mesh(seed=1, sample_s=0) as mesh:
        build(mesh)
        send_to_big(mesh, 200)
        mesh.bounce_later("first", BLOCKED, recipient="*@big.test", at=0)
        mesh.bounce_later("first", BLOCKED, recipient="*@big.test", share=0, at=80)
        mesh.run(80)
        assert sum(at > 30 for at in mesh.ledger.bounced_later) < 0.05 * 150
        assert [(finding.cause, finding.nodes) for finding in mesh.health()] == [("exit-blocked", ("a", "b", "c"))]
        assert mesh.shares(since=30)["first"] > 0.08
        mesh.run(120)
        assert list(mesh.health()) == []
        assert count_volumes(mesh, "bounced_later") == mesh.bounced_later


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "reply"), [(["first", "second"], BLOCKED), (["first"], "550 5.7.1 This is spam")])
def test_mail_stays_where_it_is_if_all_are_blocked_or_the_content_is_blamed(hosts, reply):
    with Mesh(seed=1, sample_s=0) as mesh:
        build(mesh)
        send_to_big(mesh, 50)
        for host in hosts:
            mesh.bounce_later(host, reply, recipient="*@big.test", at=0)
        mesh.run(51)
        assert mesh.queued == 0
        assert min(mesh.shares(since=35).values()) > 0.3


@pytest.mark.parametrize("fault", ["refuses", "dies"])
def test_mail_waits_out_a_short_fault_of_the_provider_that_is_not_blocked(fault):
    with Mesh(seed=1, sample_s=0) as mesh:
        build(mesh, "a")
        for number in range(80):
            mesh.send("a", [f"user{number}@big.test"], at=number / 2, sender=APP)
        mesh.bounce_later("first", BLOCKED, recipient="*@big.test", at=0)
        if fault == "refuses":
            mesh.answer("second", HostReply("451 4.3.0 local error"), at=20)
            mesh.answer("second", at=26)
        else:
            mesh.kill("second", at=20)
            mesh.restart("second", at=26)
        mesh.run(70)
        assert mesh.queued == 0
        assert sum(at > 24 for at in mesh.ledger.bounced_later) <= 1, "only a test may be lost"


def test_a_report_outlasts_a_kill_and_waits_for_the_node_that_has_the_message():
    with Mesh(seed=1, sample_s=0) as mesh:
        build(mesh, "ab")
        for host in ("first", "second"):
            mesh.bounce_later(host, NO_USER, recipient=ANN, delay_s=10, at=0)
        mesh.send("a", [ANN], at=1, sender=APP)
        mesh.kill("a", at=8)
        mesh.kill("b", at=11.5)
        mesh.restart("b", at=12)
        mesh.restart("a", at=20)
        mesh.run(35)
        assert (list_suppressing(mesh), count_volumes(mesh, "bounced_later")) == ("ab", 1)
        mesh.send("b", [ANN, "bob@example.net"], sender=APP)
        mesh.run(3)
        assert (mesh.bounced_later, mesh.bounced, mesh.delivered, mesh.queued) == (1, 1, 2, 0)


def test_a_report_without_a_known_id_counts_once_for_the_last_message_in_the_cluster():
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.feedback()
        mesh.host("only")
        for at, name in enumerate("ab"):
            mesh.relay(name, exits=["only"])
            mesh.send(name, [ANN], at=at, sender=APP)
        mesh.run(3)
        report = Report(Later.COMPLAINED, ANN, "only", provider_id="unknown", has_private_id=True)
        for wrong in (replace(report, has_private_id=False), replace(report, exit="x"), replace(report, recipient=APP)):
            post(mesh, "a", wrong)
        mesh.run(6)
        assert count_volumes(mesh, "complaints") == 0
        for name in "ab":
            post(mesh, name, replace(report, provider_id="private"))
        mesh.run(6)
        assert count_volumes(mesh, "complaints") == 1
        assert not any(
            quarter.summarise().further.get("volumes")
            for quarter in mesh.relays["a"].node.store.tally.quarters.values()
        )
        assert list_suppressing(mesh) == ""


def test_a_dead_address_is_offered_twice_in_the_whole_cluster():
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.feedback()
        mesh.host("only", replies=[HostReply(NO_USER, recipient=ANN)])
        for name in "ab":
            mesh.relay(name, exits=["only"])
        for number in range(8):
            mesh.send("ab"[number % 2], ["bob@example.net"], at=3 + number, sender=APP)
            mesh.send("ab"[number % 2], [ANN], at=3.5 + number, sender=APP)
        mesh.run(14)
        attempts = [item for relay in mesh.relays.values() for item in relay.node.counters.attempts.items()]
        assert sum(count for (_, _, outcome), count in attempts if outcome == "message-refused") == 2
        assert (mesh.bounced, list_suppressing(mesh)) == (8, "ab")
