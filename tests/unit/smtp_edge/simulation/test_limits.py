"""Whole relays in virtual time keep to the limits of a host, through restarts and partitions."""

import pytest

from router.decision import Hop
from smtp_edge.simulation import HostReply, Mesh, MeshError
from tests.long_form import for_release

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_a_quota_holds_through_a_crash_and_a_partition_and_waiting_mail_leaves_when_it_has_room() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("s", limits=["40/70 seconds"])
        for name in "ab":
            mesh.relay(name, ["s"])
            mesh.load(name, 2, until=15, even=True)
        mesh.kill("a", at=3)
        mesh.restart("a", at=4)
        mesh.partition(["a"], ["b"], at=7)
        mesh.heal(at=18)
        mesh.run(35)
        assert 38 <= mesh.delivered <= 40
        assert "has used" in mesh.relays["b"].node.problems.current()[0].text
        assert mesh.run_until(lambda: mesh.delivered == mesh.accepted, 55)
        assert (mesh.throttled("s"), mesh.lost) == (0, 0)


def test_a_used_up_quota_sends_mail_to_the_backup_of_another_relay() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("s", limits=["5/day"])
        mesh.host("spare", backup=True)
        mesh.relay("a", ["s"])
        mesh.relay("b", ["s", "spare"])
        mesh.load("a", 1, until=8, even=True)
        assert mesh.run_until(lambda: mesh.delivered == mesh.accepted >= 7, 20)
        assert (mesh.ledger.count_of("s", 0), mesh.throttled("s")) == (5, 0)


def test_a_burst_is_sent_at_a_hidden_rate_and_on_hidden_connections() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("s", hidden_limits=["5/second"], hidden_connections_max=3, reply_delay_s=0.3)
        mesh.relay("a", ["s"])
        mesh.load("a", 100, until=1, even=True)
        assert mesh.run_until(lambda: mesh.delivered == mesh.accepted > 90, 30)
        assert mesh.throttled("s") < 60


def test_a_message_that_meets_a_rate_waits_for_the_host_and_not_for_the_retry_schedule() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("s", hidden_limits=["1/5 seconds"])
        mesh.relay("a", ["s"])
        for _ in range(2):
            mesh.send("a", "ann@example.org")
        assert mesh.run_until(lambda: mesh.delivered == 2, 7)


def test_one_message_that_is_always_throttled_does_not_hold_up_the_others() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("s", replies=[HostReply(451, "mail", sender="eve@*", text="Sending rate exceeded")])
        mesh.relay("a", ["s"])
        mesh.load("a", 1, until=1.5, even=True, sender="eve@client.test")
        mesh.load("a", 10, since=2, until=12, even=True)
        mesh.run(14)
        assert mesh.delivered >= 99
        assert mesh.delay_s(90, since=2) < 1


def test_a_wrong_limit_is_refused() -> None:
    with Mesh() as mesh, pytest.raises(MeshError, match="limits of s: '14/s' is not a limit"):
        mesh.host("s", hidden_limits=["14/s"])


def test_messages_that_were_in_flight_during_a_crash_count_towards_the_quota() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("s", limits=["10/hour"], reply_delay_s=2)
        mesh.relay("a", ["s"])
        mesh.load("a", 40, since=5.05, until=5.45, even=True)
        mesh.kill("a", at=5.5)
        mesh.restart("a", at=6)
        mesh.run(30)
        assert mesh.accepted > 10 >= mesh.delivered > 0
        assert mesh.throttled("s") == 0


def test_recipients_that_the_host_has_refused_do_not_use_up_a_quota() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("s", limits=["5 recipients/day"], replies=[HostReply(450, "rcpt", recipient="later*")])
        mesh.relay("a", ["s"])
        mesh.send("a", ["ann@example.org", "later1@example.org", "later2@example.org"])
        mesh.run(1)
        assert mesh.relays["a"].node.engine.limits.quotas["host:s recipients/day"].used == 1


def send_burst_to_one_of_three(mesh: Mesh, count: int) -> None:
    for name in "abc":
        mesh.relay(name, ["s"])
    mesh.load("a", count / 2, until=2, even=True)


@pytest.mark.release
def test_a_burst_stays_at_its_relay_if_the_hidden_rate_is_the_accounts() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("s", hidden_limits=["20/second"], reply_delay_s=0.25)
        send_burst_to_one_of_three(mesh, 400)
        mesh.load("b", 1, since=2, until=15)
        assert mesh.run_until(lambda: mesh.delivered == mesh.accepted >= 400, 26)
        assert mesh.ledger.transfers < 60
        assert "(the limit is the account's)" in mesh.relays["a"].node.engine.limits.describe(Hop.parse("host:s"))


@pytest.mark.release
@pytest.mark.parametrize(
    ("limit", "count", "within_s"), [("10/second", 400, 19), *for_release(("100/30 seconds", 290, 25))]
)
def test_a_burst_uses_all_relays_if_the_hidden_rate_is_for_each_address(limit: str, count: int, within_s: int) -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("s", hidden_address_limits=[limit], reply_delay_s=0.25)
        send_burst_to_one_of_three(mesh, count)
        assert mesh.run_until(lambda: mesh.delivered >= 0.95 * count, within_s)


def test_a_relay_waits_while_another_has_all_connections_of_a_host() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("s", hidden_connections_max=1, reply_delay_s=0.5)
        for relay in "ab":
            mesh.relay(relay, ["s"])
            mesh.load(relay, 30, until=1, even=True)
        assert mesh.run_until(lambda: mesh.delivered == mesh.accepted > 50, 36)
        assert mesh.throttled("s") < 100
