"""Whole relays on a provider's bad day: good mail does not bounce, and bad mail does not reach a second provider."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from router.settings import RouterSettings
from smtp_edge.config.sections.replies import ReplySettings
from smtp_edge.simulation import HostReply, Mesh, read_mesh
from smtp_edge.testing.faults import Stage

pytestmark = pytest.mark.slow

PAUSED, VIRUS, ODD = "554 this account is paused", "550 5.7.1 a virus was found", "554 5.7.0 rule 17 says so"
APP, TO = "app@client.test", "ann@example.org"
without_moves = pytest.mark.parametrize("mesh", [RouterSettings(unexplained_moves_max=0)], indirect=True)


@pytest.fixture
def mesh(request) -> Iterator[Mesh]:
    with Mesh(seed=1, sample_s=0, router=getattr(request, "param", None)) as made:
        yield made


def build(mesh: Mesh, *replies: HostReply, backup: bool = False, relays: str = "a") -> None:
    """Declare the provider, and a separate host for bounces, which would otherwise count as accepted mail."""
    mesh.host("provider", replies=replies)
    mesh.host("home")
    exits = ["provider", "spare"] if backup else ["provider"]
    if backup:
        mesh.host("spare", backup=True)
    mesh.route("home", ["client.test"], ["home"])
    mesh.route("out", ["*"], exits)
    for name in relays:
        mesh.relay(name, exits=[*exits, "home"])


def send(mesh: Mesh, count: int, *, sender: str = APP, to: str = TO, relay: str = "a", gap_s: float = 0.1) -> None:
    for number in range(count):
        mesh.send(relay, [to], sender=sender, at=mesh.now + 0.01 + number * gap_s)


def taken(mesh: Mesh, host: str) -> int:
    return len(mesh.ledger.by_host.get(host, ()))


def problems(mesh: Mesh) -> str:
    return "\n".join(f"{it.critical} {it.text} {it.advice}" for it in mesh.relays["a"].node.findings.current())


@pytest.mark.parametrize("at", ["greeting", "ehlo", "auth", "mail", "rcpt", "data", "dot"])
def test_the_backup_carries_the_mail_of_a_paused_account_whatever_the_stage(mesh: Mesh, at: Stage) -> None:
    build(mesh, HostReply(PAUSED, at), backup=True)
    send(mesh, 6)
    mesh.run(3)
    assert (taken(mesh, "spare"), mesh.bounced) == (6, 0)


def test_with_one_provider_mail_waits_is_reported_and_leaves_when_the_quota_is_back(mesh: Mesh) -> None:
    build(mesh, HostReply("550 5.4.5 daily sending quota exceeded", "data"))
    send(mesh, 20)
    mesh.run(100)
    assert (mesh.queued, mesh.bounced) == (20, 0)
    assert "True provider refuses mail: 550 5.4.5 daily sending quota exceeded" in problems(mesh)
    assert "(about account" in problems(mesh)
    mesh.answer("provider")
    assert mesh.run_until(lambda: mesh.delivered == 20, 90)


def test_viruses_never_reach_the_backup_and_bounce_once_good_mail_passes(mesh: Mesh) -> None:
    build(mesh, HostReply(VIRUS, "dot", sender="infected@*"), backup=True)
    send(mesh, 8, sender="infected@client.test")
    mesh.run(35)
    assert (mesh.bounced, mesh.queued) == (2, 6)
    assert "has refused several messages in a row" in problems(mesh)
    send(mesh, 1)
    mesh.run(3)
    assert (mesh.bounced, taken(mesh, "provider"), taken(mesh, "spare"), problems(mesh)) == (8, 1, 0, "")


def test_a_restart_does_not_let_more_mail_of_a_misread_run_bounce(mesh: Mesh) -> None:
    build(mesh, HostReply(VIRUS, "dot"))
    send(mesh, 5)
    mesh.run(2)
    mesh.kill("a")
    mesh.restart("a")
    mesh.run(1)
    send(mesh, 2)
    mesh.run(15)
    assert (mesh.bounced, mesh.queued) == (2, 5)


@without_moves
def test_one_senders_unknown_run_waits_until_an_entry_explains_it(mesh: Mesh) -> None:
    build(mesh, HostReply(ODD, "dot"), backup=True)
    send(mesh, 6)
    mesh.run(20)
    assert (mesh.queued, taken(mesh, "spare")) == (6, 0)
    assert 'text = ["says so"]' in problems(mesh)
    relay = mesh.relays["a"]
    relay.reload(replace(relay.settings, reply=(ReplySettings("account", ("says so",)),)))
    mesh.run(2)
    assert (taken(mesh, "spare"), mesh.bounced) == (6, 0)


@without_moves
def test_an_unknown_refusal_among_good_mail_bounces_at_its_retry(mesh: Mesh) -> None:
    build(mesh, HostReply(ODD, "rcpt", recipient="odd@*"), backup=True)
    send(mesh, 1, to="odd@example.org")
    send(mesh, 4, gap_s=1)
    mesh.run(15)
    assert (mesh.bounced, taken(mesh, "provider"), taken(mesh, "spare")) == (1, 4, 0)


def test_a_refused_sender_does_not_delay_others(mesh: Mesh) -> None:
    build(mesh, HostReply("550 sender address not verified", "mail", sender="new@*"))
    send(mesh, 30, sender="new@client.test", gap_s=0.01)
    send(mesh, 5)
    mesh.run(1.5)
    assert (mesh.delivered, mesh.bounced, mesh.ledger.attempts) == (5, 0, pytest.approx(9, abs=2))
    assert "provider refuses mail from new@client.test" in problems(mesh)


def test_other_relays_learn_of_a_paused_account_and_its_mail_does_not_wander(mesh: Mesh) -> None:
    build(mesh, HostReply(PAUSED, "dot"), relays="abc")
    send(mesh, 2)
    mesh.run(3)
    send(mesh, 5, relay="b")
    mesh.run(5)
    assert mesh.ledger.attempts == 2
    mesh.run(60)
    assert (mesh.ledger.transfers, mesh.queued) == (0, 7)
    mesh.answer("provider")
    assert mesh.run_until(lambda: mesh.delivered == 7, 120)


def test_the_mail_of_one_relay_tests_the_held_exit_of_another(mesh: Mesh) -> None:
    mesh.host("provider", replies=[HostReply("550 your IP is on a blocklist", "rcpt")])
    mesh.host("spare", backup=True)
    mesh.relay("front", exits=["spare"])
    mesh.relay("back", exits=["provider"])
    mesh.load("front", rate_mps=2, sender=APP, even=True)
    mesh.run(10)
    assert (mesh.bounced, mesh.delivered) == (0, pytest.approx(20, abs=2))
    mesh.answer("provider")
    assert mesh.run_until(lambda: taken(mesh, "provider") > 3, 30)


def test_a_permanent_reply_about_the_rate_bounces_nothing_and_spares_the_backup(mesh: Mesh) -> None:
    build(mesh, HostReply("550 too many messages per minute", "dot", beyond_per_minute=5), backup=True)
    send(mesh, 8)
    assert mesh.run_until(lambda: mesh.delivered == 8, 150)
    assert (mesh.bounced, taken(mesh, "spare")) == (0, 0)


def test_a_file_can_give_a_whole_reply(tmp_path: Path) -> None:
    (tmp_path / "mesh.toml").write_text(
        f'[[host]]\nname = "s"\nreplies = [{{ reply = "{VIRUS}", at = "dot" }}]\n[[relay]]\nname = "a"\nexits = ["s"]\n'
    )
    with read_mesh(tmp_path / "mesh.toml") as mesh:
        send(mesh, 1)
        assert mesh.run(2).relays["a"].counters.failed >= 1


@pytest.mark.parametrize(("reply", "at"), [("421 suspicious content", "dot"), ("421 mailbox is full", "rcpt")])
def test_a_421_that_blames_the_message_does_not_open_the_backup(mesh: Mesh, reply: str, at: Stage) -> None:
    build(mesh, HostReply(reply, at, recipient="bad@*"), backup=True)
    send(mesh, 6, to="bad@example.org", gap_s=1)
    mesh.run(15)
    assert (mesh.queued, taken(mesh, "spare")) == (6, 0)


@pytest.mark.parametrize(
    ("reply", "at"), [(PAUSED, "mail"), (PAUSED, "dot"), ("451 4.3.0 local error", "rcpt"), (ODD, "mail")]
)
def test_a_later_refusal_for_another_reason_does_not_send_viruses_to_the_backup(
    mesh: Mesh, reply: str, at: Stage
) -> None:
    build(mesh, HostReply(VIRUS, "dot"), backup=True)
    send(mesh, 5)
    mesh.run(2)
    mesh.answer("provider", HostReply(reply, at))
    mesh.run(15)
    mesh.kill("a")
    mesh.restart("a")
    send(mesh, 2, sender="other@client.test", gap_s=2)
    mesh.run(30)
    assert (mesh.queued, taken(mesh, "spare")) == (3, 2)
    assert " wait " in problems(mesh)


def test_an_entry_releases_mail_whose_refusal_was_misread_as_content(mesh: Mesh) -> None:
    build(mesh, HostReply(f"{VIRUS}, id 4711", "dot"), backup=True)
    send(mesh, 5)
    mesh.run(2)
    mesh.answer("provider", HostReply(f"{VIRUS}, id a815", "dot"))
    relay = mesh.relays["a"]
    relay.reload(replace(relay.settings, reply=(ReplySettings("account", ("virus was found",)),)))
    mesh.run(45)
    assert (taken(mesh, "spare"), mesh.bounced) == (3, 2)


@pytest.mark.parametrize("paused", [True, False])
def test_refused_content_stays_with_its_provider_when_a_drain_hands_it_to_another_relay(
    mesh: Mesh, paused: bool
) -> None:
    build(mesh, HostReply(VIRUS, "dot"), backup=True, relays="ab")
    send(mesh, 5)
    mesh.run(2)
    if paused:
        mesh.answer("provider", HostReply(PAUSED, "mail"))
    mesh.drain("a")
    mesh.run(30)
    assert (len(mesh.relays["b"].unfinished()), taken(mesh, "spare"), mesh.bounced) == (3, 0, 2)
    mesh.answer("provider")
    assert mesh.run_until(lambda: taken(mesh, "provider") == 3, 90)


def test_a_single_message_that_waits_after_an_unknown_5yz_is_reported(mesh: Mesh) -> None:
    build(mesh, HostReply(ODD, "dot"))
    send(mesh, 1)
    mesh.run(5)
    assert "False 1 were refused with 5xx, and wait" in problems(mesh)


def test_one_slow_search_of_a_small_queue_does_not_hide_stuck_mail(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    build(mesh, HostReply("451 4.3.0 local error", recipient="later@*"), HostReply(ODD, "dot"))
    mesh.run(1)
    store = mesh.relays["a"].node.store
    count_stuck = store.count_stuck

    async def count_slowly():
        await asyncio.sleep(0.1)
        return await count_stuck()

    monkeypatch.setattr(store, "count_stuck", count_slowly)
    send(mesh, 1, to="later@example.org")
    mesh.run(4)
    send(mesh, 1)
    mesh.run(4)
    assert "1 were refused with 5xx" in problems(mesh)
