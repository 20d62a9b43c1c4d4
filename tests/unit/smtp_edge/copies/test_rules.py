"""Who may take over, and until when an owner may be sure that nobody does."""

from __future__ import annotations

import math

import pytest

from gossip.linkstate import NodeId
from gossip.status import Standing
from smtp_edge.copies.rules import (
    AWAY_S,
    STOPPED_S,
    SURE_S,
    Verdict,
    Word,
    find_sure_until,
    is_dead,
    judge_owner_away,
    judge_owner_present,
)

B, C, D, E = (NodeId(name) for name in "BCDE")


@pytest.mark.parametrize(
    ("members", "heard", "until"),
    [
        (1, {}, math.inf),
        (2, {}, math.inf),  # two relays have no majority without this one
        (3, {B: 10.0, C: 20.0}, 20 + SURE_S),
        (3, {}, -math.inf),
        (4, {B: 10.0}, 10 + SURE_S),
        (5, {B: 10.0, C: 20.0, D: 30.0}, 20 + SURE_S),
        (5, {B: 10.0}, -math.inf),
    ],
)
def test_an_owner_is_sure_while_too_few_others_could_miss_it(
    members: int, heard: dict[NodeId, float], until: float
) -> None:
    assert find_sure_until(Standing(members, heard), alone=False) == until


def test_with_a_keeper_that_asks_nobody_the_other_one_of_two_has_to_answer() -> None:
    assert find_sure_until(Standing(2, {B: 10.0}), alone=True) == 10 + SURE_S
    assert find_sure_until(Standing(2), alone=True) == math.inf


def test_a_relay_that_was_stopped_has_more_time_to_return() -> None:
    standing = Standing(3, {B: 1.0}, {C: AWAY_S, D: AWAY_S}, frozenset({D}), age_s=STOPPED_S - 1)
    assert [is_dead(standing, node) for node in (B, C, D, E)] == [False, True, False, False]


@pytest.mark.parametrize(
    ("members", "words", "alone", "verdict"),
    [
        (3, [Word(away=True)], False, Verdict.TAKE_OVER),
        (3, [Word(away=False)], False, Verdict.KEEP),
        (3, [], False, Verdict.KEEP),
        (2, [], False, Verdict.KEEP),
        (2, [], True, Verdict.TAKE_OVER),
        (1, [], False, Verdict.TAKE_OVER),  # the other one was stopped in an orderly way
        (4, [Word(away=True)], False, Verdict.KEEP),
        (3, [Word(away=True, session=6)], False, Verdict.DROP),  # it has newer copies
    ],
)
def test_a_keeper_takes_over_with_a_majority(members: int, words: list[Word], alone: bool, verdict: Verdict) -> None:
    assert judge_owner_away(5, words, Standing(members), alone=alone) is verdict


def test_an_owner_with_another_queue_has_lost_its_disk() -> None:
    assert judge_owner_present("q", Word(own_queue="p")) is Verdict.TAKE_OVER
    assert judge_owner_present("q", Word(own_queue="q", kept_by_you=True)) is Verdict.KEEP
    assert judge_owner_present("q", Word(own_queue="q")) is Verdict.DROP
