"""Demotes a smart host whose mail does not arrive well, so that a better one gets that mail, even if it is a backup.

    a host that is   is demoted in favour of one that is                 but still takes the mail that
    late             on no blocklist, and has punctual canaries          has low priority, or is `LATE_WAIT_S` old
    blocklisted      on no blocklist, and has no doubtful canaries       is `BLOCKLISTED_WAIT_S` old

A demoted host also takes the mail that has no better host. It gets neither its promised share nor messages as tests.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from router.choice.views import exit_paths, gate
from router.choice.views.context import RoutingContext
from router.choice.views.exclusions import Exclusion, ExclusionReason, RoutingMode
from router.decision import Hop
from router.health.deliverability import Deliverability, Punctuality

LATE_WAIT_S = 10.0
"""A message waits this long for a busy punctual host. With more, a slow substitute delays a burst for longer."""
BLOCKLISTED_WAIT_S = 300.0
"""A message waits this long for a busy host on no blocklist, or as long as its route allows. With less, more bounce."""
MODES = frozenset({RoutingMode.ROUTER, RoutingMode.SINK, RoutingMode.FALLBACK})
"""The routing modes that offer a message to several exits."""


@dataclass(frozen=True, slots=True)
class Demotion:
    """Excludes the demoted hosts for single messages."""

    deliverability: Deliverability
    harm_outweighs_cost: bool

    def apply(self, context: RoutingContext) -> None:
        """Keep a message from the demoted hosts."""
        deliverability = self.deliverability
        if not (deliverability.late or deliverability.blocklisted) or context.mode not in MODES:
            return
        demoted = self.list_exclusions(_list_costs(context), _list_working(context), is_bulk=context.query.is_bulk)
        for hop, exclusion in demoted:
            context.add_exclusion(hop, exclusion)

    def freeze(self) -> Demotion:
        """Return a copy that any thread may use."""
        return replace(self, deliverability=replace(self.deliverability))

    def list_exclusions(
        self, costs: Mapping[Hop, int], working: Collection[Hop], *, is_bulk: bool
    ) -> Iterator[tuple[Hop, Exclusion]]:
        """Yield the exits in `costs` that are demoted in favour of a `working` one, each with its exclusion."""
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
        """Exclude a host if the message may use one of the `better` ones.

        The costlier hosts with doubtful canaries are excluded too, because they would get its mail and might lose it.
        """
        successor = next((other for other in better if self.harm_outweighs_cost or costs[other] <= costs[hop]), None)
        if successor is None:
            return
        yield hop, Exclusion(reason, successor.name)
        for other, cost in costs.items():
            if cost > costs[hop] and self.deliverability.get_punctuality(other) is Punctuality.DOUBTFUL:
                yield other, Exclusion(gate.LATE, successor.name)


def list_expired_demotions(context: RoutingContext) -> list[ExclusionReason]:
    """Return the demotions that no longer apply to a message, because it has waited long enough for a better host."""
    listed_s = max(BLOCKLISTED_WAIT_S, context.view.destination.overflow_after_s)
    waits_s = {gate.LATE: LATE_WAIT_S, gate.BLOCKLISTED: listed_s}
    return [
        reason for reason, wait_s in waits_s.items() if context.query.age_s >= wait_s and context.has_exclusion(reason)
    ]


def _list_costs(context: RoutingContext) -> dict[Hop, int]:
    """Return the cost of each exit of a message, in the order in which they are tried."""
    view = context.view
    costs = {hop: tier.cost for tier in view.tiers for hop in sorted(tier.hops)}
    if not view.named_hops:
        return costs
    costs |= {link.hop: link.terms.cost for link in view.named if link.is_exit}
    return {hop: costs[hop] for hop in view.named_hops if hop in costs}


def _list_working(context: RoutingContext) -> set[Hop]:
    """Return the exits that can take a message.

    For an old message from a peer, only this node's exits count. The peer has already waited for the others.
    """
    has_waited_elsewhere = context.query.trace and context.query.age_s >= LATE_WAIT_S
    rules = exit_paths.LOCAL_RULES if has_waited_elsewhere else exit_paths.IMMEDIATE_RULES
    return {path.exit for path in exit_paths.list_open_paths(context, rules) if path.works()}
