"""Says in one table how a delivery waits for each reason for which the router has no next hop. It does no I/O."""

from __future__ import annotations

import enum
from dataclasses import replace
from functools import lru_cache

from router.refusals.runs import TRIAL_FIRST_S
from router.value import value
from router.waiting import WaitReason
from smtp_edge.sinks.api import Unreachable
from smtp_edge.sinks.engine.mesh_router import Obstructed


class Patience(enum.Enum):
    """For how long blocked mail stays in memory while its queue makes no progress."""

    NONE = enum.auto()
    """It is moved to disk at once, where it blocks no other mail, and is due again soon."""
    SHORT = enum.auto()
    """It is soon moved to disk, so that one dead destination cannot fill the memory that others need."""
    WHILE_MEMORY = enum.auto()
    """It stays while waiting mail fills less than half of the memory."""
    UNLIMITED = enum.auto()


class Pause(enum.Enum):
    """For how long blocked mail stays on disk."""

    FIRST = enum.auto()
    """The first pause of the retry schedule."""
    BY_AGE = enum.auto()
    """The pause that the retry schedule has at its age. Its class is woken when a hop takes mail again."""
    SPREAD = enum.auto()
    """A random time that grows with its age, so that some message is soon due to test the exit."""


@value
class Blocked:
    """A chooser's answer that a delivery cannot be sent now, which says how it waits."""

    words: str = ""
    """Why it waits. They are shown to operators, and stored if the delivery is moved to disk."""
    reason: WaitReason = WaitReason.NO_HOP
    whole_class: bool = False
    """True if the answer applies to all mail of the queue that has the same constraints."""
    patience: Patience = Patience.SHORT
    pause: Pause = Pause.FIRST
    ends_cut_through: bool = False
    """True if the wait will outlast cut-through, so that a new message is stored without delaying its client."""
    behind_other_mail: bool = False
    """True if the mail waits only because other mail occupies the connections or the credit of its hops."""
    is_woken: bool = False
    """True if the queue is served when its turn comes, so that a pass over all queues may leave it out."""
    stays_on_disk: bool = False
    """True if a delivery that was moved to disk for the same reason goes back there at once."""

    @property
    def lasts(self) -> bool:
        """True if the wait does not end by itself, as one for a connection, a rate or a look-up does."""
        return bool(self.words) and self.patience in (Patience.NONE, Patience.SHORT)

    def give_up(self) -> Obstructed:
        """Return the answer with which the delivery is moved to disk."""
        retry_in_s = TRIAL_FIRST_S if self.patience is Patience.NONE else None
        return Obstructed(self.words, retry_in_s=retry_in_s, cause=self.reason)


NOT_BLOCKED = Blocked()
NOT_SURE = Blocked("the database or a node has not confirmed that it may be sent", patience=Patience.UNLIMITED)
_BY_REASON: dict[WaitReason, Blocked] = {
    WaitReason.NO_PATH: Blocked(ends_cut_through=True, stays_on_disk=True, pause=Pause.BY_AGE),
    WaitReason.OVER_QUOTA: Blocked(ends_cut_through=True, pause=Pause.BY_AGE),
    WaitReason.EXITS_REFUSE: Blocked(patience=Patience.NONE, pause=Pause.SPREAD),
    WaitReason.ADDRESS_BLOCKED: Blocked(pause=Pause.SPREAD),
    WaitReason.BACKING_OFF: Blocked(ends_cut_through=True),
    WaitReason.PIN_DOWN: Blocked(ends_cut_through=True),
    WaitReason.NO_SLOT: Blocked(patience=Patience.WHILE_MEMORY, behind_other_mail=True),
    WaitReason.NO_CREDIT: Blocked(patience=Patience.WHILE_MEMORY, behind_other_mail=True),
    WaitReason.OVER_RATE: Blocked(patience=Patience.UNLIMITED),
    WaitReason.LOOKING_UP: Blocked(patience=Patience.WHILE_MEMORY, is_woken=True),
    WaitReason.SITE_THROTTLED: Blocked(patience=Patience.WHILE_MEMORY, is_woken=True),
    WaitReason.SITE_BUSY: Blocked(patience=Patience.WHILE_MEMORY, is_woken=True, behind_other_mail=True),
}
"""How mail waits for each of the router's reasons. For all others it waits as a plain `Blocked` says."""


@lru_cache(maxsize=256)
def describe_wait(answer: Unreachable) -> Blocked:
    """Return how a delivery waits for which the router, or a `route` sink, has no next hop."""
    reason = answer.cause if isinstance(answer, Obstructed) else WaitReason.NO_HOP
    blocked = _BY_REASON.get(reason, NOT_BLOCKED)
    return replace(blocked, words=answer.reason, reason=reason, whole_class=answer.whole_class)
