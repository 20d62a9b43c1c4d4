"""Records which smart hosts have objected to a message, and for how long the message avoids them.

An *objection* is a smart host's 5yz reply about a message's form, size or signatures, or one that gives no reason. It
speaks only for that host, and is *final* once the host is believed. `router.refusals.treatment` decides what follows.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

COSTLIER_WAIT_MAX_S = 3600.0
"""The longest wait for a costlier exit. With a higher value, the sender learns later of a message that nobody takes."""
QUOTED_REPLIES_MAX = 3
"""Most replies that a message keeps for its bounce."""
REPLY_CHARACTERS_MAX = 200


@dataclass(frozen=True, slots=True)
class Objection:
    """One host's objection to a message. It is stored and sent to other nodes, so the names must not change."""

    hop_id: str
    reply: str
    is_final: bool
    in_run: bool
    """True if the host was refusing all other mail too."""
    age_s: float
    """The age of the message when the host first objected."""


def add_objection(earlier: Sequence[Objection], new: Objection) -> tuple[Objection, ...]:
    """Add a host's 5yz refusal (objection) to those of a message, in place of the same host's earlier one.

    They are stored with the message, oldest first, so only the first few keep their text for the bounce.
    """
    by_hop = {objection.hop_id: objection for objection in earlier}
    reply = new.reply[:REPLY_CHARACTERS_MAX].encode(errors="replace").decode()
    by_hop[new.hop_id] = replace(new, reply=reply, age_s=by_hop.get(new.hop_id, new).age_s)
    objections = list(by_hop.values())
    return (
        *objections[:QUOTED_REPLIES_MAX],
        *(replace(objection, reply="") for objection in objections[QUOTED_REPLIES_MAX:]),
    )


def compute_wait_left_s(objections: Sequence[Objection], age_s: float) -> float:
    """Return for how much longer a message of this age waits for costlier exits; infinity if no such wait runs."""
    left_s = objections[0].age_s + COSTLIER_WAIT_MAX_S - age_s if objections else 0.0
    return left_s if left_s > 0 else math.inf


def list_excluded_hosts(objections: Sequence[Objection], age_s: float) -> tuple[str, ...]:
    """Return the ids of the hosts whose objections are final. After `COSTLIER_WAIT_MAX_S`, all are asked again."""
    is_waiting = compute_wait_left_s(objections, age_s) < math.inf
    return tuple(objection.hop_id for objection in objections if objection.is_final and is_waiting)
