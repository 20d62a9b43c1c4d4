"""How urgent a change of this node's links is, and whether it is worth a new version at all. Pure.

Scores are divided into levels, and only a change of two levels is advertised at once, because measurements vary. A
change of state is always advertised.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from gossip.linkstate import LinkState, LinkStatus, Urgency

SHARE_LEVEL = 32
"""Permille in one level of availability and reliability."""
RATIO_LEVEL = math.log(1.25)
"""One level of capacity and latency: a quarter more or less."""
LEVELS_MIN = 2
GOOD = frozenset({LinkStatus.UP, LinkStatus.UNKNOWN})
"""States in which a link is used. UNKNOWN is one: no attempt has failed yet."""
TRIED = frozenset({LinkStatus.DOWN, LinkStatus.HALF_OPEN})
"""States in which a link is not used: a change from one to the other is not urgent."""


def urgency_of(before: Iterable[LinkState], after: Iterable[LinkState]) -> Urgency | None:
    """How urgent the second version is after the first one; None if it can wait for the next refresh."""
    old = {link.hop: link for link in before}
    worst: Urgency | None = None
    for link in after:
        was = old.pop(link.hop, None)
        found = Urgency.RECOVER if was is None else _compare(was, link)
        if found is not None:
            worst = found if worst is None else min(worst, found)
    return Urgency.WITHDRAW if old else worst


def is_return(before: Iterable[LinkState], after: Iterable[LinkState]) -> bool:
    """True if a link is up in the second version and was down in the first one: other nodes may hold mail for it."""
    down = {link.hop for link in before if link.status in TRIED}
    return bool(down) and any(link.hop in down and link.status == LinkStatus.UP for link in after)


def _compare(was: LinkState, link: LinkState) -> Urgency | None:
    if was.status != link.status:
        if link.status in GOOD:
            return Urgency.RECOVER
        if was.status in TRIED and link.status in TRIED:
            return Urgency.RECOVER  # it was not used before and is not used now
        return Urgency.WITHDRAW if link.status == LinkStatus.DOWN else Urgency.DEGRADE
    if link.status in TRIED and _configured(was) == _configured(link):
        return None  # the scores of an unused link do not matter
    steps = (
        (link.availability_permille - was.availability_permille) / SHARE_LEVEL,
        (link.reliability_permille - was.reliability_permille) / SHARE_LEVEL,
        _ratio(was.capacity_mmps, link.capacity_mmps),
        _ratio(link.latency_us, was.latency_us),
    )
    if min(steps) <= -LEVELS_MIN:
        return Urgency.DEGRADE
    if max(steps) >= LEVELS_MIN or _configured(was) != _configured(link):
        return Urgency.RECOVER
    return None


def _configured(link: LinkState) -> tuple[object, ...]:
    """What the operator set, and the host's limits."""
    return link.cost, link.classes, link.tags, link.tls, link.size_bytes_max, link.revealed


def _ratio(before: int, after: int) -> float:
    return math.log((1 + after) / (1 + before)) / RATIO_LEVEL
