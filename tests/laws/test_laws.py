"""A few drawn pairs for each law of routing. `bench laws` plays many more."""

import pytest

from tests.laws.laws import LAWS, ORDINARY, check
from tests.long_form import for_release

pytestmark = pytest.mark.slow

SEEDS = {
    "provider": (3, 7, 99, 1006, 1015, 2078, 4027),
    "node": (2, 6, 7, 2012, 3005, 4031),
    "mail": (3, 2056, 2068, 3020),
    "fault": (2, 9),
    "waiting": (2005, 2008, 2015, 2019, 2050, 2064, 2095),
}
COSTLY_SEEDS = {
    "provider": (2, 325, 2054),
    "node": (3, 55, 120002, 160002),
    "mail": (2, 7, 13, 1004, 1016, 2008, 2035, 2091, 4005),
    "fault": (22, 2018, 2037, 2042),
    "waiting": (2037, 2043),
}
COSTLY_PAIRS = [(law, seed) for law, seeds in COSTLY_SEEDS.items() for seed in seeds]
PAIRS = [(law, seed) for law in LAWS for seed in SEEDS[law]]
WITH_KNOWN_CAUSE = {("mail", 2008), ("mail", 2035), ("mail", 2056), ("mail", 2068)}
"""No other pair may need a known cause, so that none can hide the return of a fault."""


@pytest.mark.parametrize(("law", "seed"), [*PAIRS, *for_release(*COSTLY_PAIRS)])
def test_a_law_holds(law, seed):
    verdict = check(law, seed)
    assert verdict.judged, verdict.breach or "the pair has no mail to compare"
    assert not verdict.breach, verdict.breach
    assert not verdict.known or (law, seed) in WITH_KNOWN_CAUSE, verdict.known


def test_a_burst_after_a_trickle_keeps_to_the_rate():
    verdict = check(ORDINARY, 2024)
    assert not verdict.breach, verdict.breach
