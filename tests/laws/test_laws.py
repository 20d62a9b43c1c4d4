"""A few drawn pairs for each law of routing. `bench laws` plays many more."""

import pytest

from tests.laws.laws import LAWS, check

pytestmark = pytest.mark.slow

SEEDS = {"provider": (2, 3, 7, 99), "node": (2, 3, 7, 55), "mail": (2, 3, 7, 13), "fault": (2, 9, 22)}
BROKEN = {
    ("provider", 325): "Mail waits for the rate of an added provider after the main one has recovered from a hang.",
}
"""The pairs for which the router is known to break a law, with the cause."""


def expect_breach(law, seed):
    mark = pytest.mark.xfail(reason=BROKEN[law, seed], raises=AssertionError, strict=True)
    return pytest.param(law, seed, marks=mark)


PAIRS = [(law, seed) for law in LAWS for seed in SEEDS[law]] + [expect_breach(*pair) for pair in BROKEN]


@pytest.mark.parametrize(("law", "seed"), PAIRS)
def test_a_law_holds(law, seed):
    verdict = check(law, seed)
    if not verdict.judged:  # unlike an assertion, this is no expected failure
        pytest.fail(verdict.breach or "the pair has no mail to compare")
    assert not verdict.breach, verdict.breach
