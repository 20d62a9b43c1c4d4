"""The simulator plays hangs and slow replies. What the router makes of them is not tested here."""

from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest
from msgspec import structs

from router.decision import LateAnswer, OutcomeKind
from router.reading import Move, Silence, Step
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.simulation import HostReply, Mesh, MeshError
from smtp_edge.simulation.faults.excuses import Excuse
from smtp_edge.simulation.faults.schedule import GRAY
from smtp_edge.simulation.scenario import load_scenario, plan
from smtp_edge.simulation.settings import QUEUE
from smtp_edge.simulation.smtp.client import ModelledClient
from smtp_edge.simulation.smtp.hang import HOST_STAGES, PEER_STAGES

ANN = "ann@example.org"


@dataclass
class Listener:
    """Takes the router's place in hearing of silences, and remembers the results of attempts."""

    leaves: bool = False
    silences: list[Silence] = field(default_factory=list)
    late_answers: list[LateAnswer] = field(default_factory=list)
    results: list[AttemptResult] = field(default_factory=list)

    def hear(self, silence: Silence) -> Move:
        self.silences.append(silence)
        return Move.LEAVE if self.leaves and silence.can_leave else Move.STAY


@pytest.fixture
def listener(monkeypatch: pytest.MonkeyPatch) -> Listener:
    listener = Listener()

    async def attempt(client, target, job, original=ModelledClient.attempt):
        listener.results.append(
            await original(
                client,
                target,
                replace(job, on_silence=listener.hear, keep_session=lambda: listener.late_answers.append),
            )
        )
        return listener.results[-1]

    monkeypatch.setattr(ModelledClient, "attempt", attempt)
    return listener


@pytest.fixture
def pair(mesh: Mesh) -> Mesh:
    """Return a mesh in which one message has gone from b by way of a to s1."""
    mesh.host("s1", reply_spread=0, replies=[HostReply(550, recipient="gone@*")])
    mesh.relay("a", exits=["s1"])
    mesh.relay("b")
    mesh.send("b", ANN)
    return mesh.run(1)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "at"), [*(("s1", at) for at in HOST_STAGES), *(("a", at) for at in PEER_STAGES)])
def test_no_mail_passes_a_hang_until_it_ends(pair: Mesh, name: str, at) -> None:
    pair.hang(name, at=at, keeps=at != "dot", until=3)
    pair.send("b", ANN)
    assert pair.run(1.9).delivered == 1
    assert pair.run_until(lambda: pair.delivered == 2, 10)


@pytest.mark.slow
@pytest.mark.parametrize(("at", "step", "patience_s"), [("auth", Step.AUTH, 2.5), ("rcpt", Step.RCPT, 5.5)])
def test_a_message_leaves_after_the_patience(pair: Mesh, listener: Listener, at, step: Step, patience_s: float) -> None:
    listener.leaves = True
    pair.hang("s1", at)
    pair.send("a", ANN)
    assert pair.run_until(lambda: bool(listener.results), patience_s + 0.5)
    result = listener.results[0]
    assert (result.kind, result.silence.step, result.silence.patience_s) == (OutcomeKind.TIMEOUT, step, patience_s)


@pytest.mark.slow
@pytest.mark.mesh(queue=structs.replace(QUEUE, attempt_timeout_s=8, final_timeout_s=8))
@pytest.mark.parametrize("keeps", [True, False])
def test_only_a_kept_message_may_arrive_twice_after_the_dot(pair: Mesh, listener: Listener, keeps: bool) -> None:
    listener.leaves = True
    pair.hang("s1", "dot", keeps=keeps, delay_s=60, until=2)
    pair.send("a", ANN)
    assert pair.run_until(lambda: bool(listener.results), 9)
    assert listener.results[0].kind is OutcomeKind.IN_DOUBT
    assert [(each.step, int(each.silent_s)) for each in listener.silences] == [
        (Step.DOT, 5),
        (Step.DOT, 6),
        (Step.DOT, 7),
    ]
    assert pair.excused.granted[Excuse.HOST_REPLY] == keeps


@pytest.mark.slow
def test_an_idle_connection_that_answers_nothing_is_replaced(pair: Mesh, listener: Listener) -> None:
    pair.hang("s1", "mail", delay_s=60, until=2)
    pair.send("a", ANN)
    pair.run(7)
    assert [result.kind for result in listener.results] == [OutcomeKind.ACCEPTED]


@pytest.mark.slow
def test_only_the_selected_mail_is_delayed(pair: Mesh) -> None:
    pair.hang("s1", recipient="gone@*", sender="app@*", delay_s=5)
    pair.send("a", "gone@example.org", sender="app@client.test")
    pair.send("a", "gone@example.org")
    pair.send("a", ANN, sender="app@client.test")
    assert (pair.run(4.9).delivered, pair.bounced) == (2, 1)
    assert pair.run(0.5).bounced == 2


@pytest.mark.slow
def test_a_share_of_the_sessions_of_one_relay_hangs(mesh: Mesh, listener: Listener) -> None:
    mesh.host("s1")
    mesh.route("default", transit=False)
    for name in "ab":
        mesh.relay(name, exits=["s1"])
        mesh.load(name, 10, until=4.05, even=True)
    mesh.hang("s1", share=0.3, relays=["a"], delay_s=0.1)
    mesh.run(5)
    assert 7 <= sum(result.latency_s > 0.1 for result in listener.results) <= 17


@pytest.mark.slow
def test_a_hung_disk_stores_no_mail_until_it_recovers(pair: Mesh) -> None:
    pair.kill("s1")
    pair.hang_disk("a")
    pair.send("a", ANN)
    assert pair.run(2).accepted == 1
    pair.recover("a")
    assert pair.run(0.1).accepted == 2


@pytest.mark.slow
@pytest.mark.mesh(queue=structs.replace(QUEUE, attempt_timeout_s=2, final_timeout_s=2, cut_through=False))
def test_a_transfer_to_a_hung_disk_ends_in_doubt(pair: Mesh, listener: Listener) -> None:
    pair.hang_disk("a")
    pair.send("b", ANN)
    pair.run(3.5)
    assert listener.results[0].kind is OutcomeKind.IN_DOUBT


@pytest.mark.slow
def test_a_scenario_file_has_gray_failures(pair: Mesh, listener: Listener, tmp_path: Path) -> None:
    (tmp_path / "gray.toml").write_text("""event = [
        { at = 1, do = "hang", what = "s1", stage = "data", for_s = 2 },
        { at = 1, do = "delay_replies", what = "s1", delay_s = 1.5 },
        { at = 1, do = "hang_disk", what = "b" },
        { at = 2, do = "recover", what = "b" },
    ]""")
    plan(pair, load_scenario(tmp_path / "gray.toml"))
    pair.send("a", ANN, at=2)
    assert pair.run(0.5).relays["b"].disk.is_hung
    assert pair.run(4).relays["b"].disk.works
    assert listener.results[0].latency_s == pytest.approx(2.5, abs=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("kind", GRAY)
def test_random_gray_failures_double_nothing(pair: Mesh, kind: str) -> None:
    pair.load("b", 1)
    pair.play_faults(2, 4, kinds=[kind])
    assert (pair.delivered, pair.doubled) == (pair.accepted, 0)


@pytest.mark.parametrize(
    ("fail", "reason"),
    [
        (lambda mesh: mesh.hang("s1", at=5), "`since` gives the time"),
        (lambda mesh: mesh.hang("a", "auth"), "not at 'auth'"),
        (lambda mesh: mesh.hang("s1", share=0), "share must be above 0"),
        (lambda mesh: mesh.hang("s1", since=3, until=2), "until must be above 3"),
        (lambda mesh: mesh.hang("s1", "ehlo", sender="x@*"), "does not know the sender"),
        (lambda mesh: mesh.hang("s1", "mail", recipient="x@*"), "does not know the recipients"),
        (lambda mesh: mesh.hang("s1", keeps=False), "no message to keep"),
        (lambda mesh: mesh.hang("s1", relays=["b"]), "no exit of b"),
        (lambda mesh: mesh.hang("s1"), "a session in which s1 hangs at rcpt never happened"),
        (lambda mesh: mesh.degrade("s1", error_rate=0), "no capacity"),
        (lambda mesh: mesh.degrade("a", to="s1", error_rate=0), "no capacity"),
    ],
)
def test_a_fault_without_an_effect_is_an_error(fail, reason: str) -> None:
    with pytest.raises(MeshError, match=reason), Mesh() as mesh:  # noqa: PT012
        mesh.host("s1")
        mesh.relay("a", exits=["s1"])
        mesh.relay("b")
        fail(mesh)
        mesh.run(1)
