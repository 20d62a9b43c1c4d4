"""Modelled smart hosts answer as real ones do, and the relay acts on their answers."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from router.decision import Hop, HopKind
from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.envelope import Envelope, MailData, Recipient
from smtp_edge.simulation import HostReply, Mesh, MeshError
from smtp_edge.simulation.scenario import build, load_mesh, load_scenario
from smtp_edge.simulation.smtp.host import ModelledHost


@pytest.fixture
def mesh() -> Iterator[Mesh]:
    """One relay with one host; `load` adds the mail."""
    with Mesh(seed=1) as made:
        made.host("s1")
        made.relay("a", exits=["s1"])
        yield made


class Clock:
    at = 0.0


def ask(host: ModelledHost, sender: str = "ann@client.test", *recipients: str) -> list[int]:
    """Codes that a transaction gets: of its greeting, MAIL or RCPTs; 250 for what is accepted."""
    if (greeting := host.greet("")) is not None:
        return [greeting[1].code]
    to = tuple(Recipient(address) for address in recipients or ("bob@example.org",))
    answers = host.answer_envelope(DeliveryJob("q", Envelope(sender, to), MailData(2, b"\r\n")), "")
    if answers is None:
        return [250]
    return [answers.mail.code] if answers.mail else [refusal.code if refusal else 250 for refusal in answers.rcpt]


@pytest.mark.parametrize(
    ("reply", "of_ann", "of_eve"),
    [
        (HostReply(554, "greeting"), [554], [554]),
        (HostReply(451, "mail"), [451], [451]),
        (HostReply(451, "mail", sender="eve@*"), [250, 250], [451]),
        (HostReply(550, recipient="Gone@example.org"), [250, 550], [250, 550]),
        (HostReply(550, recipient="gone@example.org", sender="eve@*"), [250, 250], [250, 550]),
        (HostReply(554, "dot"), [250, 250], [250, 250]),
    ],
    ids=lambda value: f"{value.code} at {value.at}" if isinstance(value, HostReply) else "",
)
def test_a_reply_is_given_at_its_command_to_those_it_names(
    reply: HostReply, of_ann: list[int], of_eve: list[int]
) -> None:
    host = ModelledHost(Hop(HopKind.SMART_HOST, "s1"), deliver=lambda _: None, now=lambda: 0.0)
    host.replies = (reply,)
    to = ("bob@example.org", "gone@example.org")
    assert ask(host, "ann@client.test", *to) == of_ann
    assert ask(host, "eve@client.test", *to) == of_eve


def test_a_rate_limit_counts_the_last_minute_of_what_it_names() -> None:
    clock = Clock()
    host = ModelledHost(Hop(HopKind.SMART_HOST, "s1"), deliver=lambda _: None, now=lambda: clock.at)
    host.replies = (HostReply(450, "mail", sender="*@bulk.test", beyond_per_minute=2),)
    assert [ask(host, "x@bulk.test") for _ in range(3)] == [[250], [250], [450]]
    assert ask(host, "ann@client.test") == [250]
    clock.at = 59.9
    assert ask(host, "x@bulk.test") == [450]
    clock.at = 60.0
    assert [ask(host, "x@bulk.test") for _ in range(3)] == [[250], [250], [450]]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"code": 250}, "refuses with 4xx or 5xx, not with 250"),
        ({"code": 550, "at": "quit"}, "answers at connect, greeting, ehlo, auth, mail, rcpt, data, dot"),
        ({"code": "250 ok"}, "begins with a code from 400 to 599"),
        ({"code": 550, "at": "greeting", "sender": "x"}, "does not know the sender"),
        ({"code": 550, "at": "mail", "recipient": "x"}, "does not know the recipients"),
        ({"code": 550, "status": "4.1.1"}, "does not fit code 550"),
        ({"code": 550, "beyond_per_minute": -1}, "not -1"),
    ],
)
def test_a_reply_that_no_host_can_give_is_refused(arguments: dict[str, object], text: str) -> None:
    with pytest.raises(ValueError, match=text):
        HostReply(**arguments)  # type: ignore[arg-type]


@pytest.mark.slow
def test_refused_mail_is_reported_to_its_sender_and_not_lost(mesh: Mesh) -> None:
    mesh.answer("s1", HostReply(550, recipient="gone@example.org"))
    mesh.load("a", rate_mps=5, until=4, recipient="gone@example.org")
    mesh.load("a", rate_mps=5, until=4, recipient="bob@example.org")
    mesh.run(6)
    assert (mesh.lost, mesh.queued, mesh.doubled) == (0, 0, 0)
    assert mesh.bounced > 5
    assert mesh.delivered > 5
    assert mesh.bounced + mesh.delivered == mesh.accepted
    assert not any("gone" in name for name in mesh.ledger.deliveries)


@pytest.mark.slow
def test_mail_refused_after_the_dot_is_reported_too(mesh: Mesh) -> None:
    mesh.answer("s1", HostReply("554 this is spam", "dot", recipient="*@example.org"))
    mesh.load("a", rate_mps=5, until=2, even=True)
    mesh.run(8)
    assert (mesh.bounced, mesh.queued, mesh.delivered, mesh.lost) == (2, mesh.accepted - 2, 0, 0)


@pytest.mark.slow
def test_a_host_that_begins_to_refuse_at_its_greeting_holds_mail_until_it_accepts_again(mesh: Mesh) -> None:
    mesh.load("a", rate_mps=5, until=12)
    mesh.kill("s1", at=4)  # open connections would go on
    mesh.restart("s1", at=4)
    mesh.answer("s1", HostReply(421, "greeting"), at=4)
    mesh.answer("s1", at=10)
    mesh.run(9.9)
    assert mesh.throughput_mps(4.1, 9.9) == 0
    assert mesh.queued > 10
    assert mesh.run_until(lambda: mesh.queued == 0 and mesh.now > 12, 90)
    assert (mesh.delivered, mesh.lost, mesh.bounced) == (mesh.accepted, 0, 0)
    assert "s1 answers 421 4.7.1 Refused at greeting" in [text for _, text in mesh.events]


@pytest.mark.slow
def test_a_slow_reply_to_the_dot_delays_the_next_message_and_doubles_nothing() -> None:
    with Mesh(seed=1) as mesh:
        mesh.host("s1", reply_delay_s=2, connections_max=4)
        mesh.relay("a", exits=["s1"])
        mesh.load("a", rate_mps=10, until=4, even=True)
        mesh.run(8)
        assert mesh.throughput_mps(2, 8) <= 4 / 2 + 0.7, "four connections, each busy for two seconds"
        assert mesh.run_until(lambda: mesh.queued == 0, 30)
        assert (mesh.delivered, mesh.doubled) == (mesh.accepted, 0)


def test_only_hosts_have_replies(mesh: Mesh) -> None:
    with pytest.raises(MeshError, match="'a' is no host"):
        mesh.answer("a", HostReply(550))


@pytest.mark.slow
def test_replies_stand_in_files(tmp_path: Path) -> None:
    (tmp_path / "mesh.toml").write_text(
        """
        host = [{ name = "s1", cost = 5, replies = [{ code = 550, recipient = "r@gone.test" }] }]
        relay = [{ name = "a", exits = ["s1"] }]
        load = [{ relay = "a", rate_mps = 10, domain = "gone.test", until = 2 }]
        """
    )
    (tmp_path / "events.toml").write_text('event = [{ at = 1, do = "answer", what = "s1" }]')
    with build(load_mesh(tmp_path / "mesh.toml"), load_scenario(tmp_path / "events.toml")) as mesh:
        mesh.run(4)
        assert mesh.bounced > 2
        assert mesh.delivered > 2
        assert mesh.bounced + mesh.delivered == mesh.accepted


@pytest.mark.slow
def test_a_backup_carries_mail_only_while_the_other_host_is_away() -> None:
    with Mesh(seed=1) as mesh:
        mesh.host("s1", 20)
        mesh.host("s2", 20, backup=True)
        mesh.relay("a", exits=["s1", "s2"])
        mesh.load("a", 10, until=12)
        mesh.kill("s1", at=4)
        mesh.restart("s1", at=8)
        mesh.run(14)
        assert mesh.rates(0, 4)["s2"] == mesh.rates(10, 14)["s2"] == 0
        assert mesh.rates(5, 8)["s2"] > 5
        assert (mesh.lost, mesh.queued) == (0, 0)


@pytest.mark.slow
def test_relays_keep_to_the_limit_of_a_host_together() -> None:
    with Mesh(seed=1) as mesh:
        mesh.host("s1", messages_per_minute=30)
        mesh.relay("a", exits=["s1"])
        mesh.relay("b", exits=["s1"])
        for relay in "ab":
            mesh.load(relay, 1, until=40, even=True)
        mesh.run(60)
        assert 25 <= mesh.delivered <= 30
        assert mesh.ledger.attempts - mesh.ledger.transfers <= mesh.delivered + 2, (
            "nobody runs into 450 again and again"
        )


def test_a_slow_step_costs_its_time_in_each_session_or_message() -> None:
    with Mesh(seed=1) as mesh:
        mesh.host("s1", slow_steps={"rcpt": 1.5})
        mesh.relay("a", exits=["s1"])
        mesh.send("a", "ann@example.org", at=1)
        mesh.run(5)
        assert 1.5 < mesh.delay_s(100) < 2


@pytest.mark.parametrize("steps", [{"dot": 5}, {"helo": 5}, {"ehlo": 0}, {"ehlo": "5"}, {"ehlo": True}])
def test_a_slow_step_is_before_the_dot_and_takes_some_time(steps) -> None:
    with Mesh() as mesh, pytest.raises(MeshError, match="s1"):
        mesh.host("s1", slow_steps=steps)


@pytest.mark.parametrize(("messages", "is_refused"), [(3, False), (4, True)])
def test_a_host_defers_mail_beyond_its_limit_for_a_session(messages, is_refused) -> None:
    with Mesh(seed=1) as mesh:
        mesh.host("s1", hidden_session_messages_max=3, connections_max=1)
        mesh.relay("a", exits=["s1"])
        for number in range(messages):
            mesh.send("a", "ann@example.org", at=1 + number / 2)
        mesh.run(4)
        assert bool(mesh.throttled("s1")) == is_refused
