"""Whole relays in virtual time prefer the cheap provider, overflow to the dear one, and share exits among routes."""

import pytest

from smtp_edge.simulation import HostReply
from tests.long_form import for_release

pytestmark = pytest.mark.slow

LAYOUTS = {
    "everywhere": {"a": ["cheap", "dear"], "b": ["cheap", "dear"]},
    "cheap at one relay": {"a": ["dear"], "b": ["cheap", "dear"]},
    "dear at one relay": {"a": ["cheap"], "b": ["cheap", "dear"]},
    "both at another relay": {"a": [], "b": ["cheap", "dear"]},
    "each at another relay": {"a": [], "b": ["cheap"], "c": ["dear"]},
}
layouts = pytest.mark.parametrize("layout", LAYOUTS)


def build(mesh, layout, *, overflow_after_s=3.0, share=0.0, limits=()):
    mesh.host("cheap", 10, reply_delay_s=0.2, limits=limits)
    mesh.host("dear", 30, reply_delay_s=0.1, cost=10, share=share)
    mesh.route("default", overflow_after_s=overflow_after_s)
    for name, exits in LAYOUTS[layout].items():
        mesh.relay(name, exits)


def burst(mesh, relay, count, domain="example.org"):
    for number in range(count):
        mesh.send(relay, [f"ann@{domain}"], at=0.5 * number / count)


def finish(mesh, limit_s):
    assert mesh.run(0.6).run_until(lambda: mesh.delivered == mesh.accepted, limit_s - 0.6)
    assert (mesh.ledger.steps_back, mesh.ledger.revisits) == (0, 0)
    return mesh.ledger.count_of("dear", 0)


@layouts
def test_the_dear_provider_gets_only_what_the_cheap_one_cannot_send_in_time(mesh, layout):
    build(mesh, layout, overflow_after_s=10)
    burst(mesh, "a", 160)
    assert 35 <= finish(mesh, 13) <= 65  # the last messages also wait at the next relay and inside the host


@layouts
def test_a_standby_gets_its_share_and_no_more(mesh, layout):
    build(mesh, layout, share=0.1)
    mesh.load("a", 6, until=10, even=True)
    mesh.run(10)
    assert finish(mesh, 2) == 6


@pytest.mark.parametrize("fault", ["kill", "silence"])
def test_the_dear_provider_takes_over_and_the_cheap_one_gets_its_mail_back(mesh, fault):
    build(mesh, "cheap at one relay", overflow_after_s=3600)
    mesh.load("a", 2, until=45, even=True)
    getattr(mesh, fault)("cheap", at=3)
    mesh.restart("cheap", at=33)
    mesh.run(45)
    assert (mesh.rates(0, 3)["dear"], mesh.rates(39, 45)["dear"]) == (0, 0)
    assert mesh.rates(4 if fault == "kill" else 25, 33)["dear"] >= 1.8
    assert (mesh.queued, mesh.lost) == (0, 0)


def test_the_dear_provider_takes_over_when_the_quota_at_another_relay_is_used_up(mesh):
    build(mesh, "each at another relay", overflow_after_s=3600, limits=["10/day"])
    mesh.load("a", 4, until=8, even=True)
    assert mesh.run(10).delivered == mesh.accepted
    assert mesh.ledger.count_of("cheap", 0) == 10


@pytest.mark.parametrize(
    "routes",
    [
        {"x": ("a", 100), "xy": ("a", 100), "xyz": ("a", 100)},
        *for_release({"x": ("a", 100), "xy": ("b", 100), "xyz": ("c", 100)}, {"xy": ("a", 190), "yz": ("b", 110)}),
    ],
    ids=["at one relay", "at different relays", "crossing"],
)
def test_routes_that_share_exits_finish_together(mesh, routes):
    for name in "xyz":
        mesh.host(name, 10, reply_delay_s=0.1)
    for name in "abc":
        mesh.relay(name, ["x", "y", "z"])
    for name in routes:
        mesh.route(name, [f"{name}.test"], list(name))
    for name, (relay, count) in routes.items():
        burst(mesh, relay, count, f"{name}.test")
    finish(mesh, 12)


@pytest.mark.parametrize("layout", ["everywhere", *for_release("cheap at one relay", "each at another relay")])
def test_a_cheap_provider_that_is_slow_but_takes_any_number_of_messages_keeps_its_mail(mesh, layout):
    mesh.host("cheap", reply_delay_s=4)
    mesh.host("dear", reply_delay_s=0.1, cost=10)
    for name, exits in LAYOUTS[layout].items():
        mesh.relay(name, exits)
    mesh.load("a", 3, until=40, even=True)
    assert mesh.run(40).rates(20, 40)["dear"] == 0


def test_one_message_does_not_take_all_of_a_low_rate_limit_from_the_other_relays(mesh):
    mesh.host("cheap", limits=["30/minute"])
    mesh.host("dear", cost=10)
    for name in "abc":
        mesh.relay(name, ["cheap", "dear"])
    for number in range(15):
        mesh.send("abc"[number % 3], ["ann@example.org"], at=10 + 3 * number)
    assert mesh.run(56).delivered == 15
    assert mesh.ledger.count_of("dear", 0) == 0


def test_a_relay_that_starts_uses_no_backup_before_it_has_heard_of_the_other_exits(mesh):
    mesh.host("main", 2)
    mesh.host("spare", backup=True)
    mesh.relay("a", ["spare"])
    mesh.relay("b", ["main"])
    burst(mesh, "a", 30)
    mesh.kill("a", at=2)
    mesh.restart("a", at=3)
    assert mesh.run(10).shares()["spare"] == 0
    mesh.kill("a")
    mesh.kill("b")
    mesh.restart("a", at=11)
    assert mesh.run(10).relays["a"].unfinished() == []


def test_a_share_does_not_pile_up_inside_a_host_that_is_too_slow_for_it(mesh):
    mesh.host("main")
    mesh.host("spare", 1 / 3, cost=10, share=0.2)
    mesh.relay("a", ["main", "spare"])
    mesh.load("a", 5, until=30, even=True)
    assert mesh.run(45).delay_s(100) < 12


@pytest.mark.release
def test_mail_does_not_pile_up_inside_a_cheap_provider_that_takes_one_message_a_second(mesh):
    mesh.host("cheap", 1, reply_delay_s=0.2)
    mesh.host("dear", 6, reply_delay_s=0.1, cost=10)
    for name in "abc":
        mesh.relay(name, ["cheap", "dear"])
        burst(mesh, name, 80)
    assert mesh.run(1).run_until(lambda: mesh.delivered == 240, 42)


def test_the_first_refused_message_reaches_the_backup_at_a_peer_that_has_not_heard_of_the_refusal(mesh):
    mesh.host("main")
    mesh.host("spare", backup=True)
    mesh.relay("a", ["main"])
    mesh.relay("b", ["spare"])
    mesh.load("a", 4, since=3, until=4, even=True)
    mesh.answer("main", HostReply("554 5.7.1 this account is paused", at="dot"), at=5)
    mesh.send("a", ["ann@example.org"], at=6)
    mesh.run(8)
    assert (mesh.taken("b", "spare"), mesh.ledger.transfers) == (1, 1)
