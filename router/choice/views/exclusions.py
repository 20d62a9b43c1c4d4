"""Defines the values in which `router.choice.views.gate` answers whether a message may use a next hop."""

import enum
from dataclasses import dataclass

from router.decision import CandidateVerdict
from router.health.streaks import Streak
from router.value import value
from router.waiting import Obstacle


class RoutingMode(enum.StrEnum):
    """Who or what prescribes the hops of a message. The mode decides which exclusions are waived (`gate.WAIVERS`)."""

    ROUTER = enum.auto()
    """The built-in router, which chooses among the exits of the route and the paths to them."""
    SINK = enum.auto()
    """A `route` sink, such as a transport table."""
    FALLBACK = enum.auto()
    """Direct delivery, whose MX hosts block this node or cannot be reached, and whose route has fallback hosts."""
    MOVE = enum.auto()
    """An operator, who moves waiting mail to another node."""
    HAND_OVER = enum.auto()
    """A draining node, which passes mail on to its peers before the next attempt is due."""
    PIN = enum.auto()
    """An operator, who has pinned the class to one hop."""
    IN_DOUBT = enum.auto()
    """A transfer whose reply was lost, and which is repeated at the hop that may have the message."""
    OBJECTION = enum.auto()
    """An exit's objection to the message itself, which keeps the message from all other exits."""


@dataclass(frozen=True, slots=True, eq=False)
class ExclusionReason:
    """One thing that can keep mail from a hop, and what follows from it. The module `gate` lists the reasons."""

    text: str
    """What operators are told about the hop. `{}` stands for the detail of an exclusion."""
    verdict: CandidateVerdict
    """The verdict that the routing table shows."""
    obstacle: Obstacle = Obstacle.NAMED_HOP_BARRED
    """Why a message waits if it is excluded from a named hop. With the default, it is routed again after a back-off."""
    is_busy: bool = False
    """True if the hop is merely busy, so that mail waits for it instead of using the next tier."""
    at_every_node: bool = False
    """True if it is of no use to send the message to the same exit through another node."""


@value
class Exclusion:
    """The gate's answer that a message may not use a hop now: why, and until when."""

    reason: ExclusionReason
    detail: str = ""
    """What the words of the reason quote, such as a host's reply."""
    until: float | None = None
    """The monotonic time of the hop's next test, which operators are shown; None if that depends on an event."""
    is_strict: bool = False
    """True if the exclusion applies even to a message's only remaining exit, where its reason is usually waived."""
    streak: Streak | None = None
    """The streak of refusals for which the exit is suspended, if that is the reason."""
    is_of_domain: bool = False
    """True if a hop that hangs is still open to the mail of other domains."""

    def __str__(self) -> str:
        return self.reason.text.format(self.detail)
