"""When mail changes its owner: the rules of the relay that owns it and of the one that keeps its copies. Pure.

A keeper takes over when a majority of the relays holds the owner for dead. The owner sends nothing as soon as there
could be such a majority: when the last word that enough others have heard of it is `SURE_S` old. Each relay measures
time on its own monotonic clock, and `SURE_S` is shorter than the silence that comes before a death.
"""

from __future__ import annotations

import enum
import hashlib
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from gossip.linkstate import NodeId
from gossip.status import Standing

SURE_S = 3.0
"""Gossip sends a word every second, and takes 3 seconds of silence at least to lose a relay."""
AWAY_S = 3.0
"""A relay is held for dead when it has been away for this time, which a restart may take."""
STOPPED_S = 30.0
"""The same for one that was stopped in an orderly way: it will be back, or has no mail."""


def find_sure_until(standing: Standing, *, alone: bool) -> float:
    """Until when no majority can hold this relay for dead. `alone`: a keeper takes over without a majority."""
    needed = (standing.members - 1) // 2
    if alone and standing.heard_at:
        needed = max(needed, 1)
    if not needed:
        return math.inf
    times = sorted(standing.heard_at.values(), reverse=True)
    return times[needed - 1] + SURE_S if len(times) >= needed else -math.inf


def is_dead(standing: Standing, node: NodeId) -> bool:
    """True if this relay holds another one for dead. One that is not known, or not any more, counts as stopped."""
    if node in standing.heard_at:
        return False
    stopped = node in standing.stopped or node not in standing.away_s
    return standing.away_s.get(node, standing.age_s) >= (STOPPED_S if stopped else AWAY_S)


def rank_keepers(owner: NodeId, candidates: Iterable[NodeId]) -> list[NodeId]:
    """Relays in the order in which an owner chooses its keeper. Owners differ, so that each relay keeps as much."""
    return sorted(candidates, key=lambda node: hashlib.sha256(f"{owner} {node}".encode()).digest())


class Verdict(enum.Enum):
    """What a keeper does with the copies of a queue."""

    KEEP = "keep"
    TAKE_OVER = "take over"
    DROP = "drop"


@dataclass(frozen=True, slots=True)
class Word:
    """What another relay says when it is asked about a queue and its owner."""

    away: bool = False
    """It holds the owner for dead."""
    session: int = 0
    """Of the latest whole copy of the queue that it has itself."""
    own_queue: str = ""
    """Id of its own queue."""
    kept_by_you: bool = False
    """It names the asking relay as a keeper of its own mail."""


def judge_owner_present(queue: str, word: Word) -> Verdict:
    """The owner answers. If it has another queue now, its disk is gone."""
    if word.own_queue != queue:
        return Verdict.TAKE_OVER
    return Verdict.KEEP if word.kept_by_you else Verdict.DROP


def judge_owner_away(latest: int, words: Sequence[Word], standing: Standing, *, alone: bool) -> Verdict:
    """This relay holds the owner for dead. `latest`: session of the newest copy here; `words`: of the other relays.

    All of it was replaced if another relay has a whole copy that is newer. While copies move, two relays have a part of
    the mail each, and both take over.
    """
    if any(word.session > latest for word in words):
        return Verdict.DROP
    votes = 1 + sum(word.away for word in words)
    return Verdict.TAKE_OVER if alone or 2 * votes > standing.members else Verdict.KEEP
