"""At a provider's rate, three nodes do as well as one."""

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh
from tests.long_form import for_release

pytestmark = pytest.mark.slow

NODES = "abc"


@pytest.fixture
def mesh():
    with Mesh(seed=1, queue=QueueSettings(copies=1), sample_s=0) as mesh:
        yield mesh


def start(mesh, *hosts):
    for node in NODES:
        mesh.relay(node, hosts)
    mesh.route("codes", ["codes.test"], hosts, priority="high")
    mesh.route("default", via=hosts)
    mesh.run(5)


def send_news(mesh, nodes, count, **envelope):
    for number in range(count):
        mesh.send(nodes[number % len(nodes)], ["ann@news.test"], at=mesh.now + number / 20, **envelope)
    mesh.run(count / 20 + 1)


def time_message(mesh, node, domain="codes.test", **envelope):
    """Send one message, and return the seconds until a host has it."""
    name = f"{node}-{mesh.accepted + 1}"
    sent_at = mesh.now
    mesh.send(node, [f"bob@{domain}"], **envelope)
    assert mesh.run_until(lambda: name in mesh.ledger.arrived, 30)
    return mesh.ledger.arrived[name] - sent_at


def list_users(mesh, host="main"):
    return [node for node in NODES if mesh.relays[node].edge_state(f"host:{host}") != "standby"]


def test_a_code_gets_the_next_turn_at_any_node_and_backlogs_stay_where_they_are(mesh):
    mesh.host("main", limits=["30/minute"], connections_max=3)
    start(mesh, "main")
    send_news(mesh, NODES, 60)
    mesh.run(15)
    assert max(time_message(mesh, node) for node in NODES) < 2.5
    assert mesh.ledger.transfers < 20
    assert not mesh.throttled("main")


@pytest.mark.parametrize("nodes", ["a", *for_release(NODES)])
def test_only_codes_use_the_backup_for_the_rest_of_a_minute_and_one_node_tests_the_host(mesh, nodes):
    mesh.host("main", hidden_limits=["15/minute"], reply_delay_s=0.2)
    mesh.host("spare", backup=True)
    start(mesh, "main", "spare")
    send_news(mesh, nodes, 75)
    assert max(time_message(mesh, node) for node in NODES) < 6
    mesh.run(72)
    assert len(mesh.ledger.by_host["spare"]) == 3
    assert len(mesh.ledger.by_host["main"]) == 30
    assert len(list_users(mesh)) == 1
    assert mesh.throttled("main") < 70


@pytest.mark.release
def test_tests_of_three_nodes_do_not_prolong_a_lock_out(mesh):
    mesh.host("main", hidden_limits=["10/minute"], lockout_s=30)
    start(mesh, "main")
    send_news(mesh, NODES, 18)
    assert mesh.run_until(lambda: mesh.delivered == 18, 110)


@pytest.mark.parametrize("key", ["limits", "hidden_limits"])
def test_mail_overflows_by_its_age_in_the_cluster(mesh, key):
    mesh.host("main", **{key: ["1/second"]})
    mesh.host("spare", cost=10)
    start(mesh, "main", "spare")
    for node in NODES:
        mesh.load(node, 1.5, since=mesh.now, until=mesh.now + 20)
    mesh.run(26)
    assert not mesh.queued
    assert mesh.delay_s(99) < 5.5
    assert mesh.ledger.transfers < mesh.delivered


def test_each_node_uses_its_own_link_before_and_after_a_backlog(mesh):
    mesh.host("main", limits=["6/second"])
    start(mesh, "main")
    assert list_users(mesh) == list(NODES)
    send_news(mesh, "b", 60)
    assert list_users(mesh.run(2)) == ["b"]
    assert list_users(mesh.run(12)) == list(NODES)


@pytest.mark.parametrize("fault", ["kill", "freeze", "cut off", "block", "block peer"])
def test_mail_goes_on_when_the_sole_user_fails(mesh, fault):
    mesh.host("main", limits=["3/second"])
    start(mesh, "main")
    send_news(mesh, "b", 60)
    assert list_users(mesh.run(3)) == ["b"]
    {
        "kill": lambda: mesh.kill("b"),
        "freeze": lambda: mesh.freeze("b", for_s=60),
        "cut off": lambda: mesh.partition(["b"], ["a", "c"]),
        "block": lambda: mesh.block("b", "main"),
        "block peer": lambda: mesh.block("a", "b"),
    }[fault]()
    assert time_message(mesh.run(4), "a") < 4
    assert not mesh.lost


def test_health_warns_for_as_long_as_the_only_host_throttles_all_mail(mesh):
    mesh.host("main", replies=[HostReply("450 4.7.1 Rate limit exceeded", "mail")])
    mesh.relay("a", ["main"])
    send_news(mesh, "a", 8)
    assert "throttled" in [finding.cause for finding in mesh.run(150).health()]


def test_single_messages_of_other_nodes_do_not_wait_for_the_backlog_of_the_sole_user(mesh):
    mesh.host("main", limits=["10/second"])
    start(mesh, "main")
    send_news(mesh, "b", 120)
    assert list_users(mesh) == ["b"]
    for _ in range(2):
        mesh.send("a", ["ann@shop.test"])
    assert time_message(mesh.run(0.2), "a", "shop.test") < 1


@pytest.mark.parametrize(("busy_nodes", "turns"), [("a", 1), (NODES, 7)])
def test_another_sender_does_not_wait_twice_for_a_newsletter_on_its_way_to_the_sole_user(mesh, busy_nodes, turns):
    mesh.host("main", limits=["30/minute"], connections_max=3)
    start(mesh, "main")
    send_news(mesh, busy_nodes, 48, sender="news@example.org")
    assert list_users(mesh.run(20)) == ["a"]
    delays_s = [time_message(mesh.run(5), "b", "shop.test", sender="shop@example.org") for _ in range(3)]
    assert max(delays_s[1:]) < 2.1 * turns


def test_no_more_mail_is_handed_to_a_sole_user_that_the_host_defers(mesh):
    mesh.host("main", limits=["30/minute"])
    start(mesh, "main")
    send_news(mesh, "a", 20)
    assert list_users(mesh.run(20)) == ["a"]
    mesh.answer("main", HostReply("451 4.3.0 Temporary local problem", "mail"))
    assert list_users(mesh.run(6)) == list(NODES)


def test_a_node_that_has_just_gone_on_standby_hands_over_its_mail_at_once(mesh):
    mesh.host("main", limits=["30/minute"], connections_max=3)
    start(mesh, "main")
    send_news(mesh, "a", 24)
    for number in range(4):
        mesh.send("bc"[number % 2], ["bob@shop.test"], at=mesh.now + 5.3 * number)
    assert mesh.run_until(lambda: list_users(mesh) == ["a"], 30)
    mesh.run(2)
    assert not mesh.relays["b"].read_queue()
    assert not mesh.relays["c"].read_queue()


def test_tests_for_a_refused_sender_leave_a_low_rate_to_the_other_mail(mesh):
    unverified = HostReply("550 5.7.1 The From address is not verified", "mail", sender="news@*")
    mesh.host("main", limits=["30/minute"], replies=[unverified])
    mesh.relay("a", ["main"])
    send_news(mesh, "a", 30, sender="shop@example.org")
    send_news(mesh, "a", 20, sender="news@example.org")
    delivered_before = mesh.run(8).delivered
    assert mesh.run(41).delivered - delivered_before >= 18  # of 20 turns


@pytest.mark.release
def test_a_newsletter_gets_no_more_turns_by_coming_through_two_nodes(mesh):
    mesh.host("main", limits=["30/minute"])
    start(mesh, "main")
    send_news(mesh, "ab", 60, sender="news@example.org")
    assert list_users(mesh.run(20)) == ["a"]
    names = {f"c-{mesh.accepted + number}" for number in range(1, 11)}
    for _ in names:
        mesh.send("c", ["bob@shop.test"], sender="shop@example.org")
    assert len(names & mesh.run(41).ledger.arrived.keys()) >= 9  # of 20 turns


def test_without_an_urgent_route_only_the_nodes_without_a_backlog_give_up_their_links(mesh):
    mesh.host("main", limits=["30/minute"])
    for node in NODES:
        mesh.relay(node, ["main"])
    send_news(mesh.run(5), "ab", 40)
    assert list_users(mesh.run(25)) == ["a", "b"]
    assert not mesh.ledger.transfers
