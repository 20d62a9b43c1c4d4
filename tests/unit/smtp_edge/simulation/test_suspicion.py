"""What a node only infers from some messages keeps no other mail from its last host."""

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh
from tests.unit.smtp_edge.simulation.one_provider import APP, build, count_attempts, count_taken, find_longest_s, send

pytestmark = pytest.mark.slow

UNKNOWN_WORDS = "554 Expected disposition, got ="
UNVERIFIED = "550 5.7.1 The From address is not verified"


@pytest.fixture
def mesh():
    with Mesh(seed=1, sample_s=0, queue=QueueSettings(copies=1)) as mesh:
        yield mesh


@pytest.mark.release
@pytest.mark.parametrize(("nodes", "keys"), [("a", {}), ("abc", {}), ("a", {"connections_max": 3})])
def test_a_domain_that_hangs_at_rcpt_holds_up_no_other_mail(mesh, nodes, keys):
    build(mesh, nodes, **keys)
    mesh.hang("main", "rcpt", recipient="*@dead.test")
    send(mesh, "r{}@dead.test", 60, nodes=nodes)
    others = send(mesh, "r{}@fine.test", 30, 1.5, nodes=nodes)
    assert find_longest_s(mesh, others) < 15
    assert "main leaves mail unanswered for dead.test" in str(mesh.health())
    mesh.recover("main")
    assert mesh.run(30).delivered == 90


@pytest.mark.parametrize("sender", [APP, "app{}@example.org"])
def test_mail_that_is_refused_in_unknown_words_holds_up_no_other_mail(mesh, sender):
    build(mesh, replies=[HostReply(UNKNOWN_WORDS, "dot", recipient="buyer*")])
    send(mesh, "buyer{}@fine.test", 40, sender=sender)
    assert find_longest_s(mesh, send(mesh, "r{}@fine.test", 10, 2)) < 2


@pytest.mark.release
@pytest.mark.parametrize("sender", [APP, "app{}@example.org"])
def test_a_host_that_refuses_everything_in_unknown_words_gets_each_message_once_and_few_repeats(mesh, sender):
    build(mesh, replies=[HostReply(UNKNOWN_WORDS, "dot")])
    send(mesh, "r{}@fine.test", 50, sender=sender)
    assert 50 < count_attempts(mesh.run(120)) < 62
    assert "CRITICAL" in str(mesh.health()).upper()
    mesh.answer("main")
    assert (mesh.run(60).delivered, mesh.bounced) == (50, 0)


def test_a_host_that_says_that_the_account_is_paused_gets_only_tests(mesh):
    build(mesh, replies=[HostReply("554 Sending paused for this account", "dot")])
    send(mesh, "r{}@fine.test", 50, 0.2)
    assert count_attempts(mesh) < 10


def test_the_tagged_addresses_of_a_sender_share_its_cap(mesh):
    build(mesh, has_backup=True, replies=[HostReply(UNKNOWN_WORDS, "dot", sender="news*")])
    send(mesh, "r{}@fine.test", 120, sender="news+r{}=fine.test@example.org")
    send(mesh, "r{}@fine.test", 5, 1)
    assert (count_taken(mesh, "main"), count_taken(mesh, "spare")) == (5, 100)


def test_the_tagged_addresses_of_an_unverified_sender_are_suspended_together(mesh):
    build(mesh, has_backup=True, replies=[HostReply(UNVERIFIED, "mail")])
    send(mesh, "r{}@fine.test", 40, 0.2, sender="news+r{}=fine.test@example.org")
    assert count_taken(mesh, "spare") == 40
    assert count_attempts(mesh) < 8


@pytest.mark.parametrize("has_backup", [False, True])
def test_an_unverified_address_neither_stops_a_similar_one_nor_bounces_because_of_it(mesh, has_backup):
    build(mesh, has_backup=has_backup, replies=[HostReply(UNVERIFIED, "mail", sender=APP)])
    send(mesh, "r{}@fine.test", 5)
    similar = send(mesh, "r{}@fine.test", 20, 2, sender="app+shop@example.org")
    assert find_longest_s(mesh, similar) < 1
    assert (count_taken(mesh, "main"), mesh.bounced) == (20, 0)


def test_a_backup_that_refuses_customers_bounces_nothing_while_the_main_host_is_down(mesh):
    build(mesh, has_backup=True)
    mesh.answer("spare", HostReply("554 Message rejected: Email address is not verified.", "dot", recipient="buyer*"))
    mesh.kill("main")
    for _ in range(10):
        send(mesh, "buyer@fine.test", 1, 1.5)
        send(mesh, "team@fine.test", 1, 1.5)
    mesh.restart("main")
    assert (mesh.run(10).delivered, mesh.bounced) == (20, 0)


def test_each_of_three_hangs_costs_as_little_as_the_first(mesh):
    build(mesh, has_backup=True)
    for _ in range(3):
        mesh.hang("main", "rcpt", until=mesh.now + 20)
        assert find_longest_s(mesh, send(mesh, "r@fine.test", 1, 100)) < 8


def test_one_slow_domain_among_others_moves_only_its_own_mail_to_the_backup(mesh):
    build(mesh, has_backup=True)
    mesh.hang("main", "rcpt", recipient="*@dead.test")
    for _ in range(3):
        send(mesh, "r@dead.test", 1)
        send(mesh, "r@fine.test", 5, 2)
    assert (count_taken(mesh, "main"), count_taken(mesh, "spare")) == (15, 3)


def test_the_end_of_a_hang_is_noticed_although_all_mail_waits_in_dead_sessions(mesh):
    build(mesh)
    mesh.hang("main", "rcpt", until=mesh.now + 30, delay_s=900)
    send(mesh, "r@d{}.test", 8, 3)
    assert mesh.run(20).delivered == 8


@pytest.mark.slow
def test_mail_leaves_its_dead_sessions_when_a_silent_domain_answers_again():
    with Mesh(queue=QueueSettings(copies=1), sample_s=0) as mesh:
        mesh.host("main")
        mesh.relay("a", ["main"])
        mesh.hang("main", "rcpt", recipient="*@dead.test", delay_s=1e6, until=60)
        mesh.load("a", 0.2, until=80, even=True)
        for at in (12, 18, 24, 70):
            mesh.send("a", "ann@dead.test", at=at)
        assert mesh.run(85).queued == 0


@pytest.mark.parametrize("connections_max", [2, 3])
def test_the_tests_of_a_silent_domain_leave_a_connection_to_other_mail(mesh, connections_max):
    mesh.host("main", reply_delay_s=0.05, connections_max=connections_max)
    mesh.relay("a", ["main"])
    mesh.hang("main", "rcpt", recipient="*@dead.test", delay_s=1e6, until=80)
    mesh.load("a", 40, since=5, until=5.5, domain="dead.test", even=True)
    mesh.load("a", 0.5, until=110, even=True)
    mesh.run(115)
    assert max(mesh.ledger.delays(20, 80, mesh.now)) < 2
    assert mesh.queued == 0


def test_mail_for_a_single_domain_leaves_soon_after_a_short_hang(mesh):
    mesh.host("main")
    mesh.relay("a", ["main"])
    mesh.hang("main", "rcpt", since=10, until=22, delay_s=1e6)
    mesh.load("a", 0.5, until=26, even=True)
    assert mesh.run(32).queued == 0


def test_health_names_a_working_host_that_has_caught_old_mail(mesh):
    mesh.host("main")
    mesh.relay("a", ["main"])
    mesh.hang("main", "dot", recipient="*@dead.test", delay_s=1e6)
    mesh.send("a", "ann@dead.test", at=10)
    mesh.load("a", 0.2, until=100, even=True)
    assert "main leaves some mail unanswered" in str(mesh.run(100).health(notes=True))
