"""Lists the paths by which one message can leave the cluster: pairs of a first hop and an exit, with their exclusions.

Every rule that asks whether a message has an alternative calls `list_paths`. So a message only ever waits for a path
that the router would really choose. A path is allowed by one of these rules:

    NEXT_IN_TURN     it is a link of this node to an exit, or to a hop that was named for the message
    SHORTEST         it is a shortest path, and no earlier node of the message could have taken a shorter one
    DETOUR           it is any shortest path around the nodes that the message has visited
    STEP_BACK        it may lead back, but this node has not sent the message to that peer before
    OVERDUE          it is a detour or leads back, and the message has waited here for several seconds
    SECOND_OPINION   it is the exit of a peer that the message has not visited, even if this node has that exit too

The tiers cache the paths for as long as the graph does not change. Only the exclusions are added for each message.
"""

from collections.abc import Iterable, Iterator, Sequence

from router.choice.views import gate
from router.choice.views.class_view import ClassView
from router.choice.views.context import RoutingContext
from router.choice.views.exclusions import Exclusion, ExclusionReason
from router.choice.views.tier import ExitPath, Tier
from router.decision import CandidateVerdict, Hop, HopKind, Rule
from router.links.measured_link import MeasuredLink
from router.reading import About

SECOND_OPINION_NODES_MAX = 3
"""Most nodes that offer a refused message to the same exit. If it refuses so many, the message itself is the cause."""
LOCAL_RULES = (Rule.NEXT_IN_TURN,)
IMMEDIATE_RULES = (Rule.NEXT_IN_TURN, Rule.STEP_BACK, Rule.DETOUR)
"""The rules for all paths that a message can take now, if it has no better one. They include the shortest paths."""
TIMEOUT_RULES = (*IMMEDIATE_RULES, Rule.OVERDUE)
"""The rules for leaving a hop that hangs.

They include OVERDUE, which may repeat a transfer. Other mail can do that at its next retry, but a message in a silent
session is never deferred.
"""
REFUSED = ExclusionReason("it has refused this message", CandidateVerdict.REFUSING, at_every_node=True)
"""This closes the paths to an exit. This node's own link to it opens again when the message's back-off ends."""


def list_paths(
    context: RoutingContext, rules: Iterable[Rule] = IMMEDIATE_RULES, tiers: Sequence[Tier] | None = None
) -> Iterator[ExitPath]:
    """Yield the paths by which a message can leave the cluster, each with the message's exclusions there.

    `rules` selects the kinds of path, of which `NEXT_IN_TURN` means this node's own links. Paths through peers lead to
    `tiers`, by default to all, also over reserves.
    """
    query = context.query
    for rule in rules:
        if rule is Rule.NEXT_IN_TURN:
            yield from (build_local_path(context, link) for link in _list_own_links(context))
        elif _may_use(rule, context):
            # An exit that refuses this node's IP address may accept the message from another node.
            has_other_address = rule is Rule.SECOND_OPINION and query.about is About.ADDRESS
            for tier in (*context.view.tiers, *context.view.reserve_tiers) if tiers is None else tiers:
                for path in tier.list_exit_paths(rule, query.trace):
                    yield _add_exclusions(context, path, judges_exit=not has_other_address)


def list_open_paths(context: RoutingContext, rules: Iterable[Rule] = IMMEDIATE_RULES) -> Iterator[ExitPath]:
    """Yield the paths of `list_paths` that pass no reserve, unless the message has been found to need one."""
    return list_paths(context, rules, context.view.tiers)


def build_local_path(context: RoutingContext, link: MeasuredLink) -> ExitPath:
    """Return the path that consists of one link of this node."""
    return _add_exclusions(context, ExitPath(link, link.hop), judges_exit=False)


def may_wait_for(context: RoutingContext, link: MeasuredLink) -> bool:
    """Return True if a message may use a link of this node, now or in a moment."""
    return build_local_path(context, link).is_eligible() if context.exclusions else link.in_service


def list_refusing(context: RoutingContext) -> tuple[str, ...]:
    """Return the names of the smart hosts that refuse a message or ignore its domain, whichever node offers it.

    `context.excluded_everywhere` also has exits that hang for all mail or lack quota, which do not count. Nor does a
    refusal of this node's IP address.
    """
    if not context.excluded_everywhere:
        return ()
    hops = {
        hop for hop in context.excluded_everywhere if context.is_excluded(hop, *gate.REFUSAL_REASONS, gate.DOMAIN_HANGS)
    }
    if context.query.about is not About.ADDRESS:
        hops.update(context.query.refused_by)
    return tuple(sorted(hop.name for hop in hops if hop.kind is HopKind.SMART_HOST))


def waits_apart(context: RoutingContext) -> bool:
    """Return True if other mail need not wait behind a message, because an exit is closed only to such messages.

    That must be an exit of this node, for which peers send mail here. At a node without exits, any exit counts.
    """
    closed = {*list_refusing(context), *(hop.name for hop in context.list_closed_to_domain())}
    own = {link.hop.name for link in context.view.exits}
    return bool(closed & own if own else closed)


def list_route_exits(view: ClassView) -> set[Hop]:
    """Return the exits that the configuration gives some mail, whether or not a path leads to them now."""
    return set(map(Hop.parse, view.destination.exits)).difference(view.list_excluded(gate.POLICY))


def _list_own_links(context: RoutingContext) -> Sequence[MeasuredLink]:
    exits = () if context.query.peers_only else context.view.exits
    if not context.view.named:
        return exits
    return (*exits, *(link for link in context.view.peers if link in context.view.named))


def _may_use(rule: Rule, context: RoutingContext) -> bool:
    if rule is Rule.OVERDUE and not (context.query.overdue and context.query.trace):
        return False
    has_all_opinions = rule is Rule.SECOND_OPINION and len(context.query.trace) + 1 >= SECOND_OPINION_NODES_MAX
    return context.may_transfer and not has_all_opinions


def _add_exclusions(context: RoutingContext, path: ExitPath, *, judges_exit: bool) -> ExitPath:
    """Return a path with the exclusions that keep a message from its first hop.

    `judges_exit` adds the exit's exclusions that hold at every node, and its refusal of the message. It is False for a
    local path, whose exit is its first hop, and if the exit has only refused this node's IP address.
    """
    query = context.query
    if not (context.exclusions or query.refused_by):
        return path
    hop = path.link.hop
    exclusions = list(context.exclusions.get(hop, ()))
    # A refusal closes the first hop only while the message is backing off from it.
    is_refused = hop in query.refused_by and hop in query.avoid
    if judges_exit:
        exclusions += [
            exclusion for exclusion in context.exclusions.get(path.exit, ()) if exclusion.reason.at_every_node
        ]
        is_refused |= path.exit in query.refused_by
    if is_refused:
        exclusions.append(Exclusion(REFUSED))
    return ExitPath(path.link, path.exit, path.length, tuple(exclusions))
