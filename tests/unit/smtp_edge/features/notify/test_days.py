"""At a site with real times, the notices that arrive by mail are true. `bench notices` plays more such days."""

import pytest
from msgspec.structs import replace

from router.decision import Hop
from router.limits.limit import parse_limit
from tests.bench.benchmarks.incidents import INCIDENTS
from tests.long_form import FULL, for_release
from tests.support.simulation.on_call import APP, CANARY, MINUTE, OPERATOR, PAUSED, open_site
from tests.support.simulation.on_call_days import DENIED, FAULTS, play_calm_hours, play_day

pytestmark = pytest.mark.slow

SET_ASIDE = "WARNING: ses delivers no test messages and is set aside"


@pytest.fixture
def site():
    with open_site() as site:
        site.run_until(2 * MINUTE)
        yield site


@pytest.fixture
def plain_site():
    with open_site(is_plain=True) as site:
        site.send_until(MINUTE, 10)
        site.run_until(2 * MINUTE)
        yield site


def list_findings(site):
    return [(finding.cause, finding.level) for finding in site.mesh.health(notes=True)]


def set_ses_aside(site):
    site.send_until(20 * MINUTE)
    site.delay_s["ses"] = lambda to: None if to == CANARY else 2
    site.run_until(22 * MINUTE)
    assert site.titles == [SET_ASIDE]


def test_the_days_have_the_faults_of_the_published_incidents():
    assert INCIDENTS.keys() <= FAULTS.keys()


@pytest.mark.parametrize("seed", [17, *for_release(2, 4, 6, 7, 10, 11, 14, 18, 19, 20, 22, 23, 24)])
def test_a_drawn_day(seed):
    day = play_day(seed)
    assert not day.mistakes, day.describe()
    assert bool(day.letters) is not day.fault.is_blip


def test_calm_hours_tell_nothing():
    calm = play_calm_hours(24 if FULL else 2, seed=1)
    assert (calm.titles, calm.at_spare) == ([], 0)


def test_a_pause_that_only_canaries_meet_is_told_as_a_refusal_and_ends_with_a_canary(site):
    site.refuse("ses", PAUSED)
    site.run_until(75 * MINUTE)
    assert site.titles == ["WARNING: ses refuses mail"]
    assert "Sending paused" in site.notices[0].body
    assert "Mail now leaves through sendgrid." in site.notices[0].body
    site.reload()
    site.restart()
    site.run_until(90 * MINUTE)
    assert (len(site.notices), list_findings(site)) == (1, [("exit-refusing", 1)])
    site.refuse("ses")
    site.run_until(102 * MINUTE)
    assert (site.titles[1:], list_findings(site)) == (["RESOLVED: ses refuses mail"], [])


@pytest.mark.parametrize("count", [1, 3])
def test_the_end_of_a_hang_of_the_only_provider_is_told_five_minutes_after_it_takes_mail(plain_site, count):
    site = plain_site
    site.mesh.hang("ses", "dot")
    for _ in range(count):
        site.send()
    site.run_until(6 * MINUTE)
    assert ("notify-fails", 1) in list_findings(site)
    site.mesh.recover("ses")
    site.send()
    site.run_until(13 * MINUTE)
    assert (site.titles, list_findings(site)) == (["RESOLVED: ses does not answer"], [])


def test_an_outage_soon_after_a_pause_is_told_and_each_ends_by_its_own_evidence(site):
    site.refuse("ses", PAUSED)
    site.send_until(2 * MINUTE + 3, 1)
    site.run_until(4 * MINUTE)
    site.reload()
    site.mesh.run(20)
    site.mesh.kill("ses")
    site.send()
    site.run_until(7 * MINUTE)
    assert site.titles == ["WARNING: ses refuses mail", "WARNING: ses is down"]
    site.mesh.restart("ses")
    site.refuse("ses")
    site.send_until(9 * MINUTE, 30)
    site.run_until(15 * MINUTE)
    assert "".join(notice.body for notice in site.notices).count("RESOLVED.") == 2
    assert list_findings(site) == []


def test_a_test_message_at_one_node_ends_the_note_about_a_pause_at_another():
    async def send_test(node):
        link = node.engine.link(Hop.parse("host:ses"))
        await node.courier.send(link, "test", APP, [OPERATOR], b"Subject: test\r\n\r\n")

    with open_site(nodes=2) as site:
        site.run_until(2 * MINUTE)
        site.refuse("ses", PAUSED, recipient="*@example.net")
        for _ in range(3):
            site.mesh.send("mx2", "ann@example.net", sender=APP)
        site.run_until(9 * MINUTE)
        assert list_findings(site) == [("exit-untested", 0)]
        site.mesh.relays["mx1"].order(send_test)
        site.run_until(16 * MINUTE)
        assert (site.titles[-1], list_findings(site)) == ("RESOLVED: ses refuses mail", [])


def test_bounces_to_an_address_that_does_not_exist_are_only_a_note_and_no_run_of_refusals(plain_site):
    site = plain_site
    site.refuse("ses", "550 5.1.1 User unknown", "rcpt", recipient="no*")
    for name in ("nobody", "nobody", "ann", "nobody", "nobody"):
        site.send(name + "{}@example.net", sender="noreply@example.org")
        site.mesh.run(5)
    site.run_until(6 * MINUTE)
    assert (site.titles, list_findings(site)) == ([], [("bounce-held", 0)])


def test_a_quota_that_stops_mail_is_told_as_worse_than_one_that_runs_out():
    with open_site(is_plain=True, has_chat=True) as site:
        site.run_until(2 * MINUTE)
        (relay,) = site.mesh.relays.values()
        host = replace(relay.settings.smart_host[0], limits=(parse_limit("10/day"),))
        relay.reload(replace(relay.settings, smart_host=(host,)))
        for count, until in ((8, 6 * MINUTE), (4, 10 * MINUTE)):
            site.mesh.run(1)
            for _ in range(count):
                site.send()
            site.run_until(until)
    assert [post.body.partition(":")[0] for post in site.posts] == ["WARNING", "WARNING, worse than before"]
    assert site.posts[1].title == "WARNING: the quota of ses is used up, and mail waits"


def test_no_other_host_is_promised_where_there_is_none(plain_site):
    site = plain_site
    site.refuse("ses", "554 Message rejected: Email address is not verified", sender="shop@*")
    site.send_until(3 * MINUTE, 15, sender="shop@example.org")
    site.run_until(5 * MINUTE)
    assert site.notices[0].body.endswith("Mail is still offered to ses; no other host can take what fails there.\n")


def test_a_host_that_is_set_aside_again_after_a_mistaken_undrain_is_told_again(site):
    site.send_until(45 * MINUTE)
    set_ses_aside(site)

    async def undrain(node):
        assert node.canaries.release("ses", "ann")

    site.mesh.relays["mx1"].order(undrain)
    site.run_until(45 * MINUTE)
    assert site.titles == [SET_ASIDE] * 2
    assert site.notices[1].body.startswith("WARNING: ses is set aside again")


def test_a_refused_sender_stays_a_note_until_its_own_mail_passes(site):
    site.refuse("ses", "554 Message rejected: Email address is not verified", sender="shop@*")
    site.send_until(6 * MINUTE, 30, sender="shop@example.org")
    site.send_until(40 * MINUTE)
    site.run_until(15 * MINUTE)
    site.restart()
    site.run_until(25 * MINUTE)
    assert (site.titles, list_findings(site)) == (["WARNING: ses refuses a sender"], [("exit-untested", 0)])
    assert "Authorise the sender" in site.notices[0].body
    site.mesh.kill("ses")
    site.run_until(28 * MINUTE)
    site.mesh.restart("ses")
    site.run_until(35 * MINUTE)
    assert site.titles[1:] == ["WARNING: ses is down", "RESOLVED: ses is down"]
    assert "Still untested, and perhaps not over: ses refuses a sender" in site.notices[2].body
    site.refuse("ses")
    site.send(sender="shop@example.org")
    site.run_until(42 * MINUTE)
    assert (site.titles[3:], list_findings(site)) == (["RESOLVED: ses refuses a sender"], [])


def test_a_partial_fault_does_not_end_with_the_mail_and_lapses_with_its_host(site):
    site.refuse("ses", DENIED, recipient="receipt*")
    site.send_until(12 * MINUTE, 20)
    site.send_until(12 * MINUTE, 40, "receipt{}@example.net")
    site.run_until(14 * MINUTE)
    site.restart()
    site.run_until(25 * MINUTE)
    assert (site.titles, list_findings(site)) == (["WARNING: ses refuses a part of the mail"], [("exit-untested", 0)])
    (relay,) = site.mesh.relays.values()
    routes = tuple(replace(route, via=("sendgrid",)) for route in relay.settings.route)
    relay.reload(replace(relay.settings, smart_host=relay.settings.smart_host[1:], route=routes))
    site.run_until(35 * MINUTE)
    assert (len(site.notices), list_findings(site)) == (1, [])


def test_an_outage_ends_with_an_answer_although_the_host_has_refused_a_part_of_the_mail_before(site):
    site.refuse("ses", DENIED, recipient="receipt*")
    site.send_until(8 * MINUTE, 10)
    site.send_until(8 * MINUTE, 20, "receipt{}@example.net")
    site.run_until(9 * MINUTE)
    site.mesh.kill("ses")
    site.send()
    site.run_until(12 * MINUTE)
    site.mesh.restart("ses")
    site.run_until(20 * MINUTE)
    assert site.titles[1:] == ["WARNING: ses is down", "WARNING: ses refuses a part of the mail"]
    assert 'The earlier warning "ses is down" has ended.' in site.notices[2].body


def test_malformed_recipients_do_not_blame_their_sender(site):
    site.refuse("ses", "554 Transaction failed: Illegal address", recipient="bad*")
    for _ in range(4):
        site.send("bad{}@example.net")
    site.run_until(6 * MINUTE)
    assert site.notices
    assert "Authorise" not in site.notices[0].body


@pytest.mark.parametrize("delay_s", [20 * MINUTE, None], ids=["late", "lost"])
def test_mail_is_called_lost_only_if_canaries_stay_away_whichever_process_has_sent_them(site, delay_s):
    site.send_until(60 * MINUTE, 90)
    site.delay_s["ses"] = lambda _: delay_s
    site.run_until(20 * MINUTE)
    site.restart()
    site.run_until(42 * MINUTE)
    del site.delay_s["ses"]
    site.run_until(60 * MINUTE)
    assert [title.partition(":")[0] for title in site.titles] == ["WARNING", "RESOLVED"]
    assert ("may be lost" in site.notices[1].body) is (delay_s is None)
    assert any(finding.doubtful_mail for finding in site.mesh.health(notes=True)) is (delay_s is None)


def test_a_host_that_is_set_aside_takes_a_notice_as_the_last_one_and_another_repeats_it(site):
    set_ses_aside(site)
    assert "suppression list" in site.notices[0].body
    taken = len(site.taken["ses"])
    site.mesh.kill("sendgrid")
    site.send_until(25 * MINUTE)
    site.run_until(30 * MINUTE)
    assert [(letter.host, letter.title[:8]) for letter in site.letters[1:]] == [("ses", "CRITICAL")]
    assert len(site.taken["ses"]) == taken
    site.mesh.restart("sendgrid")
    site.run_until(33 * MINUTE)
    (repeat,) = site.letters[2:]
    assert repeat.host == "sendgrid"
    assert "You may have got this before" in repeat.body


def test_a_host_that_is_set_aside_and_drained_takes_no_notice(site):
    set_ses_aside(site)
    site.mesh.drain("ses")
    site.mesh.kill("sendgrid")
    site.run_until(27 * MINUTE)
    assert len(site.letters) == 1
    assert ("notify-fails", 1) in list_findings(site)


@pytest.mark.parametrize("gap_s", [30, *for_release(5 * MINUTE)])
def test_a_main_host_that_refuses_all_mail_because_of_a_rate_is_told_although_the_spare_takes_it(site, gap_s):
    site.refuse("ses", "450 4.2.1 You are sending too many emails too fast.", "rcpt")
    site.send_until(22 * MINUTE, gap_s)
    site.run_until(16 * MINUTE)
    assert site.titles == []
    assert ("exit-refusing", 1) in list_findings(site)
    site.run_until(22 * MINUTE)
    assert site.titles == ["WARNING: ses refuses mail"]
    assert "too fast" in site.notices[0].body


def test_a_drain_of_the_only_node_is_told_only_when_it_outlasts_an_upgrade(plain_site):
    (name,) = plain_site.mesh.relays
    plain_site.mesh.drain(name)
    plain_site.run_until(11 * MINUTE)
    assert plain_site.titles == []
    plain_site.run_until(15 * MINUTE)
    assert plain_site.titles == ["CRITICAL: no node accepts mail"]
