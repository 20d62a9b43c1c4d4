"""Records which smart hosts have objected to a message, and for how long the message avoids them.

An *objection* is a smart host's 5yz reply about a message's format, size or signatures, or one that gives no reason.
Another host may well accept that message. `router.refusals.treatment` decides what follows.

    state           means                                                  the message
    DURING_OUTAGE   the host was refusing much or all other mail too       is retried at the host
    PROVISIONAL     other mail has not confirmed the refusal yet           is retried at the host
    FINAL           the message would bounce if it had no other exit       avoids the host for `COSTLIER_WAIT_MAX_S`
"""

import enum
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

COSTLIER_WAIT_MAX_S = 3600.0
"""How long after its first objection a message waits for exits with a higher configured `cost`.

With a higher value, the sender learns later of a message that nobody takes.
"""
QUOTED_REPLIES_MAX = 3
"""Most replies whose text a message keeps for its bounce. They are stored with it, and sent with each transfer."""
REPLY_CHARACTERS_MAX = 200
"""Each such reply is cut to this length, for the same reason."""


class ObjectionState(enum.Enum):
    """How far an objection is confirmed. The table above describes the states."""

    DURING_OUTAGE = enum.auto()
    PROVISIONAL = enum.auto()
    FINAL = enum.auto()


@dataclass(frozen=True, slots=True)
class Objection:
    """One host's objection to a message. It is stored and sent to other nodes, so the names must not change."""

    hop_id: str
    reply: str
    is_final: bool
    in_run: bool
    """True if the host was refusing all other mail too, or the refusal was part of a burst."""
    age_s: float
    """The age of the message when the host first objected."""

    @property
    def state(self) -> ObjectionState:
        if self.is_final:
            return ObjectionState.FINAL
        return ObjectionState.DURING_OUTAGE if self.in_run else ObjectionState.PROVISIONAL


def add_objection(earlier: Sequence[Objection], new: Objection) -> tuple[Objection, ...]:
    """Add an objection to those of a message, in place of the same host's earlier one.

    They are stored with the message, oldest first, so only the first few keep their text for the bounce.
    """
    by_hop = {objection.hop_id: objection for objection in earlier}
    reply = new.reply[:REPLY_CHARACTERS_MAX].encode(errors="replace").decode()  # lone surrogates cannot be stored
    first_age_s = by_hop[new.hop_id].age_s if new.hop_id in by_hop else new.age_s
    by_hop[new.hop_id] = replace(new, reply=reply, age_s=first_age_s)
    objections = list(by_hop.values())
    return (
        *objections[:QUOTED_REPLIES_MAX],
        *(replace(objection, reply="") for objection in objections[QUOTED_REPLIES_MAX:]),
    )


def is_waiting_for_costlier(objections: Sequence[Objection], message_age_s: float) -> bool:
    """Return True if a message has an objection, and the first one is less than `COSTLIER_WAIT_MAX_S` old."""
    return compute_wait_left_s(objections, message_age_s) < math.inf


def compute_wait_left_s(objections: Sequence[Objection], message_age_s: float) -> float:
    """Return the time until a message's wait for costlier exits ends, or infinity if no such deadline lies ahead."""
    left_s = objections[0].age_s + COSTLIER_WAIT_MAX_S - message_age_s if objections else 0.0
    return left_s if left_s > 0 else math.inf


def list_excluded_hosts(objections: Sequence[Objection], message_age_s: float) -> tuple[str, ...]:
    """Return the ids of the hosts whose objections are final. After `COSTLIER_WAIT_MAX_S`, all are asked again."""
    if not is_waiting_for_costlier(objections, message_age_s):
        return ()
    return tuple(objection.hop_id for objection in objections if objection.state is ObjectionState.FINAL)
