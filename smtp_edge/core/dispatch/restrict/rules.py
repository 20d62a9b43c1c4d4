"""Builds the restriction of a delivery from its route, its header and the answers of the `route` sinks.

    the first that applies                  binds the delivery to
    a sink has given no list of hops yet    nothing, so that no node without that sink sends it
    a sink names exits                      those, or the ones among them that a provider's field demands
    a provider's field                      the route's hosts of that provider
    the route has `users`                   the hosts of the route
    a sink avoids hosts                     the other exits of the route

Avoided hosts are left out of each list. A sink that names a peer leaves the choice to that node.

The node that has made a binding makes it anew at each retry. Other nodes inherit it, and keep to it. Only if it comes
from avoided hosts alone, their own sinks still have a say about the other hosts.

The first node may never return, and configurations change. So a node takes a binding as its own if it has the sinks and
routes that undecided mail needs, or if its own rules arrive at the same hosts. This module does no I/O.
"""

from collections.abc import Iterable, Sequence

from router.binding import ROUTE, SINK, Binding, BoundExit
from router.class_ids import DIRECT_PREFIX, split_class_id
from router.decision import PEER
from router.value import replace
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.hops.next_hop import find_constraints, make_request
from smtp_edge.core.dispatch.waiting_delivery import WaitingDelivery
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.restriction import Restriction, allow_the_same
from smtp_edge.sinks.api import Route, Unreachable
from smtp_edge.sinks.engine.advice import Advice


def restrict(context: Context, waiting: WaitingDelivery, advice: Advice | None) -> Restriction:
    """Return the restriction of a delivery. `advice` is None if the sinks have yet to answer."""
    inherited = find_inherited(context, waiting.claim)
    if inherited is not None and inherited.is_final:
        return waiting.claim.delivery.restriction
    return _apply_rules(context, waiting, advice, inherited)


def agrees_with(context: Context, waiting: WaitingDelivery, advice: Advice, inherited: Binding) -> bool:
    """Return True if the rules of this node bind a delivery to the very hosts that it has inherited."""
    if inherited != inherited.without_local():  # such a host is another one on each machine
        return False
    return allow_the_same(inherited, _apply_rules(context, waiting, advice, None).binding)


def _apply_rules(
    context: Context, waiting: WaitingDelivery, advice: Advice | None, inherited: Binding | None
) -> Restriction:
    delivery = waiting.claim.delivery
    if advice is None or isinstance(advice.answer, Unreachable):
        return Restriction(delivery.policy, inherited or build_undecided(context, list_needs(context, waiting)))
    avoided = tuple(sorted({*advice.avoided, *(inherited.avoided if inherited is not None else ())}))
    if isinstance(advice.answer, Route) and not advice.is_from_router:
        binding = _bind_to_named(context, waiting, advice.answer, avoided, inherited)
    else:
        binding = _bind_to_route(context, waiting, avoided, inherited, _bind_to_providers(context, waiting))
    return Restriction(delivery.policy, binding)


def find_inherited(context: Context, claim: Claim) -> Binding | None:
    """Return the binding of a delivery if another node has made it, so that this one must not loosen it."""
    wait = claim.delivery.wait
    if wait.binding is None or _may_decide(context, wait.binding):
        return None
    if wait.bound_by:
        return None if wait.bound_by == context.node_id else wait.binding
    is_first_node = not claim.entry.trace and claim.entry.global_id.startswith(context.node_id)
    return None if is_first_node else wait.binding


def build_undecided(context: Context, needs: Iterable[str]) -> Binding:
    """Return the binding of mail that only a node with certain sinks and routes of this one may route."""
    return Binding((), is_ordered=False, awaits=context.configuration.rules_digest, needs=tuple(sorted(set(needs))))


def list_needs(context: Context, waiting: WaitingDelivery) -> list[str]:
    """Return the `route` sinks that have a say about a delivery, and its route if that binds it."""
    now = context.now()
    request = make_request(waiting, find_constraints(waiting, now), now)
    needs = [f"{SINK}{name}" for name in context.configuration.sinks.name_advisers(request)]
    route = split_class_id(waiting.claim.delivery.class_id)[0]
    if context.configuration.classifier.table.find_binding(route) is not None:
        needs.append(f"{ROUTE}{route}")
    return needs


def list_needs_of_expansion(context: Context, parts: Sequence[WaitingDelivery]) -> list[str]:
    """Return the sinks and routes from which the targets of an alias get their rules."""
    routes = (f"{ROUTE}{split_class_id(part.claim.delivery.class_id)[0]}" for part in parts)
    return [
        *(f"{SINK}{expander.name}" for expander in context.configuration.sinks.expanders),
        *(need for part in parts for need in list_needs(context, part)),
        *(route for route in routes if _has(context, route)),
    ]


def list_lacking(context: Context, binding: Binding) -> list[str]:
    """Return the sinks and routes that undecided mail needs, and that this node does not have."""
    return [need for need in binding.needs if not _has(context, need)]


def _has(context: Context, need: str) -> bool:
    """Return True if this node has a sink, or has a route that restricts its mail."""
    if need.startswith(ROUTE):
        route = context.configuration.classifier.table.find_class(need.removeprefix(ROUTE))
        return route is not None and (route.binding is not None or route.policy.confines_mail)
    return any(context.configuration.sinks.find(event, need.removeprefix(SINK)) for event in ("route", "expand"))


def _may_decide(context: Context, binding: Binding) -> bool:
    """Return True if mail is undecided, and this node has what it needs. Release 0.14.0 has stored only the digest."""
    if binding.needs:
        return not list_lacking(context, binding)
    return binding.awaits == context.configuration.rules_digest


def _bind_to_named(
    context: Context, waiting: WaitingDelivery, route: Route, avoided: tuple[str, ...], inherited: Binding | None
) -> Binding | None:
    """Return the binding of a delivery whose hops a sink has named."""
    hops = list(filter(None, (context.find_named(item.hop) for item in route.hops)))
    if not hops:
        return inherited or build_undecided(context, list_needs(context, waiting))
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
    is_unrestricted = not (
        avoided or waiting.providers or context.configuration.classifier.table.find_binding(class_id)
    )
    return replace(context.routing.bind_to(hop_ids), by_recipient=route.by_recipient and is_unrestricted)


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
