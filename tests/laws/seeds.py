"""Chooses the seeds of the laws, and says how many of the new ones may break.

A router can be tuned to fixed seeds. So only those are kept that have found a fault, and they must all hold. Each
release also plays seeds that nobody has seen, which follow from the commit of the release before it. Some of those
break in any release, so they are judged by their number.
"""

import hashlib
import math
from collections.abc import Iterator, Mapping, Sequence

from tests.laws.causes import SHARES
from tests.laws.laws import Verdict

SEEDS = {
    "provider": (3, 7, 99, 1006, 1015, 2078, 4027),
    "node": (2, 6, 7, 2012, 3005, 4031),
    "mail": (3, 2056, 2068, 3020),
    "fault": (2, 9),
    "waiting": (2005, 2008, 2015, 2019, 2050, 2064, 2095),
    "ordinary": (2024,),
}
COSTLY_SEEDS = {
    "provider": (2, 325, 2054),
    "node": (3, 55, 120002, 160002),
    "mail": (2, 7, 13, 1004, 1016, 2008, 2035, 2091, 4005, 41007, 41011, 41012, 41014, 41018, 41029, 52003),
    "fault": (22, 2018, 2037, 2042, 70003),
    "waiting": (2037, 2043),
}
"""The kept seeds that CI plays only for a release."""
NEW_COUNT = 90
"""The new seeds of each law."""
NEW_SEEDS = range(10**7, 10**8, NEW_COUNT)
"""Where they may begin. Search for faults with lower seeds."""
BROKEN_SHARES = {
    "provider": 0.02,
    "node": 0.02,
    "mail": 0.05,
    "fault": 0.02,
    "waiting": 0.02,
    "ordinary": 0.01,
    "bounces": 0.0,
}
"""The share of new pairs that breaks each law. Lower one when the router has become better, and never raise one."""
CHANCE_MIN = 0.005
"""A count fails if its share gives so many or more with a lower chance than this."""


def list_pairs(seeds: Mapping[str, Sequence[int]]) -> list[tuple[str, int]]:
    return [(law, seed) for law, of_law in seeds.items() for seed in of_law]


def draw_new_seeds(commit: str) -> range:
    """Return the seeds for the release that follows the one with this commit."""
    first = NEW_SEEDS[int.from_bytes(hashlib.sha256(commit.encode()).digest()) % len(NEW_SEEDS)]
    return range(first, first + NEW_COUNT)


def count_allowed(total: int, share: float) -> int:
    """Return how many of some pairs chance explains, if each meets a fault with the probability `share`."""
    beyond = 1.0
    for count in range(total):
        beyond -= math.comb(total, count) * share**count * (1 - share) ** (total - count)
        if beyond < CHANCE_MIN:
            return count
    return total


def list_excesses(verdicts: Mapping[str, Mapping[int, Verdict]]) -> Iterator[str]:
    """Yield a line for each way in which the verdicts on new seeds, by law and seed, are worse than chance explains."""
    for law, by_seed in verdicts.items():
        yield from (f"{law} {seed}: good mail bounces, or a node fails" for seed, it in by_seed.items() if it.is_grave)
        count = sum(bool(verdict.breach) for verdict in by_seed.values())
        if count > (allowed := count_allowed(len(by_seed), BROKEN_SHARES[law])):
            yield f"{law}: {count} of {len(by_seed)} pairs break, and at most {allowed} may"
    pairs = [verdict for by_seed in verdicts.values() for verdict in by_seed.values()]
    total = max(map(len, verdicts.values()), default=0)
    for cause, share in SHARES.items():
        count = sum(any(known.cause == cause for known in verdict.known) for verdict in pairs)
        if count > (allowed := count_allowed(total, share)):
            yield f"{cause}: it excuses {count} pairs, and at most {allowed} may"
