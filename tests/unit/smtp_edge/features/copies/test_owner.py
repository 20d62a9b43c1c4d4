"""When the owner of a queue may send its mail, and when its clients get their reply, one condition at a time."""

from __future__ import annotations

import math

import pytest

from gossip.linkstate import NodeId
from smtp_edge.features.copies.capture import CopiedMessage, QueueChanges
from smtp_edge.features.copies.owner import ENDS_MAX, FRESH_S, SLOWEST_BYTES_PER_S, Owner
from smtp_edge.features.copies.states import Flaws, OwnerState

B, C, D = (NodeId(name) for name in "BCD")
HOLD_S = 30
PASTS = {B: "old", C: "old", D: "old"}


def build_waiting(others: str = "BC") -> Owner:
    """Return an owner that has started at the time 0, is in touch with the cluster, and waits for its keeper B."""
    owner = Owner([B], HOLD_S, 0, PASTS)
    owner.judge(math.inf, 0, set(map(NodeId, others)))
    return owner


def build_sure() -> Owner:
    """Return an owner that has a session with its keeper B, which has taken nothing over."""
    owner = build_waiting()
    owner.note_answer(B, 0)
    owner.open(B)
    return owner


def end(count: int) -> QueueChanges:
    return QueueChanges(ended=[str(number) for number in range(count)])


# -- may mail be sent? -------------------------------------------------------------------------------------------------


def test_sending_pauses_while_the_keeper_does_not_learn_what_has_ended() -> None:
    owner = build_sure()
    owner.add(QueueChanges())
    owner.add(end(ENDS_MAX - 1))
    assert owner.may_send(10)
    owner.add(end(1))
    assert not owner.may_send(0)
    owner.confirm(B, 1, now=10)
    assert [owner.may_send(10 + share * FRESH_S) for share in (0.9, 1, 2)] == [True, False, False]
    owner.confirm(B, 2, now=20)
    assert owner.may_send(30)


def test_nothing_is_sent_during_a_survey() -> None:
    owner = build_sure()
    assert not owner.is_asking()
    owner.surveying = True
    owner.note_new("new")
    assert owner.is_asking()
    assert not owner.may_send(1, "new")


def test_nothing_is_sent_once_a_keeper_may_be_taking_over() -> None:
    owner = build_sure()
    owner.judge(5, 1, {B, C})
    assert [owner.may_send(now) for now in (4.9, 5, 6)] == [True, False, False]


@pytest.mark.parametrize("was_surveying", [True, False])
def test_an_owner_without_keepers_has_nobody_to_fear(was_surveying: bool) -> None:
    owner = Owner([], HOLD_S, 0)
    owner.surveying = was_surveying
    owner.judge(1, 5, {B, C})
    assert (owner.is_cut_off(5), owner.is_recent(0), owner.surveying) == (False, True, was_surveying)


@pytest.mark.parametrize(
    ("before", "sure_until", "deadline"),
    [(math.inf, 5, math.inf), (math.inf, 4, math.inf), (5, 20, 5 + HOLD_S), (4, 20, 5 + HOLD_S)],
    ids=["just cut off", "cut off", "just lapsed", "lapsed"],
)
def test_after_a_loss_of_contact_all_answers_are_needed_again(
    before: float, sure_until: float, deadline: float
) -> None:
    owner = build_sure()
    owner.judge(before, 1, {B, C})
    owner.note_survey(C, [], 1, "old")
    owner.judge(sure_until, 5, {B, C})
    owner.note_survey(C, [], 4.9, "old")
    owner.note_answer(B, 4.9)
    assert (owner.surveying, owner.unasked, owner.list_silent()) == (True, {B: deadline}, [B, C])
    owner.note_survey(C, [], 5, "old")
    owner.note_answer(B, 5)
    assert (owner.unasked, owner.list_silent()) == ({}, [B])


def test_only_new_mail_is_sent_while_the_keeper_is_awaited() -> None:
    owner = build_waiting()
    owner.note_new("b")
    owner.note_new("c")
    assert [owner.may_send(1, name) for name in ("a", "b", "")] == [False, True, False]
    assert owner.find_first_new() == "b"
    owner.note_answer(B, 1)
    owner.judge(math.inf, 2, {B, C})
    assert (owner.may_send(2, "a"), owner.find_first_new()) == (True, "")


@pytest.mark.parametrize("sure_until", [4, 5])
def test_mail_that_arrives_while_a_takeover_is_possible_is_not_new(sure_until: float) -> None:
    owner = build_waiting()
    owner.judge(sure_until, 5, {B, C})
    owner.note_new("a")
    assert owner.find_first_new() == ""


@pytest.mark.parametrize(
    ("now", "heirs", "is_awaited"),
    [(HOLD_S - 1, [], True), (HOLD_S, [], False), (HOLD_S + 1, [], False), (HOLD_S, [B], True), (HOLD_S, None, True)],
)
def test_the_wait_for_a_keeper_ends_with_its_deadline_and_a_witness(
    now: float, heirs: list[NodeId] | None, is_awaited: bool
) -> None:
    owner = build_waiting()
    if heirs is not None:
        owner.note_survey(C, heirs, 1, "old")
    owner.judge(math.inf, now, {B, C})
    assert owner.is_suspected(B) is is_awaited


def test_an_owner_that_prefers_duplicates_waits_only_for_mail_that_was_named() -> None:
    owner = build_waiting()
    owner.note_survey(B, [B, C], 1, "old")
    owner.note_taken(B)
    owner.judge(math.inf, HOLD_S, None)
    assert not owner.may_send(HOLD_S)
    owner.note_given_up(B)
    owner.judge(math.inf, HOLD_S, None)
    assert (owner.may_send(HOLD_S), owner.answers[B]) == (True, {C})


def test_without_any_answer_an_owner_that_prefers_duplicates_sends_after_the_deadline() -> None:
    owner = build_waiting()
    owner.judge(math.inf, HOLD_S, None)
    assert owner.may_send(HOLD_S)


def test_a_keeper_that_returns_gets_the_whole_time_and_is_not_avoided() -> None:
    owner = build_waiting()
    owner.avoid(B, 9)
    owner.note_return(B, 10)
    owner.note_return(C, 10)
    assert owner.unasked == {B: 10 + HOLD_S}
    assert owner.choose([C, B], lambda _: Flaws(), 10) == B


def test_a_suspect_stays_one_until_it_answers() -> None:
    owner = build_sure()
    owner.suspect(C)
    owner.suspect(B)
    assert owner.keepers == [B, C]
    for now in (1, 1 + HOLD_S):
        owner.judge(math.inf, now, None)
    assert (owner.may_send(now), owner.is_suspected(C), owner.is_suspected(D)) == (True, True, False)
    owner.note_answer(C, now)
    assert not owner.is_suspected(C)


def test_the_present_keeper_is_not_forgotten() -> None:
    owner = build_sure()
    owner.name_keeper(C)
    owner.name_keeper(C)
    assert owner.keepers == [C, B]
    owner.forget({B, C})
    assert owner.keepers == [B]


# -- relays that have lost their past ----------------------------------------------------------------------------------


@pytest.mark.parametrize(("past", "blank"), [("old", set()), ("", set()), ("new", {B}), ("other", {B})])
def test_a_keeper_is_blank_if_it_names_another_past(past: str, blank: set[NodeId]) -> None:
    owner = build_waiting()
    owner.note_survey(B, [], 1, past)
    owner.note_survey(C, [], 1, past)
    assert (owner.blank, owner.surveying) == (blank, bool(blank))


def test_a_keeper_that_is_blank_again_begins_no_second_survey() -> None:
    owner = build_waiting()
    owner.note_blank(B, 1)
    owner.surveying = False
    owner.note_blank(B, 2)
    assert (owner.surveying, owner.blank_at) == (False, 1)


@pytest.mark.parametrize(
    ("answers", "lost_heirs", "old_may_go", "new_may_go"),
    [
        ({C: ([], "old"), D: ([], "old")}, set(), True, True),
        ({C: ([], "old")}, set(), False, True),
        ({C: ([B], "old")}, {B}, False, False),
        ({C: ([], "old"), D: ([], "new")}, {B}, False, False),
    ],
    ids=["ruled out", "a witness is silent", "named", "a witness abstains"],
)
def test_the_witnesses_decide_about_a_blank_keeper(answers, lost_heirs, old_may_go, new_may_go) -> None:
    owner = build_waiting("BCD")
    owner.note_survey(B, [], 1, "new")
    owner.note_answer(B, 1)
    owner.surveying = False
    assert owner.is_asking()
    owner.note_new("new")
    for node, (heirs, past) in answers.items():
        owner.note_survey(node, heirs, 1, past)
    assert owner.find_lost_heirs() == lost_heirs
    assert (owner.may_send(2, "old"), owner.may_send(2, "new")) == (old_may_go, new_may_go)
    owner.judge(math.inf, 2, {B, C, D})
    assert owner.is_asking() is not old_may_go


@pytest.mark.parametrize(("heir", "keeper"), [(B, C), (C, B)])
def test_copies_at_another_keeper_are_no_reason_to_hold_mail(heir: NodeId, keeper: NodeId) -> None:
    owner = Owner([heir], HOLD_S, 0, PASTS)
    owner.note_new("a")
    owner.open(keeper)
    assert (owner.is_spared(heir, "a"), owner.is_spared(keeper, "a")) == (True, False)


def test_new_mail_is_spared_although_the_keeper_has_a_copy() -> None:
    owner = build_waiting()
    owner.open(B)
    owner.note_new("a")
    assert (owner.is_spared(B, "a"), owner.is_spared(B, "older")) == (True, False)


def test_a_keeper_that_is_blank_without_a_new_past_may_have_lost_any_copy() -> None:
    owner = Owner([B], HOLD_S, 0, PASTS)
    owner.note_survey(B, [], 1, "old")
    owner.note_new("a")
    owner.open(B)
    assert not owner.is_spared(B, "a")


# -- the session -------------------------------------------------------------------------------------------------------


def test_former_keepers_are_released_once_the_present_one_has_all_mail_and_they_have_answered() -> None:
    owner = Owner([B, C, D], HOLD_S, 0)
    owner.note_whole()
    owner.open(B)
    for node in (B, C):
        owner.note_answer(node, 0)
    owner.judge(math.inf, 0, {B, C, D})
    assert (owner.whole, owner.keepers) == (False, [B, C, D])
    owner.note_whole()
    assert (owner.whole, owner.keepers) == (True, [B, D])


def test_a_client_is_answered_when_the_keeper_has_confirmed_its_commit() -> None:
    owner = build_sure()
    kept: list[tuple[str, bool]] = []
    owner.when_kept(lambda result: kept.append(("idle", result)))
    for name in "abc":
        owner.add(end(1))
        owner.when_kept(lambda result, name=name: kept.append((name, result)))
    assert [group.number for group in owner.groups] == [1, 2, 3]
    owner.confirm(B, 2, now=1)
    assert (kept, len(owner.groups)) == ([("idle", True), ("a", True), ("b", True)], 1)
    owner.confirm(B, 3, now=1)
    assert (kept[3:], len(owner.groups)) == ([("c", True)], 0)


def test_a_client_also_waits_for_the_last_piece_of_its_message() -> None:
    owner = build_sure()
    kept: list[bool] = []
    changes = QueueChanges([CopiedMessage("a", "{}", 0, b"", "file", 1536 * 1024)])
    for number in (1, 2):
        assert kept == []
        owner.add(changes)
        if number == 1:
            owner.when_kept(kept.append, "a")
        owner.plan_batch(changes)
        owner.confirm(B, number, now=1)
        changes = QueueChanges()
    assert kept == [True]


def test_a_confirmation_shows_that_the_keeper_had_not_taken_over_when_the_change_was_sent() -> None:
    owner = build_waiting()
    owner.open(B)
    for number, sent_at in enumerate((-1, 0), 1):
        assert owner.is_suspected(B)
        owner.add(QueueChanges()).sent_at = sent_at
        owner.confirm(B, number, now=1)
    assert not owner.is_suspected(B)


def test_a_keeper_is_silent_after_five_seconds_and_the_time_for_the_batch() -> None:
    owner = build_sure()
    assert not owner.is_silent(100)
    for sent_at in (10, 12):
        owner.add(end(1)).sent_at = sent_at
    assert [owner.is_silent(now) for now in (14, 15, 15.000001)] == [False, False, True]
    owner.note_sent(SLOWEST_BYTES_PER_S)
    owner.note_sent(SLOWEST_BYTES_PER_S)
    assert [owner.is_silent(now) for now in (17, 17.1)] == [False, True]
    assert owner.is_silent(12, for_s=1)
    owner.confirm(B, 1, now=16)
    assert [owner.is_silent(now) for now in (17, 17.000001)] == [False, True]
    owner.lose(20)
    assert not owner.is_silent(100)


@pytest.mark.parametrize(
    ("sent_at", "is_opening", "ends_at"),
    [(None, False, 105), (None, True, 110), (97, False, 105), (97, True, 107), (90, True, 105)],
)
def test_clients_wait_for_a_new_keeper_only_so_long(sent_at: float | None, is_opening: bool, ends_at: float) -> None:
    owner = build_sure()
    owner.lose(100)
    if sent_at is None:  # without a change that waits, the time of the loss counts
        owner.check_patience(100, is_opening=is_opening)
    else:
        owner.add(end(1)).sent_at = sent_at
        owner.add(end(1))
    owner.check_patience(ends_at - 0.1, is_opening=is_opening)
    assert not owner.alone
    owner.check_patience(ends_at, is_opening=is_opening)
    assert owner.alone


def test_without_a_keeper_clients_learn_that_there_is_no_copy_until_one_is_found() -> None:
    owner = build_sure()
    kept: list[bool] = []
    owner.add(end(ENDS_MAX))
    owner.when_kept(kept.append)
    owner.go_alone()
    owner.note_keeper_found(1)
    assert (owner.state, kept) == (OwnerState.COPYING, [])
    owner.lose(1)
    owner.go_alone()
    owner.when_kept(kept.append)
    assert (kept, owner.add(end(1)), len(owner.groups)) == ([False, False], None, 0)
    owner.note_keeper_found(50)
    owner.check_patience(54, is_opening=False)
    owner.add(end(ENDS_MAX - 1))
    assert (owner.state, owner.may_send(54)) == (OwnerState.SEEKING, True)
