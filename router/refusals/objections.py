"""Keeps one provider from bouncing a message that another would take.

An *objection* is a smart host's 5yz reply about a message's form, size or signatures, or one that gives no reason. It
speaks only for that host. `router.refusals.table` still says whether the host is believed, and the objection is then
*final*. The message bounces only when no exit is left whose answer could save it:

    the exit                       the message waits for it
    has not been asked             until its lifetime ends, but for a costlier exit only for `WAIT_MAX_S`
    has objected, and is costlier  not at all
    has objected first             until that objection is final
    has objected later             likewise, but only for one retry unless the exit refuses all mail

An exit is *costlier* if it costs more than the cheapest one that has objected.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from router.refusals.table import Treatment

WAIT_MAX_S = 3600.0
"""The longest wait for a costlier exit. With a higher value, the sender learns later of a message that nobody takes."""
RETRY_S = 5.0
"""An objection that is repeated after this time has had its retry. An idle exit may never give more proof."""
QUOTED_MAX = 3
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
    return (*objections[:QUOTED_MAX], *(replace(objection, reply="") for objection in objections[QUOTED_MAX:]))


def compute_wait_left_s(objections: Sequence[Objection], age_s: float) -> float:
    """Return for how much longer a message of this age waits for costlier exits; infinity if no such wait streaks."""
    left_s = objections[0].age_s + WAIT_MAX_S - age_s if objections else 0.0
    return left_s if left_s > 0 else math.inf


def list_declining(objections: Sequence[Objection], age_s: float) -> tuple[str, ...]:
    """Return the ids of the hosts that a message must not be offered. After `WAIT_MAX_S`, all are asked again."""
    is_waiting = compute_wait_left_s(objections, age_s) < math.inf
    return tuple(objection.hop_id for objection in objections if objection.is_final and is_waiting)


def list_awaited(objections: Sequence[Objection], costs: Mapping[str, float], age_s: float) -> set[str]:
    """Return the ids of the exits that might still accept a message which others have refused with 5yz.

    These are the exits not yet asked (dearer ones only for a while), and the cheapest refusing ones whose refusal is
    still in doubt. `costs` has all exits that the message may use. With none left, it bounces.
    """
    objecting = {objection.hop_id for objection in objections}
    cost_min = min(costs.get(hop_id, math.inf) for hop_id in objecting)
    waits_for_costlier = compute_wait_left_s(objections, age_s) < math.inf
    awaited = {hop_id for hop_id, cost in costs.items() if waits_for_costlier or cost <= cost_min} - objecting
    first, *later = (objection for objection in objections if costs.get(objection.hop_id) == cost_min)
    # The first refusal is awaited until it is final. A later one gets one retry, unless its host refuses all mail.
    doubted = [first, *(objection for objection in later if objection.in_run or age_s < objection.age_s + RETRY_S)]
    return awaited | {objection.hop_id for objection in doubted if not objection.is_final}


def choose_step(alone: Treatment, hop_id: str, awaited: set[str], *, alternative: bool) -> Treatment:
    """Decide what happens to a message after a 5yz refusal that other hosts may not share.

    `alone` is what would happen if this host had the last word. `awaited` are the exits that might still accept the
    message, and `alternative` says whether one is available now.
    """
    if not awaited:
        return Treatment.BOUNCE
    if awaited == {hop_id} or alone not in (Treatment.BOUNCE, Treatment.STAY):
        return alone
    return Treatment.ELSEWHERE if alternative else Treatment.WAIT
