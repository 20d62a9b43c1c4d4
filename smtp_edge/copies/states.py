"""The states of the owner of mail and of the keeper of its copies, and the rules that change them. No I/O.

A keeper takes over when a majority of the relays considers the owner dead. The owner stops sending as soon as there
could be such a majority: when the last message that enough other relays have acknowledged is `SURE_S` old. Each relay
measures time on its own monotonic clock, and `SURE_S` is shorter than the silence that precedes a death.

Two counters order what different relays know about a queue. The *session* counts how often the owner has opened a
stream to any keeper. A restored backup repeats old session numbers, so the *lineage* says whether one state of the
queue descends from another: it lists the owner's starts, each with the number of messages stored during that start.
"""

from __future__ import annotations

import enum
import hashlib
import math
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass

from gossip.linkstate import NodeId
from gossip.status import Standing
from smtp_edge.queue.sqlite.copy_capture import Mark

SURE_S = 3.0
"""Gossip sends a hello every second, and needs at least 3 seconds of silence to lose a relay."""
AWAY_S = 3.0
"""A relay is considered dead when it has been away for this long. A quick restart takes less."""
STOPPED_S = 30.0
"""Replaces `AWAY_S` for a relay that was stopped in an orderly way: it will be back, or it has no mail."""


class OwnerState(enum.Enum):
    """How far the owner's waiting mail is copied."""

    SEEKING = enum.auto()
    """There is no session. Changes are collected for the next keeper, and clients wait."""
    COPYING = enum.auto()
    """New changes go to the keeper, and between them all mail that was already waiting."""
    WHOLE = enum.auto()
    """The keeper has all waiting mail, so the copies at former keepers are obsolete."""
    ALONE = enum.auto()
    """No keeper was found in time. Changes are not collected, and clients do not wait."""


class KeeperState(enum.Enum):
    """What the keeper is doing with the copies of one queue. The values are stored."""

    KEEPING = ""
    TAKING = "begun"
    """The copies are being moved into the keeper's own queue. No session can change them."""
    TAKEN = "done"
    """No copies are left. The file still tells the owner what was taken, and former keepers that they are obsolete."""


class Event(enum.Enum):
    """What changes a state."""

    SESSION_OPENED = enum.auto()
    ALL_COPIED = enum.auto()
    SESSION_LOST = enum.auto()
    PATIENCE_ENDED = enum.auto()
    TAKEOVER_BEGUN = enum.auto()
    COPIES_GONE = enum.auto()
    """The last copy was taken over, or the copies turned out to be obsolete."""


OWNER_TRANSITIONS: Mapping[tuple[OwnerState, Event], OwnerState] = {
    (OwnerState.SEEKING, Event.SESSION_OPENED): OwnerState.COPYING,
    (OwnerState.SEEKING, Event.PATIENCE_ENDED): OwnerState.ALONE,
    (OwnerState.COPYING, Event.ALL_COPIED): OwnerState.WHOLE,
    (OwnerState.COPYING, Event.SESSION_LOST): OwnerState.SEEKING,
    (OwnerState.WHOLE, Event.SESSION_LOST): OwnerState.SEEKING,
    (OwnerState.ALONE, Event.SESSION_OPENED): OwnerState.COPYING,
}
KEEPER_TRANSITIONS: Mapping[tuple[KeeperState, Event], KeeperState] = {
    (KeeperState.KEEPING, Event.SESSION_OPENED): KeeperState.KEEPING,
    (KeeperState.KEEPING, Event.TAKEOVER_BEGUN): KeeperState.TAKING,
    (KeeperState.KEEPING, Event.COPIES_GONE): KeeperState.TAKEN,
    (KeeperState.TAKING, Event.SESSION_OPENED): KeeperState.KEEPING,  # the owner keeps what was not taken yet
    (KeeperState.TAKING, Event.COPIES_GONE): KeeperState.TAKEN,
    (KeeperState.TAKEN, Event.SESSION_OPENED): KeeperState.KEEPING,
    (KeeperState.TAKEN, Event.COPIES_GONE): KeeperState.TAKEN,
}


# -- the owner ---------------------------------------------------------------------------------------------------------


def find_sure_until(standing: Standing, *, alone: bool) -> float:
    """Return the time until which no majority can consider this relay dead.

    `alone` means that a keeper takes over without a majority.
    """
    needed = (standing.members - 1) // 2
    if alone and standing.heard_at:
        needed = max(needed, 1)
    if not needed:
        return math.inf
    times = sorted(standing.heard_at.values(), reverse=True)
    return times[needed - 1] + SURE_S if len(times) >= needed else -math.inf


def rank_keepers(owner: NodeId, candidates: Iterable[NodeId]) -> list[NodeId]:
    """Sort the relays that could keep copies of the mail of `owner`, the preferred one first.

    Each owner gets a different order, which spreads the load.
    """
    return sorted(candidates, key=lambda node: hashlib.sha256(f"{owner} {node}".encode()).digest())


def descends_from(lineage: Sequence[Mark], mark: Mark) -> bool:
    """Return True if a queue with this lineage has stored every message that had been stored at `mark`."""
    return any(known.start == mark.start and known.stored >= mark.stored for known in lineage)


# -- the keeper --------------------------------------------------------------------------------------------------------


class Verdict(enum.Enum):
    """What a keeper does with the copies of a queue."""

    KEEP = enum.auto()
    DROP = enum.auto()
    TAKE_OVER = enum.auto()
    HOLD = enum.auto()
    """Take over, but hold the mail for the operator: it may have been delivered or removed."""
    AWAIT_MAJORITY = enum.auto()
    AWAIT_WITNESSES = enum.auto()
    """The copies may be obsolete, and the relays that would know do not answer."""


@dataclass(frozen=True, slots=True)
class Vote:
    """What a third relay says about a queue and its owner."""

    away: bool = False
    """It considers the owner dead."""
    session: int = 0
    """The session of its latest whole copy that descends from the copies of the asking keeper."""


@dataclass(frozen=True, slots=True)
class Orphans:
    """What a keeper knows about copies whose owner is dead or no longer has the mail."""

    owner: NodeId
    session: int
    """The session of the newest copy."""
    members: Set[NodeId]
    """The other relays at the time of the last session. Gossip forgets a silent relay within an hour; this does not."""
    current: bool
    """The copies were complete, and the keeper has been in touch since then, so the owner cannot have moved on."""
    abandoned: bool
    """The owner will never send this mail: it has a new or a restored disk, or an operator has forgotten it."""


def is_dead(standing: Standing, node: NodeId) -> bool:
    """Return True if this relay considers another one dead. An unknown relay counts as stopped."""
    if node in standing.heard_at:
        return False
    stopped = node in standing.stopped or node not in standing.away_s
    return standing.away_s.get(node, standing.age_s) >= (STOPPED_S if stopped else AWAY_S)


def judge_orphans(orphans: Orphans, votes: Mapping[NodeId, Vote], standing: Standing, *, alone: bool) -> Verdict:
    """Decide whether a keeper takes over. `votes` has the third relays that answered.

    While copies move from one keeper to the next, each has a part of the mail, and both take over. A keeper that was
    out of touch relies on the others: if all of them answer and none has a newer copy, the owner had no later keeper.
    """
    if any(vote.session > orphans.session for vote in votes.values()):
        return Verdict.DROP
    known = {*standing.heard_at, *standing.away_s}
    members = standing.members + len(orphans.members - known)
    if not (orphans.abandoned or alone or 2 * (1 + sum(vote.away for vote in votes.values())) > members):
        return Verdict.AWAIT_MAJORITY
    silent = known.union(orphans.members).difference(votes, [orphans.owner])
    if orphans.current or alone or (votes and not silent):
        return Verdict.TAKE_OVER
    if orphans.abandoned and all(is_dead(standing, node) for node in silent):
        return Verdict.HOLD
    return Verdict.AWAIT_WITNESSES
