"""The admin calls that show where mail goes, and where it would go after a failure."""

import asyncio
import re
from collections.abc import Sequence
from dataclasses import replace

from gossip.linkstate import Snapshot
from router.class_ids import ALL_DOMAINS, DIRECT_PREFIX
from router.decision import MX, PEER, Hop, RouteQuery
from router.explain.outlook import PERIOD_S
from router.explain.reports import RouteRow
from router.explain.whatif import Hypothesis, WhatIfAnswer
from router.hop_ids import HOST_PREFIX
from router.planning.graph_copy import FORMATS
from router.policy import DestinationClass, Submission
from router.priority import Priority
from smtp_edge.admin.calls.handler import INVALID_ARGUMENT, NOT_FOUND, reads
from smtp_edge.admin.calls.members import node_names
from smtp_edge.admin.client.answers import CallError
from smtp_edge.admin.responses import convert
from smtp_edge.admin.responses.table_routing import ask_tables
from smtp_edge.admin.responses.what_if import (
    HypothesisError,
    NameLookup,
    convert_answer,
    list_workers,
    read_hypothesis,
    read_load,
)
from smtp_edge.base.smtp.address import SyntaxFault, parse_mailbox
from smtp_edge.config.own_classes import EXPANSION
from smtp_edge.config.provider_demands import list_demanded_providers
from smtp_edge.config.routes import lets_clients_relay
from smtp_edge.core.queue.route_selectors import RouteSelectors
from smtp_edge.envelope import Origin, Recipient
from smtp_edge.node.facts import list_direct_failures
from smtp_edge.node.node import Node
from smtp_edge.sinks.api import RouteRequest
from smtp_edge.sinks.engine.rules import MessageFacts
from smtpmesh.admin.v1 import admin_pb2 as pb

_NODE_ID = re.compile(r"[0-9a-f]{32}")


@reads
async def get_routes(node: Node, request: pb.GetRoutesRequest) -> pb.GetRoutesResponse:
    """Return the routing table: first the routes, and then the domains that have the most mail or have failed."""
    _check_class(node, request.class_id)
    _publish_changes(node, node.context.now())
    position = node.events.position
    waiting = node.store.backlog_counts()
    routes = []
    known = [request.class_id] if request.class_id else node.engine.views.class_ids
    failed = {link.hop.id for link in node.engine.measured_links() if link.breaker.fault}
    domains = [name for name in known if name.startswith(DIRECT_PREFIX)]
    domains.sort(key=lambda name: (-waiting.get(name, 0), name not in failed))
    shown = domains[: request.domains_max or None]
    configured = [name for name in known if not name.startswith(DIRECT_PREFIX)]
    for class_id in configured + shown:
        row = node.engine.dry_runs.row(class_id, node.context.now())
        if len(row.decision.tiers) > 1 and _is_urgent(node.table.find_class(class_id)):  # urgent mail overflows sooner
            row = replace(
                row, decision=node.engine.dry_runs.decide(RouteQuery(class_id, urgent=True), node.context.now())
            )
        if request.own_hosts:
            row = _keep_own_hosts(node, row)
        node.hops.check_row(row)
        routes.append(convert.convert_row(replace(row, backlog=waiting.get(class_id, 0))))
        await asyncio.sleep(0)  # thousands of classes take seconds, in which mail goes on
    now = node.context.now()
    _publish_changes(node, now)
    return pb.GetRoutesResponse(
        position=position,
        node_id=node.identity.node_id,
        node_name=node.settings.node.name,
        database_root=node.gossip.snapshot().root,
        routes=routes,
        limits=convert.convert_limits(node.engine.measured_links()),
        hosts=convert.convert_conditions(node.engine.measured_links(), node.engine.conditions, now),
        domains_omitted=len(domains) - len(shown),
        omitted_backlog=sum(waiting.get(name, 0) for name in domains[len(shown) :]),
    )


@reads
async def get_graph(node: Node, request: pb.GetGraphRequest) -> pb.GetGraphResponse:
    """Return the routing graph as text."""
    name = request.format or "json"
    if name not in FORMATS:
        text = f"there is no format {name!r}; there are: {', '.join(FORMATS)}"
        raise CallError(text, INVALID_ARGUMENT)
    _check_class(node, request.class_id)
    graph = node.engine.graphs.get(request.class_id, node.context.now())
    # The graph is a read-only copy, so a thread may format it while mail goes on.
    return pb.GetGraphResponse(format=name, text=await asyncio.to_thread(FORMATS[name], graph))


@reads
async def explain(node: Node, request: pb.ExplainRequest) -> pb.ExplainResponse:
    """Explain where mail for an address would go, and why."""
    try:
        recipient = Recipient(parse_mailbox(request.address))
    except SyntaxFault as fault:
        raise CallError(f"{request.address!r} is not an address: {fault}", INVALID_ARGUMENT) from fault
    domain = recipient.domain or node.settings.node.hostname.lower()
    expanders = node.dispatcher.expanders_of(MessageFacts(recipients=(recipient,), size_bytes=request.size_bytes))
    header = "".join(f"{field}\r\n" for field in (*request.headers, "")).encode()
    selected = RouteSelectors(node.table.rules).select(request.listener, header)
    submission = Submission(request.sender, request.user, selected=selected)
    address = recipient.address if recipient.domain else f"{recipient.address}@{domain}"
    rule = node.table.find_rule(domain, submission, address)
    wanted = node.table.classify(domain, request.size_bytes, submission, address)
    if (rule is None or wanted is None) and expanders:
        return pb.ExplainResponse(address=request.address, class_id=EXPANSION, expanded_by=expanders)
    if rule is None or wanted is None:
        text = f"no [[route]] accepts mail for {domain}: clients get 550 for {request.address}"
        raise CallError(text, NOT_FOUND)
    trace = [_resolve_node_id(node, step) for step in request.trace]
    tables = await ask_tables(node, _build_delivery(node, request, recipient, wanted.class_id))
    named = [hop.id for hop in tables.hops]
    providers = list_demanded_providers(header, is_urgent=_is_urgent(wanted)) if named or not tables.text else ()
    binding = node.engine.provider_hosts.bind(wanted.class_id, providers, named) if providers else None
    query = RouteQuery(
        wanted.class_id,
        tuple(trace),
        urgent=_is_urgent(wanted),
        is_bulk=wanted.priority is Priority.LOW,
        sender=request.sender or None,
        domains=(domain,),
        named=tuple(map(Hop.parse, binding.hop_ids)) if binding is not None else tables.hops,
        binding=binding,
    )
    explanation = await asyncio.to_thread(node.engine.dry_runs.explain(query, node.context.now()))
    answer = convert.convert_explanation(request.address, rule.name, wanted.exits, explanation)
    answer.route.backlog = node.store.backlog_counts().get(wanted.class_id, 0)
    answer.expanded_by.extend(expanders)
    answer.routed_by.extend(tables.unasked)
    answer.table_answer = tables.text
    if binding is not None:
        limit = f"its header has fields for {binding.provider}, so it uses only {', '.join(binding.hop_ids)}"
        answer.table_answer = "; ".join(filter(None, (tables.text, limit)))
    if tables.text and not tables.hops:  # these describe the route's own hosts
        answer.ClearField("bound_mps")
        answer.ClearField("bottleneck")
        answer.ClearField("paths")
        answer.ClearField("chosen")
        answer.ClearField("route")
    return answer


def _build_delivery(node: Node, request: pb.ExplainRequest, recipient: Recipient, class_id: str) -> RouteRequest:
    """Build the question for transport tables. Without a sender, tables of senders are skipped as for a stranger."""
    closed = {listener.name for listener in node.settings.listener if not lets_clients_relay(listener)}
    sender = "" if request.sender == "<>" else request.sender
    stranger = not request.sender or request.listener in closed
    return RouteRequest(
        queue_id="",
        sender=sender,
        recipients=(recipient,),
        class_id=class_id,
        size_bytes=request.size_bytes,
        trace=(),
        attempts=0,
        user=request.user,
        stranger=stranger,
        origin=Origin.of_client(sender, request.user, stranger),
    )


@reads
async def what_if(node: Node, request: pb.WhatIfRequest) -> pb.WhatIfResponse:
    """Predict where mail would go after the failures and slowdowns that the request assumes."""
    snapshot = node.gossip.snapshot()
    nodes = node_names(node)
    names = NameLookup(nodes, _list_smart_hosts(node, snapshot))
    try:
        hypothesis = read_hypothesis(request, names, list_workers(snapshot))
        at = [names.node(name) for name in request.at]
    except HypothesisError as error:
        raise CallError(str(error), INVALID_ARGUMENT) from error
    current = read_load(snapshot, at)
    is_current = bool(current) and request.current_load and not request.load_mps
    class_ids = [*node.engine.views.class_ids, ALL_DOMAINS]
    loaded = [] if is_current else [name for name in class_ids if request.class_id in ("", name)]
    offered = {name: current.get(name, {}) for name in class_ids if name not in loaded}
    period_s = request.period_s or PERIOD_S
    forecast = node.engine.explanations.what_if(
        hypothesis,
        node.context.now(),
        load_mps=request.load_mps or None,
        at=at,
        offered_mps=offered,
        period_s=period_s,
        direct=next((rule.policy for rule in reversed(node.table.rules) if rule.direct), None),
        without_mx=list_direct_failures(node),
    )
    chosen = _select_class(await asyncio.to_thread(forecast), request.class_id)
    classes = [convert_answer(answer, nodes, _list_faults(node, answer.class_id)) for answer in chosen]
    lately = [named for named in node.engine.views.named_lately.values() if request.class_id in ("", named.class_id)]
    classes += [await _forecast_named(node, named, hypothesis, period_s) for named in filter(_has_only_hosts, lately)]
    return pb.WhatIfResponse(
        node_id=node.identity.node_id,
        node_name=node.settings.node.name,
        database_root=snapshot.root,
        classes=classes,
        current_load=is_current,
        period_s=period_s,
    )


def _has_only_hosts(named: DestinationClass) -> bool:
    return bool(named.exits) and all(hop_id.startswith(HOST_PREFIX) for hop_id in named.exits)


async def _forecast_named(
    node: Node, named: DestinationClass, hypothesis: Hypothesis, period_s: float
) -> pb.ClassForecast:
    """Predict how much of this node's mail could reach some named hosts, if they had no other mail."""
    now = node.context.now()
    forecast = node.engine.explanations.what_if(
        hypothesis, now, at=[node.identity.node_id], period_s=period_s, named=named
    )
    (answer,) = await asyncio.to_thread(forecast)
    hops = tuple(map(Hop.parse, named.exits))
    faults = node.engine.causes.describe_hosts(named.class_id, now, hops).values()
    converted = convert_answer(answer, node_names(node), list(filter(None, faults)))
    converted.class_id = f"{named.served_as}, only to {' or '.join(hop.name for hop in hops)}"
    return converted


def _list_faults(node: Node, class_id: str) -> list[str]:
    if class_id == ALL_DOMAINS:
        if not node.engine.explanations.list_direct_nodes(node.context.now()):
            return ["no running node delivers to MX hosts"]
        return [finding.text for finding in list_direct_failures(node).values()]
    return list(filter(None, node.engine.causes.describe_hosts(class_id, node.context.now()).values()))


def _keep_own_hosts(node: Node, row: RouteRow) -> RouteRow:
    """Return a class's row without the smart hosts that only other routes use."""
    own = {*row.exits, *node.engine.views.get_class(row.class_id).fallbacks}
    kept = []
    for candidate in row.decision.candidates:
        link = node.engine.link(candidate.hop)
        is_named_by_sink = link is not None and link.is_named
        if candidate.hop.kind is PEER or candidate.hop.id in own or is_named_by_sink:
            kept.append(candidate)
    return replace(row, decision=replace(row.decision, candidates=tuple(kept)))


def _publish_changes(node: Node, now: float) -> None:
    """Publish the changes of all smart hosts and peers, so that the events do not lag behind the table."""
    node.hops.check_shown([hop for hop in node.hops.list_hops() if hop.kind is not MX], now)


def _list_smart_hosts(node: Node, snapshot: Snapshot) -> set[str]:
    """Return the names of this node's smart hosts, and of those to which any member advertises a link."""
    linked = {link.hop for record in snapshot.nodes for link in record.links if link.hop.startswith("host:")}
    return {host.name for host in node.settings.smart_host} | {hop.removeprefix("host:") for hop in linked}


def _select_class(answers: Sequence[WhatIfAnswer], class_id: str) -> list[WhatIfAnswer]:
    """Return the forecast of one class, or all forecasts if `class_id` is empty. Raises CallError if there is none."""
    chosen = [answer for answer in answers if class_id in ("", answer.class_id)]
    if not chosen:
        known = ", ".join(answer.class_id for answer in answers)
        raise CallError(f"there is no route {class_id!r}; there are: {known}", NOT_FOUND)
    return chosen


def _is_urgent(wanted: DestinationClass | None) -> bool:
    return wanted is not None and wanted.priority is Priority.HIGH


def _check_class(node: Node, class_id: str) -> None:
    """Raise CallError if `class_id` names a destination class that this node does not have."""
    known = node.engine.views.class_ids
    if not class_id or class_id in known:
        return
    domain = class_id.removeprefix(DIRECT_PREFIX) if class_id.startswith(DIRECT_PREFIX) else ""
    if domain and node.table.list_direct_rules(domain):  # the domain's class is created with its first mail
        return
    names = dict.fromkeys("mx:DOMAIN" if name.startswith(DIRECT_PREFIX) else name for name in known)
    raise CallError(f"no route {class_id!r} here; there are: {', '.join(names)}", NOT_FOUND)


def _resolve_node_id(node: Node, name_or_id: str) -> str:
    """Return the id of the node with this name. An id is returned unchanged, since its node may have left."""
    names = {record.info.name: str(record.node_id) for record in node.gossip.snapshot().nodes}
    node_id = name_or_id if _NODE_ID.fullmatch(name_or_id) else names.get(name_or_id, "")
    if not node_id:
        text = f"no node {name_or_id!r}; there are: {', '.join(sorted(names))}"
        raise CallError(text, INVALID_ARGUMENT)
    return node_id
