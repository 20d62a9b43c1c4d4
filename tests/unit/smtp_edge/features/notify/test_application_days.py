"""People hear when an application's mail does not get out. `bench notices` plays more such days."""

import pytest

from smtp_edge.sinks.api import TempFail
from tests.long_form import for_release
from tests.support.simulation.application_days import play_application_day
from tests.support.simulation.applications import Application, Applications
from tests.support.simulation.constants import patch_constant
from tests.support.simulation.on_call import HOUR, MINUTE, open_site

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [4, *for_release(1, 12, 15, 16, 17, 19, 23, 30, 34, 38, 47)])
def test_a_drawn_day(seed):
    day = play_application_day(seed)
    assert not day.mistakes, day.describe()
    assert day.posts


def test_a_client_that_was_turned_away_is_resolved_by_its_mail_at_any_node_and_not_by_silence():
    with open_site(nodes=2, is_plain=True) as site:
        site.run_until(2 * MINUTE)
        billing = Application("billing", "192.0.2.1", verdict=TempFail("Try again later"))
        applications = Applications(site, billing)
        for _ in range(9):  # mx1 gets five
            applications.send(billing, "example.net")
        site.run_until(10 * MINUTE)
        site.restart()
        site.run_until(HOUR + 10 * MINUTE)
        assert site.titles == ["WARNING: a client is turned away"]
        billing.verdict = None
        applications.send(billing, "example.net")  # to mx2
        site.run_until(HOUR + 16 * MINUTE)
        assert site.titles[1:] == ["RESOLVED: a client is turned away"]


@pytest.mark.parametrize(("count", "is_stranger", "levels"), [(5, False, [1]), (4, False, []), (5, True, [])])
def test_five_own_messages_that_a_host_keeps_deferring_warn_after_15_minutes(count, is_stranger, levels):
    with open_site(is_plain=True) as site:
        site.refuse("ses", "451 4.7.1 Try again later", "mail", sender="billing@*")
        site.send_until(18 * MINUTE)
        until = site.mesh.now + count + 0.5
        site.mesh.load("mx1", 1, sender="billing@example.org", even=True, until=until, stranger=is_stranger)
        site.run_until(14 * MINUTE)
        assert (site.mesh.queued, site.mesh.health()) == (count, [])
        site.run_until(17 * MINUTE)
        assert [finding.level for finding in site.mesh.health()] == levels


def test_a_run_of_one_senders_bounces_is_not_resolved_by_the_mail_of_others():
    with open_site(is_plain=True, has_chat=True) as site:
        site.refuse("ses", "550 5.1.1 User unknown", "rcpt", recipient="*@big.example")
        site.send_until(3 * MINUTE, 20, "user{}@big.example", "billing@example.org")
        site.run_until(6 * MINUTE)
        site.send_until(40 * MINUTE)
        site.run_until(40 * MINUTE)
        assert site.posts[0].title == "WARNING: ses refuses several messages"
        assert not any("RESOLVED" in post.body for post in site.posts)


def test_a_sender_whose_mail_has_bounced_is_not_resolved_when_the_bounces_grow_old():
    with open_site(is_plain=True) as site, patch_constant("control.health.failure_shares.PERIOD_S", 15 * MINUTE):
        site.refuse("ses", "554 Transaction failed: Duplicate header 'Subject'.", sender="billing@*")
        for _ in range(5):
            site.send(sender="billing@example.org")
            site.mesh.run(5)
            site.send()
            site.mesh.run(5)
        site.run_until(40 * MINUTE)
        assert (site.mesh.health(), len(site.notices)) == ([], 1)
        assert "Duplicate header" in site.notices[0].body
        site.refuse("ses")
        site.send(sender="billing@example.org")
        site.run_until(45 * MINUTE)
        assert site.titles[1].startswith("RESOLVED")
