"""A few drawn pairs for each law of routing. `bench laws` plays many more."""

import pytest

from tests.laws.laws import LAWS, check

pytestmark = pytest.mark.slow

SEEDS = {
    "provider": (2, 3, 7, 99, 325, 1006, 1015, 4027),
    "node": (2, 3, 7, 55, 3005, 4031),
    "mail": (2, 3, 7, 13, 1004, 1016, 3020, 4005),
    "fault": (2, 9, 22),
    "waiting": (2005, 2008),
}
PAIRS = [(law, seed) for law in LAWS for seed in SEEDS[law]]


@pytest.mark.parametrize(("law", "seed"), PAIRS)
def test_a_law_holds(law, seed):
    verdict = check(law, seed)
    assert verdict.judged, verdict.breach or "the pair has no mail to compare"
    assert not verdict.breach, verdict.breach
