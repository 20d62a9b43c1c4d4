"""The mesh's own routing, as an ordinary `route` sink.

It has no privileges: whatever this class can do, a user's sink can do. It answers for every delivery that no earlier
binding has routed, from the router's current measurements. `rank` shows the same view to other `route` sinks.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING

from router.decision import Candidate, CandidateVerdict, Hop, MailFacts, RouteQuery
from smtp_edge.sinks.api import NextHop, RankedHop, Route, RouteRequest, Sink, Unreachable

if TYPE_CHECKING:  # `check-config` and `sinks` import this module, and start faster without networkx
    from router.engine import RoutingEngine
    from router.planning.graph_copy import MeshGraph

TOO_LARGE, TOO_LARGE_STATUS = "no exit takes a message of this size", "5.3.4"
"""Enhanced status code: message too big for system (RFC 3463)."""


def build_query(delivery: RouteRequest, *, with_mail: bool = False) -> RouteQuery:
    """The router's question for a delivery. `with_mail`: some hop refuses mail, and it may matter whose this is."""
    return RouteQuery(
        class_id=delivery.class_id,
        trace=delivery.trace,
        avoid=tuple(map(Hop.parse, delivery.avoid)),
        refused_by=tuple(map(Hop.parse, delivery.refused_by)),
        prefer=Hop.parse(delivery.prefer) if delivery.prefer else None,
        size_bytes=delivery.size_bytes,
        peers_only=delivery.hand_over,
        mail=_read_facts(delivery) if with_mail else None,
    )


def _read_facts(delivery: RouteRequest) -> MailFacts:
    domains = tuple(sorted({recipient.domain for recipient in delivery.recipients}))
    return MailFacts(delivery.queue_id, delivery.sender, domains, repeated=delivery.attempts > 0)


class MeshRouter(Sink):
    """Routes by the router's measurements. `now` is the monotonic clock of the node."""

    def __init__(self, engine: RoutingEngine, now: Callable[[], float]) -> None:
        self._engine = engine
        self._now = now

    async def route(self, delivery: RouteRequest) -> Route | Unreachable:
        """One next hop with a free connection, or `Unreachable` until something changes."""
        by_sender = bool(self._engine.refusals)
        hop, rule = self._engine.pick(build_query(delivery, with_mail=by_sender), self._now())
        if hop is not None:
            return _route_to(hop.id)
        if self._engine.is_too_large(delivery.class_id):
            return Unreachable(TOO_LARGE, for_good=True, status=TOO_LARGE_STATUS)
        return _hold(rule, whole_class=not by_sender)

    def pick(self, class_id: str, trace: tuple[str, ...]) -> tuple[Hop | None, str]:
        """The next hop that `route` would name for fresh mail, and the rule; without a hop `route` may know more."""
        if self._engine.refusals:
            return None, ""
        return self._engine.pick(RouteQuery(class_id, trace), self._now())

    def burst(self, hop: Hop, rule: str) -> int:
        """For how many messages that have come together such an answer holds."""
        return self._engine.burst(hop, rule, self._now())

    def graph(self, delivery: RouteRequest) -> MeshGraph:
        """Return the read-only routing graph of a delivery's class."""
        return self._engine.graph(delivery.class_id, self._now())

    def rank(self, delivery: RouteRequest) -> tuple[RankedHop, ...]:
        """All next hops of this node with their measurements, the router's choice first."""
        return tuple(map(_describe, self._engine.decide(build_query(delivery), self._now()).candidates))


@lru_cache(maxsize=4096)
def _route_to(hop: str) -> Route:
    """The same few answers, again and again."""
    return Route((NextHop(hop),))


@lru_cache(maxsize=64)
def _hold(rule: str, *, whole_class: bool) -> Unreachable:
    return Unreachable(rule, whole_class=whole_class)


def _describe(candidate: Candidate) -> RankedHop:
    return RankedHop(
        hop=candidate.hop.id,
        label=candidate.label,
        tags=candidate.tags,
        weight=candidate.share,
        free=candidate.verdict in (CandidateVerdict.CHOSEN, CandidateVerdict.OUTRANKED),
        reason=candidate.reason,
        cost=candidate.cost,
        reliability=candidate.reliability,
        latency_s=candidate.latency_s,
        backlog=candidate.backlog_there,
    )
