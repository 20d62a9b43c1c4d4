"""The drawn pairs that have found a fault in a law of routing. A release plays many new ones."""

import pytest

from tests.laws.laws import check
from tests.laws.seeds import COSTLY_SEEDS, SEEDS, list_pairs
from tests.long_form import for_release

pytestmark = pytest.mark.slow

COSTLY_PAIRS = list_pairs(COSTLY_SEEDS)
PAIRS = list_pairs(SEEDS)
WITH_KNOWN_CAUSE = {("mail", 2008), ("mail", 2035), ("mail", 2056), ("mail", 2068)}
"""No other pair may need a known cause, so that none can hide the return of a fault."""


@pytest.mark.parametrize(("law", "seed"), [*PAIRS, *for_release(*COSTLY_PAIRS)])
def test_a_law_holds(law, seed):
    verdict = check(law, seed)
    assert verdict.judged, verdict.breach or "the pair has no mail to compare"
    assert not verdict.breach, verdict.breach
    assert not verdict.known or (law, seed) in WITH_KNOWN_CAUSE, verdict.known
