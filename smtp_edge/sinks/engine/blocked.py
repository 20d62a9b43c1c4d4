"""Defines `Blocked`, the answer that a delivery has no next hop now, and says in one table how it then waits."""

import enum
from dataclasses import dataclass, replace
from functools import lru_cache

from router.health.streaks import TEST_PAUSE_FIRST_S
from router.waiting import NoHop, Obstacle, WaitReason
from smtp_edge.sinks.api import Unreachable


class MemoryStay(enum.Enum):
    """For how long blocked mail stays in memory while its subqueue makes no progress."""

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


@dataclass(frozen=True, slots=True)
class Blocked(Unreachable):
    """The node's own answer that a delivery has no next hop now, with the way in which the delivery waits.

    As with a sink's answer, the delivery goes to disk at once if `retry_in_s` is set. Otherwise it joins a subqueue.
    """

    cause: WaitReason = WaitReason.NO_HOP
    obstacle: Obstacle | None = None
    """The router's exact reason, if the answer is the router's."""
    detail: str = ""
    """What the obstacle quotes."""
    closed: tuple[str, ...] = ()
    """The ids of the hops that are closed to this delivery, but not to all mail of its class."""
    awaits: str = ""
    """A name for what the delivery needs before any hop can help. Such mail has a subqueue of its own."""
    size_class: int = 0
    """The delivery's size class, if smaller mail may get another answer. Each class has a subqueue of its own."""
    stay: MemoryStay = MemoryStay.SHORT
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
        return self.stay is MemoryStay.SHORT

    @staticmethod
    @lru_cache(maxsize=256)
    def by(no_hop: NoHop, *, whole_class: bool = False) -> Blocked:
        """Build the answer from that of the router."""
        usual = _BY_CAUSE.get(no_hop.reason, Blocked(""))
        return replace(
            usual,
            reason=str(no_hop),
            cause=no_hop.reason,
            obstacle=no_hop.obstacle,
            detail=no_hop.detail,
            closed=no_hop.closed,
            size_class=no_hop.size_class or 0,
            whole_class=whole_class and no_hop.size_class is None,
        )

    @staticmethod
    def of(answer: Unreachable) -> Blocked:
        """Return how a delivery waits after an answer that may be that of a user's sink."""
        if isinstance(answer, Blocked):
            return answer
        return Blocked(answer.reason, whole_class=answer.whole_class, awaits="sink")


_BY_CAUSE: dict[WaitReason, Blocked] = {
    WaitReason.NO_PATH: Blocked("", ends_cut_through=True, stays_on_disk=True, pause=Pause.BY_AGE),
    WaitReason.OVER_QUOTA: Blocked("", ends_cut_through=True, pause=Pause.BY_AGE),
    WaitReason.EXITS_REFUSE: Blocked("", retry_in_s=TEST_PAUSE_FIRST_S, pause=Pause.SPREAD),
    WaitReason.ADDRESS_BLOCKED: Blocked("", pause=Pause.SPREAD),
    WaitReason.BACKING_OFF: Blocked("", ends_cut_through=True),
    WaitReason.PIN_DOWN: Blocked("", ends_cut_through=True),
    WaitReason.NO_SLOT: Blocked("", stay=MemoryStay.WHILE_MEMORY, behind_other_mail=True),
    WaitReason.NO_CREDIT: Blocked("", stay=MemoryStay.WHILE_MEMORY, behind_other_mail=True),
    WaitReason.OVER_RATE: Blocked("", stay=MemoryStay.UNLIMITED),
    WaitReason.LOOKING_UP: Blocked("", stay=MemoryStay.WHILE_MEMORY, is_woken=True),
    WaitReason.SITE_THROTTLED: Blocked("", stay=MemoryStay.WHILE_MEMORY, is_woken=True),
    WaitReason.SITE_BUSY: Blocked("", stay=MemoryStay.WHILE_MEMORY, is_woken=True, behind_other_mail=True),
}
"""How mail waits for each of the router's reasons. For all others it waits as a plain `Blocked` says."""
NOT_SURE = Blocked(
    "the database or a node has not confirmed that it may be sent", awaits="ownership", stay=MemoryStay.UNLIMITED
)
