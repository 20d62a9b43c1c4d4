"""The admin calls that report the state of this node, and the events that it sees."""

from dataclasses import asdict, replace

from gossip.status import EventKind
from smtp_edge import __version__
from smtp_edge.admin.calls.handler import reads
from smtp_edge.admin.calls.orders import list_orders
from smtp_edge.admin.calls.outages import recall_outages
from smtp_edge.admin.calls.selection import read_words
from smtp_edge.admin.responses import convert
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.control.health.facts import Bounds
from smtp_edge.node.events import Subscription
from smtp_edge.node.node import Node
from smtp_edge.setup.enrollment.renewal import find_end
from smtpmesh.admin.v1 import admin_pb2 as pb


@reads
async def get_status(node: Node, request: pb.GetStatusRequest) -> pb.GetStatusResponse:
    """Return the status of this node."""
    counters = node.counters
    bounds = Bounds()
    if request.HasField("bounds"):
        requested = {field.name: value for field, value in request.bounds.ListFields()}
        bounds = replace(Bounds(oldest_warning_s=None), **requested)
    findings = node.findings.current(bounds)
    certificate = node.identity.certificate_pem  # a simulated node has none
    addresses = [*{**node.addresses, **node.inbound.bound}.items(), *node.inbound.bound_on_loopback.items()]
    return pb.GetStatusResponse(
        node_id=node.identity.node_id,
        name=node.settings.node.name,
        cluster_id=node.identity.cluster,
        version=__version__,
        uptime_s=node.context.now() - node.started_at,
        database_root=node.gossip.snapshot().root,
        listeners=[f"{name} {address}" for name, address in addresses],
        queue=convert.convert_summary(node.store.totals(), node.context.clock()) if node.store.is_counted else None,
        hosts=convert.convert_conditions(node.engine.measured_links(), node.engine.conditions, node.context.now()),
        accepted=counters.accepted,
        relayed=counters.relayed,
        duplicates_dropped=counters.duplicates_dropped,
        orders=list_orders(node),
        room=convert.convert_overload(node.overload),
        configuration=convert.convert_configuration(node.reloader.active),
        attempts=[
            pb.AttemptCount(class_id=class_id, hop=hop, outcome=outcome, count=count)
            for (class_id, hop, outcome), count in counters.attempts.items()
        ],
        ending=convert.convert_ending(node.list_certificate_ends(), node.context.clock()),
        copies=pb.SecondCopies(**asdict(node.copies.status())),
        smart_hosts={
            host.name: str(Endpoint(host.host.lower(), host.port)) if host.host else ""
            for host in node.settings.smart_host
            if not host.elsewhere
        },
        problems=[
            pb.Problem(key=finding.key, text=finding.describe(), critical=finding.critical, advice=finding.advice)
            for finding in findings
            if finding.level
        ],
        findings=map(convert.convert_finding, findings),
        has_findings=True,
        certificate_not_after=convert.convert_time(find_end(certificate) if certificate else None),
        canaries=[
            pb.LastCanary(host=name, sent_unix_s=it.canary.sent_ms / 1000, took_s=it.took_ms / 1000, junk=it.is_junk)
            for name, it in node.canaries.list_arrivals().items()
        ],
    )


@reads
async def watch_events(node: Node, request: pb.WatchEventsRequest) -> Subscription:
    """Subscribe to events. The caller reads them until it closes the subscription or the node stops."""
    kinds = read_words(request.kinds, EventKind, "kind")
    if request.after:
        return node.events.resume(kinds, request.after)
    return node.events.subscribe(kinds, request.recent, await recall_outages(node) if request.recent else ())
