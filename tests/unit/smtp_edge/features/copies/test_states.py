"""Who may take over, and until when an owner may be sure that nobody does."""

import math
from dataclasses import replace

import pytest

from gossip.linkstate import NodeId
from gossip.status import MembershipView
from smtp_edge.features.copies.capture import QueueChanges
from smtp_edge.features.copies.owner import Owner
from smtp_edge.features.copies.states import (
    AWAY_S,
    LEASE_S,
    STOPPED_S,
    KeeperPenalty,
    TakeoverFacts,
    TakeoverVerdict,
    Vote,
    compute_lease_expiry,
    decide_takeover,
    has_stayed_dead,
    is_dead,
    may_have_taken,
)
from smtp_edge.features.copies.votes import Electorate

A, B, C, D, E = (NodeId(name) for name in "ABCDE")


@pytest.mark.parametrize(
    ("members", "heard", "until"),
    [
        (1, {}, math.inf),
        (2, {}, math.inf),  # two relays have no majority without this one
        (3, {B: 10.0, C: 20.0}, 20 + LEASE_S),
        (3, {}, -math.inf),
        (4, {B: 10.0}, 10 + LEASE_S),
        (5, {B: 10.0, C: 20.0, D: 30.0}, 20 + LEASE_S),
        (5, {B: 10.0}, -math.inf),
    ],
)
def test_an_owner_is_sure_while_too_few_others_could_miss_it(
    members: int, heard: dict[NodeId, float], until: float
) -> None:
    away_s = {node: AWAY_S for node in (B, C, D, E)[: members - 1] if node not in heard}
    assert compute_lease_expiry(MembershipView(members, heard, away_s), alone=False) == until


def test_with_a_keeper_that_asks_nobody_the_other_one_of_two_has_to_answer() -> None:
    assert compute_lease_expiry(MembershipView(2, {B: 10.0}), alone=True) == 10 + LEASE_S
    assert compute_lease_expiry(MembershipView(2), alone=True) == math.inf
    assert compute_lease_expiry(MembershipView(2, {B: 10.0}), alone=False) == math.inf


def test_votes_are_void_if_the_owner_has_been_back_since_they_were_requested() -> None:
    membership = MembershipView(3, {B: 1.0}, {C: AWAY_S + 1}, age_s=100)
    assert [has_stayed_dead(membership, C, for_s) for for_s in (AWAY_S, AWAY_S + 2)] == [True, False]


def test_a_relay_that_was_stopped_has_more_time_to_return() -> None:
    membership = MembershipView(3, {B: 1.0}, {C: AWAY_S, D: AWAY_S}, frozenset({D}), age_s=STOPPED_S - 1)
    assert [is_dead(membership, node) for node in (B, C, D, E)] == [False, True, False, False]


AWAY = Vote(sees_dead=True)


@pytest.mark.parametrize(
    ("votes", "away", "expired", "flags", "verdict"),
    [
        ({B: AWAY}, "A", "", "current", TakeoverVerdict.TAKE_OVER),
        ({B: Vote()}, "A", "", "current", TakeoverVerdict.AWAIT_MAJORITY),
        ({}, "AB", "", "current", TakeoverVerdict.AWAIT_MAJORITY),
        ({}, "A", "", "current", TakeoverVerdict.AWAIT_MAJORITY),
        ({}, "A", "", "alone", TakeoverVerdict.TAKE_OVER),
        ({B: AWAY}, "AC", "", "current", TakeoverVerdict.AWAIT_MAJORITY),
        ({B: Vote(sees_dead=True, synced_session=6)}, "A", "", "current", TakeoverVerdict.DROP),
        ({}, "", "AB", "current", TakeoverVerdict.AWAIT_MAJORITY),  # members count after gossip has forgotten them
        ({B: AWAY}, "", "ACD", "current", TakeoverVerdict.AWAIT_MAJORITY),
        ({B: AWAY}, "A", "", "", TakeoverVerdict.TAKE_OVER),  # all others say that there was no later keeper
        ({B: AWAY, C: AWAY}, "AD", "", "", TakeoverVerdict.AWAIT_WITNESSES),
        ({B: AWAY, C: AWAY}, "AD", "", "current", TakeoverVerdict.TAKE_OVER),
        ({}, "", "", "abandoned current", TakeoverVerdict.TAKE_OVER),
        ({}, "", "", "abandoned", TakeoverVerdict.HOLD),
        ({B: Vote()}, "C", "", "abandoned", TakeoverVerdict.HOLD),
    ],
)
def test_a_keeper_takes_over_with_a_majority_and_copies_that_are_up_to_date(votes, away, expired, flags, verdict):
    away_s = dict.fromkeys(map(NodeId, away), AWAY_S)
    membership = MembershipView(1 + len(votes) + len(away), dict.fromkeys(votes, 0.0), away_s)
    facts = TakeoverFacts(A, 5, {*votes, *away_s, *expired}, "current" in flags, "abandoned" in flags)
    assert decide_takeover(facts, votes, membership, alone="alone" in flags) is verdict


@pytest.mark.parametrize(
    ("flags", "vote", "alone", "verdict"),
    [
        ({"restored": True}, AWAY, False, TakeoverVerdict.AWAIT_OWNER),
        ({"restored": True}, AWAY, True, TakeoverVerdict.HOLD),
        ({"restored": True, "owner_lost_queue": True}, AWAY, False, TakeoverVerdict.HOLD),
        ({"stale_through": 4}, AWAY, False, TakeoverVerdict.TAKE_OVER),
        ({"stale_through": 5}, AWAY, False, TakeoverVerdict.AWAIT_OWNER),
        ({"stale_through": 5}, AWAY, True, TakeoverVerdict.TAKE_OVER),
        ({}, Vote(sees_dead=True, stale_through=6), False, TakeoverVerdict.AWAIT_OWNER),
        ({"written_session": 1, "stale_through": 1}, AWAY, False, TakeoverVerdict.AWAIT_OWNER),
        ({"written_session": 0}, AWAY, False, TakeoverVerdict.TAKE_OVER),
        ({}, Vote(sees_dead=True, synced_session=5), False, TakeoverVerdict.TAKE_OVER),
        ({}, Vote(sees_dead=True, synced_session=6, is_partial=True), False, TakeoverVerdict.AWAIT_OWNER),
    ],
)
def test_copies_that_are_out_of_date_wait_or_are_held(flags, vote, alone, verdict) -> None:
    facts = replace(TakeoverFacts(A, 5, {A, B}, is_up_to_date=True, owner_lost_queue=False), **flags)
    assert decide_takeover(facts, {B: vote}, MembershipView(3, {B: 0.0}, {A: AWAY_S}), alone=alone) is verdict


def test_abandoned_copies_wait_for_a_witness_that_has_only_just_gone() -> None:
    facts = TakeoverFacts(A, 5, {A, B}, is_up_to_date=False, owner_lost_queue=True)
    assert (
        decide_takeover(facts, {}, MembershipView(3, {A: 0.0}, {B: AWAY_S - 1}), alone=False)
        is TakeoverVerdict.AWAIT_WITNESSES
    )


def test_a_relay_that_is_reachable_is_not_dead_however_long_this_one_has_run() -> None:
    membership = MembershipView(2, {B: 1.0}, age_s=STOPPED_S)
    assert (is_dead(membership, B), is_dead(membership, C)) == (False, True)


def test_a_relay_that_was_stopped_in_an_orderly_way_does_not_count_for_the_majority() -> None:
    membership = MembershipView(1, {}, {A: STOPPED_S}, frozenset({A}))
    facts = TakeoverFacts(A, 5, {A}, is_up_to_date=True, owner_lost_queue=False)
    assert decide_takeover(facts, {}, membership, alone=False) is TakeoverVerdict.TAKE_OVER


def test_the_next_keeper_is_not_told_that_it_has_all_mail_when_the_last_one_was_about_to() -> None:
    owner = Owner([], 30, now=0)
    owner.open_session(B)
    owner.add(QueueChanges(ended=["x"], ends_sync=True))
    owner.end_session(now=1)
    owner.open_session(C)
    assert [group.changes for group in owner.unacked] == [QueueChanges(ended=["x"])]


def test_a_keeper_in_the_preferred_zone_is_chosen_unless_it_has_just_failed() -> None:
    owner = Owner([C], 30, now=0)

    def only_d(node: NodeId) -> KeeperPenalty:
        return KeeperPenalty(wrong_zone=node != D)

    assert (owner.choose([B, C, D], lambda _: KeeperPenalty(), now=0), owner.choose([B, C, D], only_d, now=0)) == (C, D)
    owner.avoid(D, now=0)
    assert (owner.choose([B, C, D], only_d, now=29), owner.choose([B, C, D], only_d, now=30)) == (C, D)


def test_a_keeper_that_cannot_be_asked_stops_the_sending_only_once() -> None:
    owner, may_send = Owner([], 30, now=0), []
    for now in (0, 30, 31):
        owner.require_report(B)
        owner.update_lease(math.inf, now, {B, C})
        owner.note_poll_reply(C, (), now)
        may_send.append(owner.may_send(now))
    assert may_send == [False, True, True]


@pytest.mark.parametrize(
    ("answers", "others", "possible"),
    [
        ({}, "B", True),
        ({B: ""}, "B", False),
        ({B: "B"}, "B", True),
        ({C: ""}, "BC", False),
        ({C: "B"}, "BC", True),
        ({B: "", C: "B"}, "BC", False),
        ({C: ""}, "BCD", True),
        ({C: "", D: ""}, "BCDE", False),
    ],
)
def test_a_takeover_is_ruled_out_by_the_keeper_or_by_most_witnesses(answers, others, possible) -> None:
    named = {node: set(heirs) for node, heirs in answers.items()}
    assert may_have_taken(B, named, set(others), set(), Electorate()) is possible


def test_a_keeper_that_the_operator_has_forgotten_is_not_waited_for() -> None:
    owner = Owner([B, C], report_timeout_s=30, now=0)
    owner.remove_keepers({B, D})
    assert (owner.keepers, list(owner.awaited_reports)) == ([C], [C])


@pytest.mark.parametrize(
    ("last_past", "is_named", "spared"),
    [
        ("second", False, {"between", "in the second", "cut off"}),
        ("second", True, {"cut off"}),
        ("third", False, {"cut off"}),
    ],
)
def test_mail_is_held_for_a_forgetful_keeper_only_if_it_had_a_copy_in_a_past_that_is_lost(
    last_past: str, is_named: bool, spared: set[str]
) -> None:
    owner = Owner([B], 60, 0, {B: "first", C: "first"})
    owner.note_poll_reply(B, [], 1, "first")
    owner.open_session(B)
    owner.note_new("in the first")
    owner.end_session(2)
    owner.note_new("between")
    owner.note_poll_reply(B, [], 3, "second")
    owner.open_session(B)
    owner.note_new("in the second")
    owner.end_session(4)
    owner.update_lease(0, 5, {B, C})
    owner.note_new("cut off")
    owner.note_poll_reply(B, [], 6, last_past)
    owner.note_poll_reply(C, [B] if is_named else [], 6, "second")
    assert owner.find_unresolvable() == {B}
    messages = ["older", "in the first", "between", "in the second", "cut off"]
    assert {name for name in messages if owner.needs_no_hold(B, name)} == spared
