"""Bad mail raises no alarm, and real trouble still does. `bench notices --ordinary` plays more days."""

import pytest

from smtp_edge.base.monitoring.causes import NOTE
from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh
from tests.long_form import for_release
from tests.support.simulation.bad_mail_days import play_ordinary_day
from tests.support.simulation.on_call import HOUR, MINUTE, open_site
from tests.unit.smtp_edge.simulation.one_provider import build

pytestmark = pytest.mark.slow

UNKNOWN = "550 Policy code 23"
DENIED = "554 5.7.1 Relay access denied"
NOT_VERIFIED = "550 The From address is not verified"


def list_warnings(mesh: Mesh) -> list[str]:
    return [item.cause for relay in mesh.relays.values() for item in relay.node.findings.latest if item.level]


def send_three_typos(site):
    for number in range(3):
        site.send(f"typo@gone{number}.example", at=site.mesh.now + 2 + 10 * number)


@pytest.mark.parametrize("seed", [4, *for_release(1, 6, 9, 14, 20, 26, 30)])
def test_an_ordinary_day_is_quiet(seed):
    day = play_ordinary_day(seed)
    assert day.bounced
    assert not day.mistakes, day.describe()


@pytest.mark.parametrize(("reply", "is_plain"), [(DENIED, True), *for_release((DENIED, False), (UNKNOWN, False))])
def test_typos_that_all_hosts_refuse_are_a_note_until_they_bounce(reply, is_plain):
    with open_site(is_plain=is_plain) as site:
        for host in ("ses",) if is_plain else ("ses", "sendgrid"):
            site.refuse(host, reply, "rcpt", recipient="typo*")
        send_three_typos(site)
        site.send_until(MINUTE, 4)
        site.run_until(2 * MINUTE)
        site.send_until(85 * MINUTE, 2 * MINUTE)
        while site.mesh.now < 58 * MINUTE:
            site.mesh.run(MINUTE)
            assert [(item.cause, item.level) for item in site.mesh.health(notes=True)].count(("mail-refused", NOTE))
        site.run_until(85 * MINUTE)
        assert (site.mesh.bounced, site.titles, site.taken["sendgrid"]) == (3, [], [])


def test_a_refusal_is_a_warning_when_nothing_has_passed_for_a_quarter_of_an_hour():
    with open_site(is_plain=True) as site:
        site.refuse("ses", UNKNOWN, recipient="typo*")
        site.send("typo@example.net")
        site.run_until(14 * MINUTE)
        assert list_warnings(site.mesh) == []
        site.run_until(17 * MINUTE)
        assert list_warnings(site.mesh) == ["mail-refused"]


def test_a_wrong_last_recipient_is_a_note_from_the_start():
    with Mesh(seed=1, sample_s=0, queue=QueueSettings(copies=1)) as mesh:
        build(mesh, replies=[HostReply(UNKNOWN, "rcpt", recipient="typo*")])
        mesh.send("a", ["ann@example.net", "typo@example.net"])
        for _ in range(30):
            mesh.run(1)
            assert mesh.health() == []
        assert [finding.cause for finding in mesh.health(notes=True)] == ["mail-refused"]


def test_mail_that_passes_at_another_node_counts():
    with open_site(nodes=2, is_plain=True) as site:
        first, second = site.mesh.relays
        site.refuse("ses", UNKNOWN, recipient="typo*")
        site.mesh.send(first, "typo@example.net")
        site.mesh.send(second, "ann@example.net", at=5 * MINUTE)
        site.run_until(17 * MINUTE)
        assert (site.mesh.queued, list_warnings(site.mesh)) == (1, [])


def test_a_refused_sender_is_a_warning_although_an_older_typo_is_not():
    with open_site(is_plain=True) as site:
        site.refuse("ses", UNKNOWN, recipient="typo*")
        site.send("typo@example.net", sender="once@example.org")
        site.send_until(5 * MINUTE, 20)
        site.run_until(2 * MINUTE)
        assert (site.mesh.queued, list_warnings(site.mesh)) == (1, [])
        site.refuse("ses", NOT_VERIFIED, sender="new@example.org")
        site.send(sender="new@example.org")
        site.run_until(4 * MINUTE)
        assert list_warnings(site.mesh) == ["mail-refused"]


def test_refused_mail_hides_no_other_old_mail_and_is_a_warning_after_two_hours():
    with open_site(is_plain=True) as site:
        server = site.mesh._topology.hosts["ses"]
        site.refuse("ses", "451 4.7.1 Greylisted", "rcpt", recipient="grey*")
        grey = server.replies
        site.refuse("ses", DENIED, "rcpt", recipient="typo*")
        server.replies = (*server.replies, *grey)
        site.send("typo@example.net", sender="once@example.org")
        site.send("grey@example.net", at=20 * MINUTE)
        site.send_until(2.1 * HOUR, 5 * MINUTE)
        for minutes, causes in [(70, []), (85, ["mail-waits"]), (125, ["mail-refused", "mail-waits"])]:
            site.run_until(minutes * MINUTE)
            assert sorted(list_warnings(site.mesh)) == causes
