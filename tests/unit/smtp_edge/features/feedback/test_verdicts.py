"""When an address is dead and for how long, and when its domain has an outage instead."""

import pytest

from smtp_edge.base.replies.failures import join_failure, read_failure
from smtp_edge.features.feedback.suppression import Entry, Origin
from smtp_edge.features.feedback.verdicts import Sign
from tests.support.parts.samples import ANN, WORDINGS
from tests.unit.smtp_edge.features.feedback.deciders import DAY_S, HOUR_S, Deciders

PEOPLE = [f"user{number}@big.test" for number in range(40)]


@pytest.mark.parametrize("wording", WORDINGS)
@pytest.mark.parametrize(("name", "is_dead"), [("Ann", True), ("bob", False), ("jo.ann", False), ("ann2", False)])
def test_words_deny_only_the_address_that_they_name(wording, name, is_dead):
    failure = read_failure(join_failure(wording.format(name=name, address=f"{name}@example.net")), ANN)
    assert (failure.about, failure.is_unknown_user) == ("recipient", is_dead)


@pytest.mark.parametrize(
    ("words", "is_dead"),
    [
        ("550 5.1.1", True),
        ("550 5.1.1 <ann@example.net> recipient rejected", True),
        ("550 5.1.1 Sorry, no mailbox here by that name", True),
        ("550 5.1.1 Relay not allowed for <ann@example.net>", False),
        ("550 5.1.1 Directory lookup timed out", False),
        ("550 5.1.1 Zustellung derzeit nicht erlaubt", False),
        ("550 5.1.1 User unknown, or you are not permitted to post", False),
        ("550 5.2.2 Invalid mailbox", False),
        ("550 5.1.1 User unknown " + "x " * 250 + "bob@example.net", False),
    ],
    ids=range(9),
)
def test_words_must_name_no_other_cause(words, is_dead):
    assert read_failure(join_failure(words), ANN).is_unknown_user is is_dead


@pytest.mark.parametrize(
    ("addition", "is_dead"),
    [
        ("[mx7.example.com] 4Xk9Lm2Pq-ab.12", True),
        ("Please check the spelling, and see https://example.com/help/bounces", True),
        ("relay=[192.0.2.7]", True),
        ("Adresse invalide", True),
        ("in virtual alias table", True),
        ("(in reply to RCPT TO command)", True),
        ("(LDAP is down)", False),
        ("The From address does not exist", False),
        ("during a migration", False),
        ("reason=quota", False),
        ("Weiterleitung fehlgeschlagen", False),
        ("(generated from ann@example.net)", False),
        ("or access denied", False),
        ("<bob@[192.0.2.7]>", False),
        ("for bob%40example.com", False),
        ("for bob at example.com", False),
        ("Please try again later", False),
        ("<450 4.1.1>", False),
        ("(5.1.8)", False),
    ],
)
def test_a_denial_counts_only_if_the_rest_of_the_words_is_understood(addition, is_dead):
    for wording in WORDINGS:
        words = f"{wording.format(name='ann', address=ANN)}; {addition}"
        assert read_failure(words, ANN).is_unknown_user is is_dead, words


def play(cluster, steps):
    signs = {"bounce": Sign.BOUNCE, "refuse": Sign.REFUSAL, "listed": Sign.LISTED}
    for step in steps.split(", "):
        verb, _, address = step.partition(" ")
        if verb == "take":
            cluster.take(address or ANN)
        elif verb == "wait":
            cluster.now_s += (cluster.count_hours(ANN) + 2) * HOUR_S
        elif verb == "complain":
            cluster.nodes[0].note_complaint(ANN, "provider", "", cluster.now_s)
        else:
            cluster.fail(address or ANN, signs[verb])
        cluster.review()
    return round(cluster.count_hours(ANN))


@pytest.mark.parametrize(
    ("steps", "hours"),
    [
        ("bounce", 4),
        ("bounce, bounce, listed", 4),
        ("bounce, wait, bounce", 16),
        ("bounce, wait, listed, wait, refuse", 64),
        ("bounce, wait, " * 5 + "bounce", 720),
        ("bounce, wait, bounce, wait, take, bounce", 4),
        ("listed", 0),
        ("bounce, wait, take, listed", 0),
        ("bounce, complain", 720),
        ("complain, bounce, take", 720),
        ("refuse, take bob@example.net, refuse", 4),
        ("refuse, take bob@other.test, refuse", 4),
        ("refuse, take, refuse", 0),
        ("refuse, take bob@example.net, refuse, take", 0),
        ("refuse, take bob@example.net, refuse, wait, refuse", 16),
        ("refuse, take bob@example.net, refuse, wait, take, refuse", 0),
        ("take bob@example.net, refuse, refuse", 0),
        ("take bob@example.net, refuse, take bob@other.test, refuse", 0),
        ("refuse, refuse bob@example.net, take bob@other.test, refuse", 0),
        ("refuse, wait, refuse", 4),
        ("take, refuse, wait, refuse", 0),
    ],
)
def test_the_term_follows_from_what_came_before(steps, hours):
    assert play(Deciders(1, suppress_complaints=True), steps) == hours


@pytest.mark.parametrize(
    ("keys", "hours"), [({"suppress_first_s": 0}, 720), ({"suppress_s": 3600}, 1), ({"suppress_s": 0}, 0)]
)
def test_the_keys_set_the_first_term(keys, hours):
    assert play(Deciders(**keys), "bounce, complain") == hours


def test_a_message_that_is_refused_twice_counts_once():
    cluster = Deciders(1)
    message = cluster.offer(ANN)
    for _ in range(2):
        cluster.deny(message, Sign.REFUSAL)
        cluster.take("bob@example.net")
    assert cluster.count_hours(ANN) == 0


@pytest.mark.parametrize("order", [(0, 1, 0), (1, 0, 0)])
def test_reports_confirm_once_in_any_order(order):
    cluster = Deciders()
    play(cluster, "bounce, wait")
    messages = [cluster.take(ANN), cluster.take(ANN)]
    for number in order:
        cluster.deny(messages[number])
    assert round(cluster.count_hours(ANN)) == 16


def test_a_removal_wins_over_a_clock_that_was_ahead_and_over_a_late_report():
    cluster = Deciders(1)
    message = cluster.take(ANN)
    now_s = cluster.now_s
    suppression = cluster.nodes[0].suppression
    suppression.apply(*suppression.plan_entry(ANN, Entry(Origin.OPERATOR, "", ""), now_s + DAY_S, now_s + 500), now_s)
    suppression.apply(*suppression.plan_removal(ANN, now_s), now_s)
    cluster.deny(message)
    assert cluster.count_hours(ANN) == 0


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("sign", [Sign.BOUNCE, Sign.REFUSAL])
@pytest.mark.parametrize(
    ("known", "denied", "passing", "is_outage"),
    [(40, 10, 0, True), (40, 6, 4, True), (40, 9, 0, False), (40, 12, 12, False), (0, 30, 0, False)],
)
def test_an_outage_needs_most_of_ten_addresses_that_took_mail_before(nodes, sign, known, denied, passing, is_outage):
    cluster = Deciders(nodes)
    cluster.fail("gone@big.test")
    for address in PEOPLE[:known]:
        cluster.take(address)
    cluster.now_s += 600
    for address in PEOPLE[:denied]:
        cluster.fail(address, sign)
    for address in PEOPLE[denied : denied + passing]:
        cluster.take(address)
    cluster.review()
    assert cluster.list_outages() == (["big.test"] if is_outage else [])
    suppressed = list(filter(cluster.count_hours, PEOPLE))
    assert suppressed == ([] if is_outage or sign is Sign.REFUSAL else PEOPLE[:denied])
    assert cluster.count_hours("gone@big.test")


def test_dead_addresses_that_got_two_messages_are_no_outage():
    cluster = Deciders()
    for message in reversed([cluster.take(address) for address in PEOPLE * 2]):
        cluster.deny(message)
    cluster.review()
    assert all(map(cluster.count_hours, PEOPLE))


def test_an_outage_lasts_until_the_domain_takes_mail_again():
    cluster = Deciders()
    for act in (cluster.take, *[cluster.fail] * 8, cluster.take):
        for address in PEOPLE:
            act(address)
        cluster.review()
        assert not any(map(cluster.count_hours, PEOPLE))
        cluster.now_s += HOUR_S
    cluster.fail(PEOPLE[0])
    cluster.review()
    assert (round(cluster.count_hours(PEOPLE[0])), cluster.list_outages()) == (4, [])
