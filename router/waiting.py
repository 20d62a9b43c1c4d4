"""Names the reasons for which a delivery waits. Decisions read these values, and never the words beside them."""

from __future__ import annotations

import enum
from typing import Self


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


class Obstacle(str):
    """The words in which the router says why a message must wait, with the `reason` that they stand for.

    It is a string because it takes the place of a rule's name in a decision, and of a `route` sink's own words.
    """

    reason: WaitReason

    def __new__(cls, words: str, reason: WaitReason = WaitReason.NO_HOP) -> Self:
        obstacle = super().__new__(cls, words)
        obstacle.reason = reason
        return obstacle


def find_reason(words: str) -> WaitReason:
    """Return the reason of an `Obstacle`, or NO_HOP for other words, such as those of a `route` sink."""
    return words.reason if isinstance(words, Obstacle) else WaitReason.NO_HOP
