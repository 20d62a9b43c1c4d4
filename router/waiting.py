"""Names the reasons for which a delivery waits. Decisions read these values, and never the words beside them."""

from __future__ import annotations

import enum
from typing import Final

from router.value import value


class WaitReason(enum.StrEnum):
    """Why a delivery has not left. The values are stored in the queue, so they must not change."""

    NONE = ""
    """Nothing has happened to the delivery yet."""

    # -- the router or a `route` sink has no next hop --
    NO_PATH = "no path"
    NO_SLOT = "no slot"
    NO_ROOM = "no room"
    BACKING_OFF = "backing off"
    PIN_DOWN = "pin down"
    OVER_RATE = "over rate"
    OVER_QUOTA = "over quota"
    EVERY_WAY_BACK = "every way back"
    TOO_MANY_HOPS = "too many hops"
    EXITS_REFUSE = "exits refuse"
    LOOKING_UP = "looking up"
    SITE_BUSY = "site busy"
    SITE_THROTTLED = "site throttled"
    ADDRESS_BLOCKED = "address blocked"
    POLICY = "policy"
    """The message carries a policy from another relay that no exit of its route here meets."""
    NO_HOP = "no hop"
    """There is no next hop for a reason that changes nothing about how the delivery waits."""

    # -- an attempt has failed --
    DEFERRED = "deferred"
    """A host has answered 4yz about the message, and not 421 about the session."""
    TLS_REFUSED = "tls refused"
    """A host has answered 5yz on a connection that had to do with weaker TLS, or with none."""
    ENDPOINT_REFUSED = "endpoint refused"
    """The endpoint for delivery events has refused an event."""
    SINK_FAILED = "sink failed"
    ATTEMPT_FAILED = "attempt failed"
    """An attempt has ended in any other way, such as a lost connection."""
    OWN_FAULT = "own fault"
    """This node's own code has raised an exception."""
    REFUSED_HERE = "refused here"
    """A sink has refused the recipients while it accepted others, so they wait to be bounced."""

    # -- the delivery has ended in this queue --
    ANSWERED = "answered"
    """An attempt has ended it."""
    ENDED = "ended"
    """It has ended without an attempt, as by an order or an expansion."""
    TAKEN_OVER = "taken over"
    EXPORTED = "exported"

    @property
    def is_in_line(self) -> bool:
        """Whether the mail waits only for its turn at next hops that work."""
        return self in (WaitReason.NO_SLOT, WaitReason.NO_ROOM, WaitReason.OVER_RATE)


@value
class Obstacle:
    """Why the router lets a message wait: the words for operators, and the reason for decisions."""

    words: str
    reason: WaitReason = WaitReason.NO_HOP

    def __str__(self) -> str:
        return self.words


NO_PATH = Obstacle("hold: no path", WaitReason.NO_PATH)
NO_SLOT = Obstacle("hold: no slot", WaitReason.NO_SLOT)
NO_ROOM = Obstacle("hold: no room", WaitReason.NO_ROOM)
BACKING_OFF = Obstacle("hold: backing off", WaitReason.BACKING_OFF)
OVER_RATE = Obstacle("hold: its hosts take no more at this moment", WaitReason.OVER_RATE)
OVER_QUOTA = Obstacle("hold: the quota of its hosts is used up", WaitReason.OVER_QUOTA)
EVERY_WAY_BACK = Obstacle("hold: every way leads back", WaitReason.EVERY_WAY_BACK)
TOO_MANY_HOPS = Obstacle("hold: too many transfers", WaitReason.TOO_MANY_HOPS)
ADDRESS_BLOCKED = Obstacle("hold: its MX hosts refuse this relay's address", WaitReason.ADDRESS_BLOCKED)
EXITS_REFUSE: Final = "hold: refused"
"""The beginning of the router's words for letting a message wait because its exits refuse such mail."""
