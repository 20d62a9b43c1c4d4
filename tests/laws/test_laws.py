"""A few drawn pairs for each law of routing. `bench laws` plays many more."""

import pytest

from tests.laws.laws import LAWS, check
from tests.long_form import for_release

pytestmark = pytest.mark.slow

SEEDS = {
    "provider": (3, 7, 99, 1006, 1015, 4027),
    "node": (2, 7, 3005, 4031),
    "mail": (3, 3020),
    "fault": (2, 9),
    "waiting": (2005, 2008),
}
COSTLY_SEEDS = {"provider": (2, 325), "node": (3, 55), "mail": (2, 7, 13, 1004, 1016, 4005), "fault": (22,)}
COSTLY_PAIRS = [(law, seed) for law, seeds in COSTLY_SEEDS.items() for seed in seeds]
PAIRS = [(law, seed) for law in LAWS for seed in SEEDS[law]]


@pytest.mark.parametrize(("law", "seed"), [*PAIRS, *for_release(*COSTLY_PAIRS)])
def test_a_law_holds(law, seed):
    verdict = check(law, seed)
    assert verdict.judged, verdict.breach or "the pair has no mail to compare"
    assert not verdict.breach, verdict.breach
