"""What a hop refuses is found by contrast: with other exits, and with the mail of others."""

from __future__ import annotations

from itertools import pairwise

from router.decision import Hop, HopKind, MailFacts, Standing
from router.links.refusals import FORGOTTEN_S, TRIAL_FIRST_S, TRIAL_MAX_S, UNTRIED_S, Refusals

A, B = Hop(HopKind.SMART_HOST, "a"), Hop(HopKind.SMART_HOST, "b")
CLASS = "rest"
NO = "554 5.7.1 no"


def mail(number: int, sender: str = "", *, refused_by: tuple[Hop, ...] = (), repeated: bool = False) -> MailFacts:
    return MailFacts(
        f"m{number}", sender or f"s{number}@example.org", (f"d{number}.example",), repeated, refused_by=refused_by
    )


def closed(now: float = 0.0) -> Refusals:
    """`A` refuses the class, as two messages show that `B` took."""
    refusals = Refusals()
    for number in (1, 2):
        refusals.note_refused(A, CLASS, mail(number), NO, now)
        refusals.note_accepted(B, CLASS, mail(number, refused_by=(A,)), now)
    assert refusals.refuses(A, CLASS)
    return refusals


def test_a_single_refusal_says_nothing_of_the_hop() -> None:
    refusals = Refusals()
    assert refusals.note_refused(A, CLASS, mail(1), NO, 0.0) == []
    assert not refusals.refuses(A, CLASS)


def test_what_another_exit_takes_twice_is_about_the_hop() -> None:
    refusals = Refusals()
    changes = []
    for number in (1, 2):
        changes += refusals.note_refused(A, CLASS, mail(number), NO, 0.0)
        changes += refusals.note_accepted(B, CLASS, mail(number, refused_by=(A,)), 0.0)
    assert [(change.hop, change.class_id, change.refusing, change.reply) for change in changes] == [
        (A, CLASS, True, NO)
    ]
    assert refusals.refuses(A, CLASS)
    assert not refusals.refuses(A, "other")
    assert refusals.describe(A, CLASS) == NO


def test_five_different_messages_in_a_row_are_about_the_hop_and_one_that_comes_back_is_not() -> None:
    refusals = Refusals()
    for _ in range(20):
        refusals.note_refused(A, CLASS, mail(1, repeated=True), NO, 0.0)
    assert not refusals.refuses(A, CLASS)
    for number in range(5):
        refusals.note_refused(A, CLASS, mail(number), NO, 0.0)
    assert refusals.refuses(A, CLASS)


def test_who_greylists_is_no_host_that_refuses() -> None:
    refusals = Refusals()
    for number in range(50):
        refusals.note_refused(A, CLASS, mail(number), "451 4.7.1 later", 0.0, for_now=True)
    assert not refusals.refuses(A, CLASS)
    assert refusals.standing(A, CLASS, mail(1), 0.0, 1.0) is Standing.UNKNOWN


def test_a_hop_that_takes_others_keeps_away_only_the_sender_that_it_refuses() -> None:
    refusals = Refusals()
    for number in range(4):
        refusals.note_refused(A, CLASS, mail(number, "ann@example.org"), NO, 0.0)
    refusals.note_accepted(A, CLASS, mail(9), 1.0)
    assert not refusals.refuses(A, CLASS)
    assert refusals.avoided([A, B], "ann@example.org", 2.0) == (A,)
    assert refusals.avoided([A, B], "bob@example.org", 2.0) == ()
    assert refusals.avoided([A, B], "ann@example.org", 2.0 + TRIAL_MAX_S) == (), "now and then it is tried"


def test_trials_are_single_messages_and_ever_rarer() -> None:
    refusals, now, number, trials = closed(), 0.0, 100, []
    same = ("d1.example",)  # something in common with what was refused
    while now < 200:
        now += 0.1
        number += 1
        one = MailFacts(f"m{number}", "x@example.org", same)
        if A in refusals.find_trial([A, B], CLASS, one, now):
            trials.append(now)
            refusals.begin_trial(A, CLASS, one.message, now)
            assert list(refusals.find_trial([A], CLASS, mail(number + 1), now)) == [], "one at a time"
            refusals.note_refused(A, CLASS, one, NO, now)
    pauses = [round(after - before, 3) for before, after in pairwise(trials)]
    assert 5 <= len(trials) <= 10
    assert pauses == sorted(pauses)
    assert TRIAL_FIRST_S <= pauses[0] < pauses[-1] <= TRIAL_MAX_S + 0.2


def test_mail_of_another_kind_is_tried_at_once_and_reopens_the_class() -> None:
    refusals = closed()
    stranger = mail(50)
    assert list(refusals.find_trial([A], CLASS, stranger, 0.1)) == [A]
    (change,) = refusals.note_accepted(A, CLASS, stranger, 7.0)
    assert (change.refusing, change.lasted_s) == (False, 7.0)
    assert not refusals.refuses(A, CLASS)


def test_without_mail_to_try_the_hop_is_trusted_again() -> None:
    refusals = closed()
    assert refusals.on_timer(TRIAL_FIRST_S + UNTRIED_S - 0.1) == []
    assert [change.refusing for change in refusals.on_timer(TRIAL_FIRST_S + UNTRIED_S)] == [False]
    assert not refusals


def test_old_refusals_are_no_evidence() -> None:
    refusals = Refusals()
    for number in range(20):
        refusals.note_refused(A, CLASS, mail(number), NO, number * (FORGOTTEN_S + 1))
    assert not refusals.refuses(A, CLASS)


def test_what_the_hop_does_with_others_is_its_standing() -> None:
    refusals = Refusals()
    refusals.note_refused(A, CLASS, mail(1), NO, 1.0)
    assert refusals.standing(A, CLASS, mail(1), 1.0, 2.0) is Standing.UNKNOWN
    refusals.note_refused(A, CLASS, mail(2), NO, 1.5)
    assert refusals.standing(A, CLASS, mail(1), 1.0, 2.0) is Standing.REFUSES_OTHERS
    refusals.note_accepted(A, CLASS, mail(3), 3.0)
    assert refusals.standing(A, CLASS, mail(1), 1.0, 4.0) is Standing.TAKES_OTHERS


def test_one_sender_who_writes_twice_to_one_domain_is_not_everybody() -> None:
    refusals = Refusals()
    one, again = (MailFacts(name, "ann@example.org", ("example.com",)) for name in ("m1", "m2"))
    refusals.note_refused(A, CLASS, one, NO, 1.0)
    refusals.note_refused(A, CLASS, again, NO, 2.0)
    assert refusals.standing(A, CLASS, again, 2.0, 6.0) is Standing.UNKNOWN


def test_a_hop_that_is_another_machine_begins_anew() -> None:
    refusals = closed()
    refusals.forget(A)
    assert not refusals


def test_a_host_that_refuses_everybody_is_not_asked_by_each_new_sender() -> None:
    refusals, hop, trials = Refusals(), Hop.parse("host:a"), 0
    for number in range(600):
        new, now = MailFacts(f"m{number}", f"s{number}@a.test", (f"d{number}.test",)), number / 10
        if not refusals.refuses(hop, "default") or any(refusals.find_trial([hop], "default", new, now)):
            refusals.begin_trial(hop, "default", new.message, now)
            refusals.note_refused(hop, "default", new, "554 5.7.1 no", now)
            trials += 1
    assert trials == 5 + 5, "five show it; then after 1, 2, 4, 8 and 16 s"
