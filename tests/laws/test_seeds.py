"""A release plays seeds of its own, and fails if more of them break than chance explains."""

from collections import Counter

import pytest

from tests.laws.causes import NEXT_MINUTE, Known
from tests.laws.laws import CHECKS, Verdict
from tests.laws.seeds import BROKEN_SHARES, COSTLY_SEEDS, NEW_COUNT, SEEDS, draw_new_seeds, list_excesses, list_pairs

HOLDS = Verdict(1, Counter(), "")
BREAKS = Verdict(1, Counter(), "1 of 1 messages are too late")


def test_each_release_has_other_seeds():
    assert draw_new_seeds("c737b89d") == draw_new_seeds("c737b89d")
    assert set(draw_new_seeds("c737b89d")).isdisjoint(draw_new_seeds("817233f5"))


def test_a_release_plays_at_most_700_pairs_and_judges_each_law():
    assert len(list_pairs(SEEDS)) + len(list_pairs(COSTLY_SEEDS)) + NEW_COUNT * len(CHECKS) <= 700
    assert BROKEN_SHARES.keys() == set(CHECKS)


@pytest.mark.parametrize(
    ("law", "verdict", "allowed"),
    [
        ("node", BREAKS, 6),
        ("bounces", BREAKS, 0),
        ("node", Verdict(1, Counter(), "1 good messages bounce", is_grave=True), 0),
        ("node", Verdict(1, Counter(), "", [Known(NEXT_MINUTE)]), 4),
    ],
)
def test_new_seeds_fail_by_the_number_of_their_faults(law, verdict, allowed):
    for count in (allowed, allowed + 1):
        verdicts = {law: {seed: verdict if seed < count else HOLDS for seed in range(90)}}
        assert bool(list(list_excesses(verdicts))) is (count > allowed)
