"""The gRPC admin service, with the read-only calls about a node's status, routes, cluster members and events.

The calls that change the node are in `operator_calls.py`, and the calls about the queue are in `queue_calls.py`.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import grpc

from gossip.status import EventKind
from router.decision import Hop, RouteQuery
from router.planning.graph_copy import FORMATS
from router.policy import Submission
from smtp_edge import __version__
from smtp_edge.admin.calls.orders import fail, node_names
from smtp_edge.admin.calls.search import SearchService
from smtp_edge.admin.client.connection import NODE_HEADER
from smtp_edge.admin.node_view import NodeView
from smtp_edge.admin.responses import convert
from smtp_edge.admin.responses.what_if import HypothesisError, NameLookup, convert_answer, read_hypothesis, read_load
from smtp_edge.admin.roles import Roles
from smtp_edge.base.smtp.address import SyntaxFault, parse_mailbox
from smtp_edge.config.own_classes import EXPANSION
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.core.dispatch.route_selectors import RouteSelectors
from smtp_edge.envelope import Recipient
from smtp_edge.node.events import FeedError
from smtp_edge.sinks.engine.bindings import digest_of
from smtp_edge.sinks.engine.rules import MessageFacts
from smtpmesh.admin.v1 import admin_pb2 as pb

if TYPE_CHECKING:
    Context = grpc.aio.ServicerContext[object, object]

_NODE_ID = re.compile(r"[0-9a-f]{32}")


class AdminService(SearchService):
    """Implements the gRPC service smtpmesh.admin.v1.Admin, through which commands inspect and control a node."""

    def __init__(self, view: NodeView, roles: Roles) -> None:
        super().__init__(view, roles)

    async def GetStatus(self, request: pb.GetStatusRequest, context: Context) -> pb.GetStatusResponse:
        """Return the status of this node."""
        view, counters = self._view, self._view.counters
        return pb.GetStatusResponse(
            node_id=view.identity.node_id,
            name=view.settings.node.name,
            cluster_id=view.identity.cluster,
            version=__version__,
            uptime_s=view.uptime_s(),
            database_root=view.snapshot().root,
            listeners=[f"{name} {address}" for name, address in view.addresses.items()],
            accepted=counters.accepted,
            relayed=counters.relayed,
            duplicates_dropped=counters.duplicates_dropped,
            orders=convert.convert_orders(view.overrides.orders),
            room=convert.convert_overload(view.overload),
            configuration=convert.convert_configuration(view.configuration),
            attempts=[
                pb.AttemptCount(class_id=class_id, hop=hop, outcome=outcome, count=count)
                for (class_id, hop, outcome), count in counters.attempts.items()
            ],
            ending=convert.convert_ending(view.certificate_ends(), datetime.now(UTC)),
            copies=convert.convert_copies(view.copies()),
            smart_hosts={
                host.name: str(Endpoint(host.host.lower(), host.port)) if host.host else ""
                for host in view.settings.smart_host
                if not host.elsewhere
            },
            problems=[
                pb.Problem(key=p.key, text=p.text, critical=p.critical, advice=p.advice)
                for p in view.problems.current()
            ],
        )

    async def GetRoutes(self, request: pb.GetRoutesRequest, context: Context) -> pb.GetRoutesResponse:
        """Return the routing table."""
        view = self._view
        await self._check_class(request.class_id, context)
        waiting, routes = view.store.backlog_counts(), []
        for class_id in [request.class_id] if request.class_id else view.engine.class_ids:
            row = view.engine.row(class_id, view.now())
            routes.append(convert.convert_row(replace(row, backlog=waiting.get(class_id, 0))))
            await asyncio.sleep(0)  # thousands of classes take seconds, in which mail goes on
        return pb.GetRoutesResponse(
            node_id=view.identity.node_id,
            node_name=view.settings.node.name,
            database_root=view.snapshot().root,
            routes=routes,
            plan=convert.convert_plan(view.engine.planning, view.now()),
            limits=convert.convert_limits(view.engine.edges()),
        )

    async def GetGraph(self, request: pb.GetGraphRequest, context: Context) -> pb.GetGraphResponse:
        """Return the routing graph as text."""
        name = request.format or "json"
        if name not in FORMATS:
            text = f"there is no format {name!r}; there are: {', '.join(FORMATS)}"
            await fail(context, grpc.StatusCode.INVALID_ARGUMENT, text)
        await self._check_class(request.class_id, context)
        graph = self._view.engine.graph(request.class_id, self._view.now())
        # The graph is a read-only copy, so a thread may format it while mail goes on.
        return pb.GetGraphResponse(format=name, text=await asyncio.to_thread(FORMATS[name], graph))

    async def _check_class(self, class_id: str, context: Context) -> None:
        """Abort the gRPC call with NOT_FOUND if `class_id` names a destination class that this node does not have."""
        known = self._view.engine.class_ids
        if class_id and class_id not in known:
            await fail(context, grpc.StatusCode.NOT_FOUND, f"no class {class_id!r} here; there are: {', '.join(known)}")

    async def Explain(self, request: pb.ExplainRequest, context: Context) -> pb.ExplainResponse:
        """Explain where mail for an address would go, and why."""
        view = self._view
        try:
            recipient = Recipient(parse_mailbox(request.address))
        except SyntaxFault as fault:
            await fail(context, grpc.StatusCode.INVALID_ARGUMENT, f"{request.address!r} is not an address: {fault}")
        domain = recipient.domain or view.settings.node.hostname.lower()
        expanders = view.expanders_of(MessageFacts(recipients=(recipient,), size_bytes=request.size_bytes))
        header = "".join(f"{field}\r\n" for field in (*request.headers, "")).encode()
        selected = RouteSelectors(view.table.rules).select(request.listener, header)
        submission = Submission(request.sender, request.user, selected=selected)
        address = recipient.address if recipient.domain else f"{recipient.address}@{domain}"
        rule = view.table.find_rule(domain, submission, address)
        wanted = view.table.classify(domain, request.size_bytes, submission, address)
        if (rule is None or wanted is None) and expanders:
            return pb.ExplainResponse(address=request.address, class_id=EXPANSION, expanded_by=expanders)
        if rule is None or wanted is None:
            what = f"mail for {domain}" if domain else "addresses without a domain"
            text = f"no [[route]] accepts {what}: clients get 550 for {request.address}"
            await fail(context, grpc.StatusCode.NOT_FOUND, text)
        trace = [await self._find_node(step, context) for step in request.trace]
        explanation = view.engine.explain(RouteQuery(wanted.class_id, tuple(trace)), view.now())
        answer = convert.convert_explanation(request.address, rule.name, wanted.exits, explanation)
        answer.route.backlog = view.store.backlog_counts().get(wanted.class_id, 0)
        answer.expanded_by.extend(expanders)
        return answer

    async def WhatIf(self, request: pb.WhatIfRequest, context: Context) -> pb.WhatIfResponse:
        """Predict where mail would go after the failures and slowdowns that the request assumes."""
        view, snapshot = self._view, self._view.snapshot()
        nodes = node_names(view)
        linked = {link.hop for node in snapshot.nodes for link in node.links if link.hop.startswith("host:")}
        hosts = {host.name for host in view.settings.smart_host} | {hop.partition(":")[2] for hop in linked}
        names = NameLookup(nodes, hosts)
        try:
            hypothesis = read_hypothesis(request, names)
            at = [names.node(name) for name in request.at]
        except HypothesisError as error:
            await fail(context, grpc.StatusCode.INVALID_ARGUMENT, str(error))
        offered = read_load(snapshot, at) if request.current_load and not request.load_mps else {}
        answers = view.engine.what_if(
            hypothesis, view.now(), load_mps=request.load_mps or None, at=at, offered_mps=offered or None
        )
        chosen = [answer for answer in answers if request.class_id in ("", answer.class_id)]
        if not chosen:
            known = (
                ", ".join(answer.class_id for answer in answers)
                or "none: domains that are delivered directly cannot be predicted"
            )
            text = f"there is no class {request.class_id!r}; there are: {known}"
            await fail(context, grpc.StatusCode.NOT_FOUND, text)
        return pb.WhatIfResponse(
            node_id=view.identity.node_id,
            node_name=view.settings.node.name,
            database_root=snapshot.root,
            classes=[convert_answer(answer, nodes) for answer in chosen],
            current_load=bool(offered),
        )

    async def _find_node(self, name_or_id: str, context: Context) -> str:
        """Return the id of the node with this name. An id is returned unchanged, since its node may have left."""
        names = {node.info.name: str(node.node_id) for node in self._view.snapshot().nodes}
        found = name_or_id if _NODE_ID.fullmatch(name_or_id) else names.get(name_or_id, "")
        if not found:
            text = f"no node {name_or_id!r}; there are: {', '.join(sorted(names))}"
            await fail(context, grpc.StatusCode.INVALID_ARGUMENT, text)
        return found

    async def ListNodes(self, request: pb.ListNodesRequest, context: Context) -> pb.ListNodesResponse:
        """List the members of the cluster."""
        view, snapshot = self._view, self._view.snapshot()
        sessions = {session.node_id: session for session in view.sessions()}
        members = {member.node_id: member for member in view.members()}
        names = {str(node.node_id): node.info.name for node in snapshot.nodes}
        at = datetime.now(UTC)
        queue = None if request.brief else convert.convert_backlogs((await view.store.summary()).classes, at)
        nodes = [
            convert.convert_node(
                node,
                members[node.node_id],
                session=sessions.get(node.node_id),
                routes_digest=view.table.digest(),
                sinks_digest=digest_of(view.settings.sink),
                names=names,
                at=at,
                queue=queue if node.node_id == view.identity.node_id else None,
            )
            for node in sorted(snapshot.nodes, key=lambda node: node.info.name)
            if node.node_id in members  # leaves out nodes that an operator removed with `node forget`
        ]
        known = {node.node_id for node in snapshot.nodes}
        nodes += [convert.convert_lost(member, at) for member in members.values() if member.node_id not in known]
        copies = view.copies()
        for shown in nodes:
            convert.show_heirs(shown, view.store.heirs())
            shown.keeps_copies, shown.copied_here = shown.name == copies.keeper, shown.name in copies.owners
        return pb.ListNodesResponse(database_root=snapshot.root, nodes=nodes, peers=view.settings.admin.peers)

    async def ListLinks(self, request: pb.ListLinksRequest, context: Context) -> pb.ListLinksResponse:
        """List the links from every node to its next hops, with the measurements that the nodes advertise."""
        snapshot = self._view.snapshot()
        names = {str(node.node_id): node.info.name for node in snapshot.nodes}
        links = [
            convert.convert_link(node, link, names)
            for node in sorted(snapshot.nodes, key=lambda node: node.info.name)
            for link in node.links
        ]
        for link in links:
            if link.origin == self._view.identity.node_id and (
                domain := self._view.engine.sites.get(Hop.parse(link.hop))
            ):
                link.site = domain.site.name
        return pb.ListLinksResponse(database_root=snapshot.root, links=links)

    async def GetGossipStats(self, request: pb.GetGossipStatsRequest, context: Context) -> pb.GetGossipStatsResponse:
        """Return the counters of the gossip protocol."""
        return convert.convert_stats(self._view.gossip_stats())

    async def WatchEvents(
        self, request: pb.WatchEventsRequest, context: Context
    ) -> AsyncIterator[pb.WatchEventsResponse]:
        """Stream events until the caller ends the stream or the node stops."""
        kinds: list[EventKind] = []
        for word in request.kinds:
            try:
                kinds.append(EventKind(word))
            except ValueError:
                known = ", ".join(kind.value for kind in EventKind)
                await fail(context, grpc.StatusCode.INVALID_ARGUMENT, f"there is no kind {word!r}; there are: {known}")
        try:
            subscription = self._view.events.subscribe(kinds, request.recent)
        except FeedError as error:
            await fail(context, grpc.StatusCode.RESOURCE_EXHAUSTED, str(error))
        with subscription:
            await context.send_initial_metadata(((NODE_HEADER, self._view.settings.node.name),))
            async for item in subscription:
                yield convert.convert_event(item)
