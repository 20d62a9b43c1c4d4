"""The input of the joint plan: links with their capacities, and the demand of each class. Pure.

It comes from the database alone, sorted and rounded: relays with equal databases pose the same problem, and so come to
the same plan (`router.planning.plan`). What changes by less than a rounding step makes no new problem.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from gossip.linkstate import ClassLoad, NodeRecord
from router.decision import HopKind
from router.planning.topology import Arc

HOP_S = 0.05
"""Delay of a link with rank weight 1 and no load: a transaction and a durable write."""
CAPACITY_RATIO, DEMAND_RATIO = 1.1, 1.2
"""Capacities and demands are rounded to powers of these ratios."""
HEADROOM = 1.05
"""The plan is made for a little more than what arrives."""
DRAIN_S = 10.0
"""The plan empties a backlog within this time, at no more than the arriving rate plus `DRAIN_MPS`."""
DRAIN_MPS, DRAIN_FREE, DRAIN_FREE_S = 5.0, 20, 2.0
"""Only mail beyond `DRAIN_FREE` messages plus the arrivals of `DRAIN_FREE_S` seconds counts as a backlog.

The plan empties a backlog at no more than the arrival rate plus `DRAIN_MPS`.
"""
DEMAND_MIN_MPS = 0.5
"""Smaller demands are left out of the plan: the forwarding rule alone serves them, and a quiet cluster computes
nothing."""
TRIFLE_MPS = 0.01
"""Smaller flows are left out."""
UNLIMITED = math.inf
SINK = "*"
"""An artificial vertex to which all exits lead."""
WORK_MAX = 100_000
"""The limit on the links of all planned classes together. Beyond it, only the classes with most demand are planned."""


@dataclass(frozen=True, slots=True)
class PlanLink:
    """A link of the problem. Vertices are node ids, hop ids of exits, and `SINK`."""

    tail: str
    head: str
    capacity_mps: float
    delay_s: float


@dataclass(frozen=True, slots=True)
class Commodity:
    """The mail of one class."""

    class_id: str
    links: tuple[int, ...]
    """The indexes of the links that the class may use, ascending."""
    demand: tuple[tuple[str, float], ...]
    """(node id, messages per second), ascending."""


@dataclass(frozen=True, slots=True)
class PlanInput:
    """The input of a plan."""

    links: tuple[PlanLink, ...] = ()
    commodities: tuple[Commodity, ...] = ()

    @property
    def digest(self) -> str:
        """A hash of the problem in 16 hexadecimal digits. Relays with equal digests have equal plans."""
        return hashlib.sha256(repr(self).encode()).hexdigest()[:16]


def build_problem(classes: Mapping[str, Sequence[Arc]], nodes: Iterable[NodeRecord]) -> PlanInput:
    """Build the planning problem. `classes` maps each class to the advertised links that it may use.

    The capacity of an exit is the sum of all relays' measurements, not a limit for each relay: if one sends less, the
    others can send more. Classes without demand are left out.
    """
    demands = _demands(nodes)
    wanted = [class_id for class_id in sorted(classes) if demands.get(class_id) and classes[class_id]]
    wanted = _affordable(wanted, classes, demands)
    arcs = sorted({(arc.origin, arc.hop): arc for name in wanted for arc in classes[name]}.items())
    exits: dict[str, float] = {}
    for (_, hop), arc in arcs:
        if hop.kind is not HopKind.PEER:
            exits[hop.id] = exits.get(hop.id, 0.0) + arc.capacity_mmps / 1000
    links: list[PlanLink] = []
    number: dict[tuple[str, str], int] = {}
    for (origin, hop), arc in arcs:
        exit_ = hop.kind is not HopKind.PEER
        head, capacity = (hop.id, UNLIMITED) if exit_ else (hop.name, _round(arc.capacity_mmps / 1000, CAPACITY_RATIO))
        number[origin, head] = len(links)
        links.append(PlanLink(origin, head, capacity, HOP_S * arc.weight))
    for hop_id, capacity in sorted(exits.items()):
        number[hop_id, SINK] = len(links)
        links.append(PlanLink(hop_id, SINK, _round(capacity, CAPACITY_RATIO), 0.0))
    return PlanInput(tuple(links), tuple(_commodity(name, classes[name], demands[name], number) for name in wanted))


def has_demand(nodes: Iterable[NodeRecord]) -> bool:
    """Return True if any node has enough demand for a plan."""
    return any(_wanted(load) >= DEMAND_MIN_MPS for node in nodes for load in node.load.classes)


def _demands(nodes: Iterable[NodeRecord]) -> dict[str, dict[str, float]]:
    """Return the demand in messages a second, by class id and node id."""
    found: dict[str, dict[str, float]] = {}
    for node in nodes:
        for load in node.load.classes:
            wanted = _wanted(load)
            if wanted >= DEMAND_MIN_MPS:
                found.setdefault(load.class_id, {})[node.node_id] = wanted
    return found


def _wanted(load: ClassLoad) -> float:
    rate = load.ingress_mmps / 1000
    backlog = max(0.0, load.backlog_count - DRAIN_FREE - DRAIN_FREE_S * rate)
    demand = HEADROOM * rate + min(rate + DRAIN_MPS, backlog / DRAIN_S)
    return _round(demand, DEMAND_RATIO)


def _affordable(
    names: list[str], classes: Mapping[str, Sequence[Arc]], demands: Mapping[str, Mapping[str, float]]
) -> list[str]:
    """Return the classes with the largest demand that fit within `WORK_MAX`."""
    chosen: list[str] = []
    work = 0
    for name in sorted(names, key=lambda name: (-sum(demands[name].values()), name)):
        work += len(classes[name])
        if work > WORK_MAX:
            break
        chosen.append(name)
    return sorted(chosen)


def _commodity(
    name: str, arcs: Sequence[Arc], demand: Mapping[str, float], number: Mapping[tuple[str, str], int]
) -> Commodity:
    used = set()
    for arc in arcs:
        if arc.hop.kind is HopKind.PEER:
            used.add(number[arc.origin, arc.hop.name])
        else:
            used |= {number[arc.origin, arc.hop.id], number[arc.hop.id, SINK]}
    return Commodity(name, tuple(sorted(used)), tuple(sorted(demand.items())))


def _round(value: float, ratio: float) -> float:
    """Round a value to the nearest power of `ratio`, or to 0 if it is negligible."""
    return float(ratio ** round(math.log(value) / math.log(ratio))) if value >= TRIFLE_MPS else 0.0
