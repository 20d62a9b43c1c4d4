"""Mail that needs something which only some exits offer: it bounces only when every exit has turned out to lack it."""

import pytest

from router.decision import OutcomeKind
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.core.send.transaction.parameters import NO_UTF8, find_unfit
from smtp_edge.simulation import Mesh
from smtp_edge.simulation.smtp.client import ModelledClient


@pytest.fixture(autouse=True)
def plain_hosts_take_only_bounces(monkeypatch: pytest.MonkeyPatch) -> None:
    attempt = ModelledClient.attempt

    async def refuse(client: ModelledClient, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
        unfit = find_unfit(job)
        if not (job.envelope.sender if target.hop.name.startswith("plain") else target.hop.name == "ascii" and unfit):
            return await attempt(client, target, job)
        replies = (NO_UTF8,) * len(job.envelope.recipients)
        return AttemptResult(
            OutcomeKind.MESSAGE_REFUSED, replies, NO_UTF8, str(NO_UTF8), own_reply=True, unable=True, unfit=unfit
        )

    monkeypatch.setattr(ModelledClient, "attempt", refuse)


def build(mesh: Mesh, exits: dict[str, list[str]]) -> None:
    for relay, hosts in exits.items():
        for host in hosts:
            mesh.host(host, connections_max=1, reply_delay_s=0.05)
        mesh.relay(relay, exits=hosts)
    mesh.load("a", 10, until=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "exits",
    [{"a": ["plain", "able"]}, {"a": ["plain"], "b": ["able"]}, {"a": ["able"], "b": ["plain"]}],
    ids=["same relay", "able exit at a peer", "plain exit at a peer"],
)
def test_mail_waits_while_the_only_able_exit_is_down(exits: dict[str, list[str]]) -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        build(mesh, exits)
        mesh.kill("able")
        mesh.run(15)
        assert (mesh.delivered, mesh.bounced) == (0, 0)
        mesh.restart("able")
        assert mesh.run_until(lambda: mesh.queued == 0, 60)
        assert (mesh.delivered, mesh.bounced, mesh.doubled) == (len(mesh.ledger.accepted), 0, 0)
        assert mesh.delivered > 0


def critical_problems(mesh: Mesh, relay: str) -> list[str]:
    problems = mesh.relays[relay].node.dispatcher._context.problems
    return [problem.text for problem in problems.current() if problem.critical]


@pytest.mark.slow
def test_the_relay_at_which_mail_waits_for_an_able_exit_says_so_until_the_mail_has_left() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        build(mesh, {"a": ["plain"], "b": ["able"]})
        mesh.kill("able")
        mesh.run(25)  # a message that b took before it knew of the fault waits there until its first retry
        expected = f"{len(mesh.ledger.accepted)} cannot reach a host that takes them, such as "
        for _ in range(20):
            assert [text[: len(expected)] for text in critical_problems(mesh, "a")] == [expected]
            mesh.run(2)
        mesh.kill("a")
        mesh.restart("a")
        assert mesh.run_until(lambda: bool(critical_problems(mesh, "a")), 3)
        mesh.restart("able")
        assert mesh.run_until(lambda: mesh.queued == 0, 120)
        assert mesh.run_until(lambda: not critical_problems(mesh, "a"), 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("exits", "limit_s"),
    [
        ({"a": ["plain"]}, 3),
        ({"a": [f"plain{number}" for number in range(7)]}, 5),
        ({"a": ["plain1"], "b": ["plain2"]}, 30),
    ],
    ids=["one exit", "seven exits", "two relays"],
)
def test_mail_that_no_exit_can_take_bounces(exits: dict[str, list[str]], limit_s: float) -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        build(mesh, exits)
        mesh.run(1)
        assert mesh.run_until(lambda: mesh.queued == 0, limit_s)
        assert mesh.bounced == len(mesh.ledger.accepted) > 0


MIXED = ["ann@example.org", "café@example.org", "bob@example.org"]


@pytest.mark.slow
@pytest.mark.parametrize("entry", ["a", "b"])
def test_a_recipient_that_no_exit_can_take_bounces_alone(entry: str) -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("ascii")
        mesh.relay("a", exits=["ascii"])
        mesh.relay("b")
        mesh.send(entry, MIXED)
        assert list_reached(mesh.run(5)) == ["ann@example.org", "bob@example.org"]
        assert (mesh.taken("a", "ascii"), mesh.queued) == (2, 0), "the message and one bounce"


@pytest.mark.slow
def test_a_recipient_waits_alone_for_the_exit_that_can_take_it() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("ascii")
        mesh.host("able")
        mesh.relay("a", exits=["ascii", "able"])
        mesh.kill("able")
        mesh.send("a", MIXED)
        assert list_reached(mesh.run(5)) == ["ann@example.org", "bob@example.org"]
        mesh.restart("able")
        assert mesh.run_until(lambda: mesh.queued == 0, 60)
        assert list_reached(mesh) == sorted(MIXED)


def list_reached(mesh: Mesh) -> list[str]:
    return sorted(parcel.recipient for parcel, count in mesh._audit._arrivals.items() for _ in range(count))
