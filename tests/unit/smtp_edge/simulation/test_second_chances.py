"""Mail that has failed once gets every way out, and so does mail for MX hosts."""

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh
from tests.long_form import for_release
from tests.unit.smtp_edge.simulation.one_provider import APP, build, count_attempts, count_taken, find_longest_s, send

pytestmark = pytest.mark.slow

PAUSED = "554 Sending paused for this account"
LOCAL_PROBLEM = "451 4.3.0 Temporary local problem"


@pytest.fixture
def mesh(request):
    with Mesh(seed=1, sample_s=0, queue=QueueSettings(copies=1, **getattr(request, "param", {}))) as mesh:
        yield mesh


slow_retries = pytest.mark.parametrize("mesh", [{"retry_first_s": 600}], indirect=True, ids=["slow retries"])


def build_two_routes(mesh, nodes, reply):
    mesh.route("invoices", ["invoices.test"], ["main"])
    mesh.route("default", via=["main"])
    build(mesh, nodes, replies=[reply])


@slow_retries
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("nodes", ["a", "ab"])
@pytest.mark.parametrize("reply", [PAUSED, LOCAL_PROBLEM])
def test_waiting_mail_leaves_when_its_host_accepts_another_route_at_any_node(mesh, reply, nodes, count):
    build_two_routes(mesh, nodes, HostReply(reply, "dot"))
    send(mesh, "r{}@invoices.test", count)
    mesh.run(35).answer("main")
    send(mesh, "r@fine.test", 1, 6, nodes=nodes[-1])
    assert (mesh.queued, mesh.bounced) == (0, 0)


@slow_retries
@pytest.mark.parametrize("nodes", ["a", "ab"])
def test_a_route_that_stays_refused_is_woken_only_once_by_the_mail_of_another(mesh, nodes):
    build_two_routes(mesh, nodes, HostReply(PAUSED, "dot", recipient="*@invoices.test"))
    send(mesh, "r{}@invoices.test", 2)
    send(mesh.run(35), "r{}@fine.test", 20, 5, nodes=nodes[-1])
    assert count_attempts(mesh) - 20 == 4


@slow_retries
def test_greylisted_mail_keeps_its_schedule_when_the_host_returns(mesh):
    build(mesh, greylist_s=300)
    send(mesh, "r@fine.test", 1, 1)
    mesh.kill("main")
    send(mesh, "other@fine.test", 1, 3)
    before = count_attempts(mesh)
    mesh.restart("main")
    assert count_attempts(mesh.run(10)) == before + 1


@slow_retries
def test_mail_beyond_a_quota_leaves_when_a_spare_at_another_node_is_back(mesh):
    mesh.host("main", limits=["2/day"])
    mesh.host("spare", cost=10)
    mesh.relay("a", ["main"])
    mesh.relay("b", ["spare"])
    mesh.kill("spare", at=3)
    send(mesh.run(6), "r{}@fine.test", 6, 1)
    mesh.run(25).restart("spare")
    assert mesh.run(6).delivered == 6


@pytest.mark.parametrize("mesh", [{"active_max": 20}], indirect=True)
@pytest.mark.parametrize("sender", [APP, "accounts@example.org"])
def test_a_retry_takes_its_turn_during_a_backlog(mesh, sender):
    build(mesh, limits=["30/minute"], replies=[HostReply(LOCAL_PROBLEM, "dot")])
    reset = send(mesh, "reset@fine.test", 1, 1, sender=sender)
    mesh.answer("main")
    send(mesh, "r{}@fine.test", 60)
    assert find_longest_s(mesh.run(25), reset) < 20


def test_a_retry_that_hangs_does_not_hold_up_the_others(mesh):
    build(mesh, replies=[HostReply("450 4.2.0 Mailbox busy")])
    send(mesh, "hangs@fine.test", 1, 4)
    other = send(mesh, "r@fine.test", 1, 1)
    mesh.answer("main")
    mesh.hang("main", "rcpt", recipient="hangs@*")
    assert find_longest_s(mesh.run(20), other) < 15


@pytest.mark.parametrize("healing", ["main", *for_release("spare")])
@pytest.mark.parametrize("reply", [LOCAL_PROBLEM, "450 4.1.2 Domain not found", "550 5.7.1 Sender not verified"])
def test_mail_that_two_providers_at_different_nodes_have_refused_finds_the_one_that_heals(mesh, reply, healing):
    for node, host in (("a", "main"), ("b", "spare")):
        mesh.host(host, replies=[HostReply(reply, "rcpt")])
        mesh.relay(node, [host])
    send(mesh.run(6), "r@fine.test", 1, 45)
    mesh.answer(healing)
    while mesh.queued and mesh.now < 400:
        mesh.run(10)
    assert mesh.delivered == 1


@pytest.mark.parametrize(
    ("reply", "others_count", "warns"),
    [
        (LOCAL_PROBLEM, 0, True),
        (LOCAL_PROBLEM, 1, False),
        *for_release(("450 Greylisted", 0, False), ("452 4.2.2 Full", 0, False)),
    ],
)
def test_health_warns_if_a_host_has_deferred_a_routes_only_message_for_five_minutes(mesh, reply, others_count, warns):
    build(mesh, replies=[HostReply(reply, recipient="bad@*")])
    send(mesh, "bad@fine.test", 1, 1)
    send(mesh, "r@fine.test", others_count)
    assert not mesh.run(280).health()
    assert ("main has taken no mail of default" in str(mesh.run(40).health())) == warns


def build_direct(mesh, nodes, via):
    mesh.host("spare")
    for number in range(16):
        mesh.mx(f"site{number}", [f"d{number}.test"])
    for node in nodes:
        mesh.relay(node, ["spare"])
    mesh.route("default", via=via)
    mesh.run(6)


OTHER_WAYS = pytest.mark.parametrize(("nodes", "via"), [("a", ["mx", "spare"]), ("ab", ["mx"])])


@OTHER_WAYS
def test_mail_does_not_wait_behind_the_test_of_a_dead_domain(mesh, nodes, via):
    build_direct(mesh, nodes, via)
    mesh.block("a", "site0")
    send(mesh, "r@d0.test", 1, 15)
    later = send(mesh, "r{}@d0.test", 10, 1)
    tests_count = 0 if "b" in nodes else 1  # a node that has reached no MX host leaves the domain to its peer
    assert sum(find_longest_s(mesh, [name]) > 1 for name in later) == tests_count


@OTHER_WAYS
def test_a_node_that_reaches_no_mx_host_sends_new_domains_another_way(mesh, nodes, via):
    build_direct(mesh, nodes, via)
    for number in range(16):
        mesh.block("a", f"site{number}")
    send(mesh, "r@d{}.test", 3)
    later = send(mesh.run(15), "r@d1{}.test", 6, 1)
    assert sum(find_longest_s(mesh, [name]) > 3 for name in later) == 1
    assert "port 25" in str(mesh.run(30).health())
    mesh.unblock("a", "site5")
    send(mesh, "r@d5.test", 1, 8)
    assert (count_taken(mesh, "site5"), mesh.health()) == (1, [])


def test_dead_domains_send_no_other_mail_to_the_fallback(mesh):
    build_direct(mesh, "a", ["mx", "spare"])
    for number in range(5):
        mesh.silence(f"site{number}")
    send(mesh, "r@d{}.test", 5)
    send(mesh.run(15), "r@d1{}.test", 6, 0.001)
    assert (count_taken(mesh.run(3), "spare"), mesh.delivered) == (5, 11)
