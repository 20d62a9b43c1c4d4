"""Builds the restriction of a delivery from its route, its header and the answers of the `route` sinks.

    the first that applies                  binds the delivery to
    a sink has given no list of hops yet    nothing, so that no other node sends it
    a sink names exits                      those, or the ones among them that a provider's field demands
    a provider's field                      the route's hosts of that provider
    the route has `users`                   the hosts of the route
    a sink avoids hosts                     the other exits of the route

Avoided hosts are left out of each list. A sink that names a peer leaves the choice to that node.

The node that has made a binding makes it anew at each retry. Other nodes inherit it, and keep to it. Only if it comes
from avoided hosts alone, their own sinks still have a say about the other hosts. This module does no I/O.
"""

from collections.abc import Sequence

from router.binding import Binding, BoundExit
from router.class_ids import DIRECT_PREFIX
from router.decision import PEER
from router.value import replace
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.waiting_delivery import WaitingDelivery
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.restriction import Restriction
from smtp_edge.sinks.api import Route, Unreachable
from smtp_edge.sinks.engine.advice import Advice


def restrict(context: Context, waiting: WaitingDelivery, advice: Advice | None) -> Restriction:
    """Return the restriction of a delivery. `advice` is None if the sinks have yet to answer."""
    delivery = waiting.claim.delivery
    inherited = find_inherited(context, waiting.claim)
    if inherited is not None and not inherited.avoided:
        return delivery.restriction
    if advice is None or isinstance(advice.answer, Unreachable):
        return Restriction(delivery.policy, inherited or build_undecided(context))
    avoided = tuple(sorted({*advice.avoided, *(inherited.avoided if inherited is not None else ())}))
    if isinstance(advice.answer, Route) and not advice.is_from_router:
        binding = _bind_to_named(context, waiting, advice.answer, avoided, inherited)
    else:
        binding = _bind_to_route(context, waiting, avoided, inherited, _bind_to_providers(context, waiting))
    return Restriction(delivery.policy, binding)


def find_inherited(context: Context, claim: Claim) -> Binding | None:
    """Return the binding of a delivery if another node has made it, so that this one must not loosen it."""
    wait = claim.delivery.wait
    if wait.binding is None or wait.binding.awaits == context.configuration.rules_digest:
        return None
    if wait.bound_by:
        return None if wait.bound_by == context.node_id else wait.binding
    is_first_node = not claim.entry.trace and claim.entry.global_id.startswith(context.node_id)
    return None if is_first_node else wait.binding


def build_undecided(context: Context) -> Binding:
    """Return the binding of mail that only a node with the sinks and routes of this one may route."""
    return Binding((), is_ordered=False, awaits=context.configuration.rules_digest)


def _bind_to_named(
    context: Context, waiting: WaitingDelivery, route: Route, avoided: tuple[str, ...], inherited: Binding | None
) -> Binding | None:
    """Return the binding of a delivery whose hops a sink has named."""
    hops = list(filter(None, (context.find_named(item.hop) for item in route.hops)))
    if not hops:
        return inherited or build_undecided(context)
    hop_ids = [
        hop_id for hop_id in dict.fromkeys((*waiting.passed, *(hop.id for hop in hops))) if hop_id not in avoided
    ]
    if not hop_ids:
        return Binding((), is_ordered=False, avoided=avoided)
    class_id = waiting.claim.delivery.class_id
    if waiting.providers and (binding := context.routing.bind_to_providers(class_id, waiting.providers, hop_ids)):
        return binding
    if any(hop_id.startswith(PEER) for hop_id in hop_ids):
        return _bind_to_route(context, waiting, avoided, inherited, None)
    return context.routing.bind_to(hop_ids)


def _bind_to_providers(context: Context, waiting: WaitingDelivery) -> Binding | None:
    """Return the hosts that a delivery's header demands: those that a sink has named in vain, or else the route's."""
    if not waiting.providers:
        return None
    bind = context.routing.bind_to_providers
    class_id = waiting.claim.delivery.class_id
    named = bind(class_id, waiting.providers, waiting.passed) if waiting.passed else None
    return named or bind(class_id, waiting.providers)


def _bind_to_route(
    context: Context,
    waiting: WaitingDelivery,
    avoided: tuple[str, ...],
    inherited: Binding | None,
    demanded: Binding | None,
) -> Binding | None:
    """Return the binding of a delivery whose route chooses. `demanded` has the hosts that its header demands."""
    class_id = waiting.claim.delivery.class_id
    binding = demanded or context.configuration.classifier.table.find_binding(class_id)
    if not avoided:
        return binding
    if binding is not None:
        exits = _leave_out(binding.exits, avoided)
        return replace(binding, exits=exits, avoided=() if exits else avoided)
    exits = inherited.exits if inherited is not None else tuple(map(BoundExit, context.routing.list_hosts(class_id)))
    if not exits and inherited is None:  # it has no route
        return None
    # Fallback hosts come after the MX hosts, whatever they cost.
    return Binding(_leave_out(exits, avoided), is_ordered=class_id.startswith(DIRECT_PREFIX), avoided=avoided)


def _leave_out(exits: Sequence[BoundExit], avoided: Sequence[str]) -> tuple[BoundExit, ...]:
    return tuple(bound for bound in exits if bound.hop_id not in avoided)
