"""Lets a smart host whose mail does not arrive well give way to a better one, which may be a backup.

    a host that is     gives way to one that is                      but takes the mail that
    late               punctual, and on no blocklist                 has low priority, or has waited `LATE_WAIT_S`
    on a blocklist     on none, unless its canaries are doubtful     has waited `BLOCKLISTED_WAIT_S`

Either also takes the mail that has no better host. It gets neither its promised share nor messages as tests.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from router.choice import exit_paths, gate
from router.choice.context import RoutingContext
from router.choice.exclusions import Exclusion, ExclusionReason, RoutingMode
from router.decision import Hop
from router.health.deliverability import Deliverability, Punctuality

LATE_WAIT_S = 10.0
"""A message waits this long for a busy punctual host. With more, a small spare holds up a burst for longer."""
BLOCKLISTED_WAIT_S = 300.0
"""A message waits this long for a busy host on no blocklist, or as long as its route allows. With less, more bounce."""
MODES = frozenset({RoutingMode.ROUTER, RoutingMode.SINK, RoutingMode.FALLBACK})
"""The choosers that offer a message to several exits."""


@dataclass(frozen=True, slots=True)
class Demotion:
    """Applies what one node knows about arrival to single messages."""

    deliverability: Deliverability
    harm_outweighs_cost: bool

    def apply(self, context: RoutingContext) -> None:
        """Keep a message from the hosts that give way."""
        deliverability = self.deliverability
        if not (deliverability.late or deliverability.blocklisted) or context.mode not in MODES:
            return
        for hop, exclusion in self.list_exclusions(
            _list_costs(context), _list_working(context), is_bulk=context.query.is_bulk
        ):
            context.add_exclusion(hop, exclusion)

    def freeze(self) -> Demotion:
        """Return a copy that any thread may use."""
        return replace(self, deliverability=replace(self.deliverability))

    def list_exclusions(
        self, costs: Mapping[Hop, int], working: Collection[Hop], *, is_bulk: bool
    ) -> Iterator[tuple[Hop, Exclusion]]:
        """Yield the exits in `costs` that give way to one of the `working` ones, each with its bar."""
        deliverability = self.deliverability
        others = [hop for hop in costs if hop in working and hop not in deliverability.blocklisted]
        trusted = [hop for hop in others if deliverability.get_punctuality(hop) is not Punctuality.DOUBTFUL]
        punctual = [hop for hop in others if deliverability.get_punctuality(hop) is Punctuality.PUNCTUAL]
        for hop in costs:
            if hop in deliverability.blocklisted:
                yield from self._demote(hop, gate.BLOCKLISTED, trusted, costs)
            if hop in deliverability.late and not is_bulk:
                yield from self._demote(hop, gate.LATE, punctual, costs)

    def _demote(
        self, hop: Hop, reason: ExclusionReason, better: Sequence[Hop], costs: Mapping[Hop, int]
    ) -> Iterator[tuple[Hop, Exclusion]]:
        """Bar a host if the message may use one of the `better` ones.

        The costlier hosts with doubtful canaries are barred too, because they would get its mail and might lose it.
        """
        successor = next((other for other in better if self.harm_outweighs_cost or costs[other] <= costs[hop]), None)
        if successor is None:
            return
        yield hop, Exclusion(reason, successor.name)
        for other, cost in costs.items():
            if cost > costs[hop] and self.deliverability.get_punctuality(other) is Punctuality.DOUBTFUL:
                yield other, Exclusion(gate.LATE, successor.name)


def list_expired_demotions(context: RoutingContext) -> list[ExclusionReason]:
    """Return the reasons of this module that no longer hold for a message whose better hosts are busy."""
    listed_s = max(BLOCKLISTED_WAIT_S, context.view.destination.overflow_after_s)
    waits_s = {gate.LATE: LATE_WAIT_S, gate.BLOCKLISTED: listed_s}
    return [
        reason for reason, wait_s in waits_s.items() if context.query.age_s >= wait_s and context.has_exclusion(reason)
    ]


def _list_costs(context: RoutingContext) -> dict[Hop, int]:
    """Return the cost of each exit of a message, in the order in which they are tried."""
    if context.view.named:
        return {link.hop: link.terms.cost for link in context.view.named if link.is_exit}
    return {hop: tier.cost for tier in context.view.tiers for hop in sorted(tier.hops)}


def _list_working(context: RoutingContext) -> set[Hop]:
    """Return the exits that can take a message. One that a peer has given up waiting with is not sent back."""
    has_waited_elsewhere = context.query.trace and context.query.age_s >= LATE_WAIT_S
    rules = exit_paths.LOCAL_RULES if has_waited_elsewhere else exit_paths.IMMEDIATE_RULES
    return {path.exit for path in exit_paths.list_paths(context, rules) if path.works()}
