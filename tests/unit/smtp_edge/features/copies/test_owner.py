"""When the owner of a queue may send its mail, and when its clients get their reply, one condition at a time."""

import math

import pytest

from gossip.linkstate import NodeId
from smtp_edge.features.copies.capture import CopiedMessage, QueueChanges
from smtp_edge.features.copies.owner import (
    ACK_GRACE_S,
    SLOWEST_BYTES_PER_S,
    UNACKED_ENDS_MAX,
    Owner,
    Ownership,
    ReportState,
)
from smtp_edge.features.copies.states import KeeperPenalty, OwnerState

B, C, D = (NodeId(name) for name in "BCD")
HOLD_S = 30
LOG_IDS = {B: "old", C: "old", D: "old"}


def build_waiting(others: str = "BC") -> Owner:
    """Return an owner that has started at the time 0, is in touch with the cluster, and waits for its keeper B."""
    owner = Owner([B], HOLD_S, 0, LOG_IDS)
    owner.update_lease(math.inf, 0, set(map(NodeId, others)))
    return owner


def build_certain() -> Owner:
    """Return an owner that has a session with its keeper B, which has taken nothing over."""
    owner = build_waiting()
    owner.note_report(B, 0)
    owner.open_session(B)
    return owner


def end_freshness(owner: Owner) -> None:
    """Copy the waiting mail to another keeper, and lose that one."""
    owner.open_session(D)
    owner.end_session(0)


def end(count: int) -> QueueChanges:
    return QueueChanges(ended=[str(number) for number in range(count)])


# -- may mail be sent? -------------------------------------------------------------------------------------------------


def test_sending_pauses_while_the_keeper_does_not_learn_what_has_ended() -> None:
    owner = build_certain()
    owner.add(QueueChanges())
    owner.add(end(UNACKED_ENDS_MAX - 1))
    assert owner.may_send(10)
    owner.add(end(1))
    assert not owner.may_send(0)
    owner.note_ack(B, 1, now=10)
    assert [owner.may_send(10 + share * ACK_GRACE_S) for share in (0.9, 1, 2)] == [True, False, False]
    owner.note_ack(B, 2, now=20)
    assert owner.may_send(30)


def test_an_owner_that_loses_its_lease_goes_through_each_state_of_a_recovery() -> None:
    owner = build_certain()

    def find_states(now: float) -> tuple[Ownership, ReportState]:
        return owner.find_ownership(now), owner.find_report_state(B, now)

    owner.update_lease(1, 1, {B, C})
    assert find_states(1) == (Ownership.LEASE_EXPIRED, ReportState.UNTIMED)
    owner.update_lease(math.inf, 2, {B, C})
    assert find_states(2) == (Ownership.POLLING, ReportState.AWAITED)
    owner.is_polling = False
    assert find_states(2 + HOLD_S) == (Ownership.NEW_MAIL_ONLY, ReportState.OVERDUE)
    owner.note_poll_reply(C, [B], 40, "old")
    owner.note_poll_reply(B, [], 40, "new")
    owner.note_report(B, 40)
    owner.is_polling = False
    assert find_states(40) == (Ownership.MUST_HOLD, ReportState.NOT_OWED)
    owner.note_held(B)
    assert find_states(40) == (Ownership.CERTAIN, ReportState.NOT_OWED)


def test_only_fresh_mail_is_sent_during_a_poll() -> None:
    owner = build_certain()
    assert not owner.is_recovering()
    owner.is_polling = True
    owner.note_new("new")
    assert owner.is_recovering()
    assert (owner.may_send(1, "old"), owner.may_send(1, "new")) == (False, True)


def test_mail_without_a_copy_needs_no_majority_until_a_session_with_it_ends() -> None:
    owner = build_certain()
    owner.note_new("copied")
    owner.end_session(1)
    owner.update_lease(1, 2, {B, C})
    owner.note_new("fresh")
    assert [owner.may_send(3, name) for name in ("copied", "fresh", "")] == [False, True, False]
    owner.open_session(C)
    owner.update_keeper_lease(6, 3)
    assert (owner.may_send(5.9, "fresh"), owner.find_first_new()) == (True, "fresh")
    owner.end_session(5.9)
    assert (owner.may_send(5.9, "fresh"), owner.find_first_new()) == (False, "")


def test_mail_is_not_fresh_any_more_once_the_keeper_could_have_missed_its_owner() -> None:
    owner = build_certain()
    owner.update_keeper_lease(3, 0)
    owner.note_new("a")
    owner.update_lease(1, 2, {B, C})
    assert (owner.may_send(2.9, "a"), owner.may_send(3, "a")) == (True, False)
    owner.update_keeper_lease(7, 4)
    assert not owner.may_send(4, "a")


def test_nothing_is_sent_once_a_keeper_may_be_taking_over() -> None:
    owner = build_certain()
    owner.update_lease(5, 1, {B, C})
    assert [owner.may_send(now) for now in (4.9, 5, 6)] == [True, False, False]


@pytest.mark.parametrize("was_polling", [True, False])
def test_an_owner_without_keepers_has_nobody_to_fear(was_polling: bool) -> None:
    owner = Owner([], HOLD_S, 0)
    owner.is_polling = was_polling
    owner.update_lease(1, 5, {B, C})
    assert (owner.is_lease_expired(5), owner.has_held_lease_since(0), owner.is_polling) == (False, True, was_polling)


@pytest.mark.parametrize(
    ("before", "lease_expiry", "deadline"),
    [(math.inf, 5, math.inf), (math.inf, 4, math.inf), (5, 20, 5 + HOLD_S), (4, 20, 5 + HOLD_S)],
    ids=["just cut off", "cut off", "just lapsed", "lapsed"],
)
def test_after_a_loss_of_contact_all_answers_are_needed_again(
    before: float, lease_expiry: float, deadline: float
) -> None:
    owner = build_certain()
    owner.update_lease(before, 1, {B, C})
    owner.note_poll_reply(C, [], 1, "old")
    owner.update_lease(lease_expiry, 5, {B, C})
    owner.note_poll_reply(C, [], 4.9, "old")
    owner.note_report(B, 4.9)
    assert (owner.is_polling, owner.awaited_reports, owner.list_silent()) == (True, {B: deadline}, [B, C])
    owner.note_poll_reply(C, [], 5, "old")
    owner.note_report(B, 5)
    assert (owner.awaited_reports, owner.list_silent()) == ({}, [B])


def test_only_new_mail_is_sent_while_the_keeper_is_awaited() -> None:
    owner = build_waiting()
    owner.note_new("b")
    owner.note_new("c")
    end_freshness(owner)
    assert [owner.may_send(1, name) for name in ("a", "b", "")] == [False, True, False]
    assert owner.find_first_new() == "b"
    owner.note_report(B, 1)
    owner.update_lease(math.inf, 2, {B, C})
    assert (owner.may_send(2, "a"), owner.find_first_new()) == (True, "")


@pytest.mark.parametrize("lease_expiry", [4, 5])
def test_mail_that_arrives_while_a_takeover_is_possible_is_not_new(lease_expiry: float) -> None:
    owner = build_waiting()
    owner.update_lease(lease_expiry, 5, {B, C})
    owner.note_new("a")
    end_freshness(owner)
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
        owner.note_poll_reply(C, heirs, 1, "old")
    owner.update_lease(math.inf, now, {B, C})
    assert owner.owes_report(B) is is_awaited


def test_an_owner_that_prefers_duplicates_waits_only_for_mail_that_was_named() -> None:
    owner = build_waiting()
    owner.note_poll_reply(B, [B, C], 1, "old")
    owner.begin_dropping(B)
    owner.update_lease(math.inf, HOLD_S, None)
    assert not owner.may_send(HOLD_S)
    owner.end_dropping(B)
    owner.update_lease(math.inf, HOLD_S, None)
    assert (owner.may_send(HOLD_S), owner.named_heirs[B]) == (True, {C})


def test_without_any_answer_an_owner_that_prefers_duplicates_sends_after_the_deadline() -> None:
    owner = build_waiting()
    owner.update_lease(math.inf, HOLD_S, None)
    assert owner.may_send(HOLD_S)


def test_a_keeper_that_returns_gets_the_whole_time_and_is_not_avoided() -> None:
    owner = build_waiting()
    owner.avoid(B, 9)
    owner.note_reachable(B, 10)
    owner.note_reachable(C, 10)
    assert owner.awaited_reports == {B: 10 + HOLD_S}
    assert owner.choose([C, B], lambda _: KeeperPenalty(), 10) == B


def test_a_required_report_is_owed_until_it_arrives() -> None:
    owner = build_certain()
    owner.require_report(C)
    owner.require_report(B)
    assert owner.keepers == [B, C]
    for now in (1, 1 + HOLD_S):
        owner.update_lease(math.inf, now, None)
    assert (owner.may_send(now), owner.owes_report(C), owner.owes_report(D)) == (True, True, False)
    owner.note_report(C, now)
    assert not owner.owes_report(C)


def test_the_present_keeper_is_not_forgotten() -> None:
    owner = build_certain()
    owner.add_keeper(C)
    owner.add_keeper(C)
    assert owner.keepers == [C, B]
    owner.remove_keepers({B, C})
    assert owner.keepers == [B]


# -- relays that have lost their takeover log --------------------------------------------------------------------------


@pytest.mark.parametrize(("log_id", "lost_log"), [("old", set()), ("", set()), ("new", {B}), ("other", {B})])
def test_a_keeper_has_lost_its_log_if_it_names_another_log_id(log_id: str, lost_log: set[NodeId]) -> None:
    owner = build_waiting()
    owner.note_poll_reply(B, [], 1, log_id)
    owner.note_poll_reply(C, [], 1, log_id)
    assert (owner.lost_log, owner.is_polling) == (lost_log, bool(lost_log))


def test_a_keeper_that_loses_its_log_again_begins_no_second_poll() -> None:
    owner = build_waiting()
    owner.note_lost_log(B, 1)
    owner.is_polling = False
    owner.note_lost_log(B, 2)
    assert (owner.is_polling, owner.lost_log_at) == (False, 1)


@pytest.mark.parametrize(
    ("answers", "unresolvable", "old_may_go", "new_may_go"),
    [
        ({C: ([], "old"), D: ([], "old")}, set(), True, True),
        ({C: ([], "old")}, set(), False, True),
        ({C: ([B], "old")}, {B}, False, False),
        ({C: ([], "old"), D: ([], "new")}, {B}, False, False),
    ],
    ids=["ruled out", "a witness is silent", "named", "a witness abstains"],
)
def test_the_witnesses_decide_about_a_keeper_with_a_lost_log(answers, unresolvable, old_may_go, new_may_go) -> None:
    owner = build_waiting("BCD")
    owner.note_poll_reply(B, [], 1, "new")
    owner.note_report(B, 1)
    owner.is_polling = False
    assert owner.is_recovering()
    owner.note_new("new")
    end_freshness(owner)
    for node, (heirs, log_id) in answers.items():
        owner.note_poll_reply(node, heirs, 1, log_id)
    assert owner.find_unresolvable() == unresolvable
    assert (owner.may_send(2, "old"), owner.may_send(2, "new")) == (old_may_go, new_may_go)
    owner.update_lease(math.inf, 2, {B, C, D})
    assert owner.is_recovering() is not old_may_go


@pytest.mark.parametrize(("heir", "keeper"), [(B, C), (C, B)])
def test_copies_at_another_keeper_are_no_reason_to_hold_mail(heir: NodeId, keeper: NodeId) -> None:
    owner = Owner([heir], HOLD_S, 0, LOG_IDS)
    owner.note_new("a")
    owner.open_session(keeper)
    assert (owner.needs_no_hold(heir, "a"), owner.needs_no_hold(keeper, "a")) == (True, False)


def test_new_mail_needs_no_hold_although_the_keeper_has_a_copy() -> None:
    owner = build_waiting()
    owner.open_session(B)
    owner.note_new("a")
    assert (owner.needs_no_hold(B, "a"), owner.needs_no_hold(B, "older")) == (True, False)


def test_a_keeper_that_has_lost_its_log_but_not_its_log_id_may_have_lost_any_copy() -> None:
    owner = Owner([B], HOLD_S, 0, LOG_IDS)
    owner.note_poll_reply(B, [], 1, "old")
    owner.note_new("a")
    owner.open_session(B)
    assert not owner.needs_no_hold(B, "a")


# -- the session -------------------------------------------------------------------------------------------------------


def test_former_keepers_are_released_once_the_present_one_has_all_mail_and_they_have_answered() -> None:
    owner = Owner([B, C, D], HOLD_S, 0)
    owner.note_in_sync()
    owner.open_session(B)
    for node in (B, C):
        owner.note_report(node, 0)
    owner.update_lease(math.inf, 0, {B, C, D})
    assert (owner.is_in_sync, owner.keepers) == (False, [B, C, D])
    owner.note_in_sync()
    assert (owner.is_in_sync, owner.keepers) == (True, [B, D])


def test_a_client_is_answered_when_the_keeper_has_confirmed_its_commit() -> None:
    owner = build_certain()
    kept: list[tuple[str, bool]] = []
    owner.when_acked(lambda result: kept.append(("idle", result)))
    for name in "abc":
        owner.add(end(1))
        owner.when_acked(lambda result, name=name: kept.append((name, result)))
    assert [group.number for group in owner.unacked] == [1, 2, 3]
    owner.note_ack(B, 2, now=1)
    assert (kept, len(owner.unacked)) == ([("idle", True), ("a", True), ("b", True)], 1)
    owner.note_ack(B, 3, now=1)
    assert (kept[3:], len(owner.unacked)) == ([("c", True)], 0)


def test_a_client_also_waits_for_the_last_piece_of_its_message() -> None:
    owner = build_certain()
    kept: list[bool] = []
    changes = QueueChanges([CopiedMessage("a", "{}", 0, b"", "file", 1536 * 1024)])
    for number in (1, 2):
        assert kept == []
        owner.add(changes)
        if number == 1:
            owner.when_acked(kept.append, "a")
        owner.plan_batch(changes, 1024 * 1024)
        owner.note_ack(B, number, now=1)
        changes = QueueChanges()
    assert kept == [True]


def test_a_confirmation_shows_that_the_keeper_had_not_taken_over_when_the_change_was_sent() -> None:
    owner = build_waiting()
    owner.open_session(B)
    for number, sent_at in enumerate((-1, 0), 1):
        assert owner.owes_report(B)
        owner.add(QueueChanges()).sent_at = sent_at
        owner.note_ack(B, number, now=1)
    assert not owner.owes_report(B)


def test_a_keeper_is_silent_after_five_seconds_and_the_time_for_the_batch() -> None:
    owner = build_certain()
    assert not owner.is_ack_overdue(100)
    for sent_at in (10, 12):
        owner.add(end(1)).sent_at = sent_at
    assert [owner.is_ack_overdue(now) for now in (14, 15, 15.000001)] == [False, False, True]
    owner.note_sent(SLOWEST_BYTES_PER_S)
    owner.note_sent(SLOWEST_BYTES_PER_S)
    assert [owner.is_ack_overdue(now) for now in (17, 17.1)] == [False, True]
    assert owner.is_ack_overdue(12, for_s=1)
    owner.note_ack(B, 1, now=16)
    assert [owner.is_ack_overdue(now) for now in (17, 17.000001)] == [False, True]
    owner.end_session(20)
    assert not owner.is_ack_overdue(100)


@pytest.mark.parametrize(
    ("sent_at", "is_opening", "ends_at"),
    [(None, False, 105), (None, True, 110), (97, False, 105), (97, True, 107), (90, True, 105)],
)
def test_clients_wait_for_a_new_keeper_only_so_long(sent_at: float | None, is_opening: bool, ends_at: float) -> None:
    owner = build_certain()
    owner.end_session(100)
    if sent_at is None:  # without a change that waits, the time of the loss counts
        owner.degrade_if_overdue(100, is_opening=is_opening)
    else:
        owner.add(end(1)).sent_at = sent_at
        owner.add(end(1))
    owner.degrade_if_overdue(ends_at - 0.1, is_opening=is_opening)
    assert not owner.is_degraded
    owner.degrade_if_overdue(ends_at, is_opening=is_opening)
    assert owner.is_degraded


def test_without_a_keeper_clients_learn_that_there_is_no_copy_until_one_is_found() -> None:
    owner = build_certain()
    kept: list[bool] = []
    owner.add(end(UNACKED_ENDS_MAX))
    owner.when_acked(kept.append)
    owner.degrade()
    owner.note_keeper_found(1)
    assert (owner.state, kept) == (OwnerState.SYNCING, [])
    owner.end_session(1)
    owner.degrade()
    owner.when_acked(kept.append)
    assert (kept, owner.add(end(1)), len(owner.unacked)) == ([False, False], None, 0)
    owner.note_keeper_found(50)
    owner.degrade_if_overdue(54, is_opening=False)
    owner.add(end(UNACKED_ENDS_MAX - 1))
    assert (owner.state, owner.may_send(54)) == (OwnerState.SEEKING, True)
