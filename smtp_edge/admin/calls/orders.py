"""The admin calls with which an operator drains nodes and smart hosts, pins routes and reloads the configuration."""

from router.decision import Hop, HopKind
from router.hop_ids import HOST_PREFIX
from smtp_edge.admin.calls.handler import INVALID_ARGUMENT, changes, reads
from smtp_edge.admin.calls.members import node_names
from smtp_edge.admin.client.answers import CallError
from smtp_edge.admin.responses import convert
from smtp_edge.admin.responses.drain_progress import read_progress
from smtp_edge.admin.responses.what_if import NameLookup
from smtp_edge.control.orders.standing import DRAIN, PIN
from smtp_edge.control.overrides import PIN_DEFAULT_S, TEXT_CHARACTERS_MAX
from smtp_edge.node.node import Node
from smtpmesh.admin.v1 import admin_pb2 as pb

STOPS_MAX = 20
"""The most stopped senders in a node's status, which the console asks for every few seconds."""


@reads
async def get_orders(node: Node, _request: pb.GetOrdersRequest) -> pb.GetOrdersResponse:
    """Return the operator's orders that are in effect: drains, pins, and stops of senders."""
    return pb.GetOrdersResponse(
        node_id=node.identity.node_id,
        node_name=node.settings.node.name,
        orders=list_orders(node),
    )


@reads
async def get_drain(node: Node, _request: pb.GetDrainRequest) -> pb.GetDrainResponse:
    """Return how much mail is left on this node while it drains, and why."""
    return await read_progress(node)


@changes
async def drain_node(node: Node, request: pb.DrainNodeRequest, by: str) -> pb.DrainNodeResponse:
    """Start draining this node: refuse new mail, and hand waiting mail to other nodes."""
    node.copies.is_leaving = request.leaves
    changed = await node.overrides.drain_node(by, until_restart=request.until_restart)
    dependants = node.engine.explanations.list_dependants()
    return pb.DrainNodeResponse(node_name=node.settings.node.name, changed=changed, dependants=dependants)


@changes
async def undrain_node(node: Node, _request: pb.UndrainNodeRequest, by: str) -> pb.UndrainNodeResponse:
    """End the drain of this node, so that it accepts mail again."""
    changed = await node.overrides.undrain_node(by)
    return pb.UndrainNodeResponse(node_name=node.settings.node.name, changed=changed)


@changes
async def drain_host(node: Node, request: pb.DrainHostRequest, by: str) -> pb.DrainHostResponse:
    """Stop sending new mail from this node, or from the cluster, to the smart host that the request names."""
    changed = await node.overrides.drain_host(
        request.host.removeprefix(HOST_PREFIX), by, cluster=request.cluster, command_id=_check_id(request.command_id)
    )
    return pb.DrainHostResponse(node_name=node.settings.node.name, changed=changed, passed_on=request.cluster)


@changes
async def undrain_host(node: Node, request: pb.UndrainHostRequest, by: str) -> pb.UndrainHostResponse:
    """End the drain of a smart host, and bring it back if its canaries have set it aside."""
    changed = await node.overrides.undrain_host(
        request.host.removeprefix(HOST_PREFIX), by, cluster=request.cluster, command_id=_check_id(request.command_id)
    )
    changed |= node.canaries.release(request.host.removeprefix(HOST_PREFIX), by)
    return pb.UndrainHostResponse(node_name=node.settings.node.name, changed=changed, passed_on=request.cluster)


@changes
async def pin(node: Node, request: pb.PinRequest, by: str) -> pb.PinResponse:
    """Send all mail of a class through one next hop."""
    hop = _resolve_hop(node, request.hop)
    pin = await node.overrides.pin(
        request.class_id,
        hop,
        request.for_s or PIN_DEFAULT_S,
        by,
        cluster=request.cluster,
        command_id=_check_id(request.command_id),
    )
    return pb.PinResponse(
        node_name=node.settings.node.name, pin=convert.convert_pin(request.class_id, pin), passed_on=request.cluster
    )


@changes
async def unpin(node: Node, request: pb.UnpinRequest, by: str) -> pb.UnpinResponse:
    """Cancel the order to send a class through one next hop, so that the router chooses again."""
    changed = await node.overrides.unpin(
        request.class_id, by, cluster=request.cluster, command_id=_check_id(request.command_id)
    )
    return pb.UnpinResponse(node_name=node.settings.node.name, changed=changed, passed_on=request.cluster)


@changes
async def reload(node: Node, request: pb.ReloadRequest, by: str) -> pb.ReloadResponse:
    """Read the configuration again."""
    report = await node.reloader.reload(by, dry_run=request.dry_run)
    return pb.ReloadResponse(
        node_name=node.settings.node.name,
        applied=report.applied,
        needs_restart=report.restart,
        warnings=report.warnings,
        mistakes=report.mistakes,
        sessions_before=report.sessions,
        dry_run=request.dry_run,
    )


def list_orders(node: Node) -> pb.Orders:
    """Return the orders that are in force at a node."""
    orders = convert.convert_orders(node.overrides.orders)
    for drain in orders.hosts:
        drain.order.cluster = node.overrides.is_for_cluster(DRAIN, drain.host)
    for pinned in orders.pins:
        pinned.order.cluster = node.overrides.is_for_cluster(PIN, pinned.class_id)
    stops = node.senders.stops.active
    orders.stops_count = len(stops)
    for stop in stops[-STOPS_MAX:]:
        orders.stops.add(name=stop.name, by=stop.by, reason=stop.reason, at_unix_s=stop.at_unix_s)
    return orders


def _resolve_hop(node: Node, name: str) -> Hop:
    """Return the hop for the name of a smart host or node, or for an id such as `peer:NAME`.

    Raises HypothesisError if the name is unknown.
    """
    names = NameLookup(node_names(node), {host.name for host in node.settings.smart_host})
    kind, _, rest = name.partition(":")
    if kind == HopKind.MX.value and rest:
        return Hop(HopKind.MX, rest.lower())
    if kind == HopKind.PEER.value and rest:
        return Hop(HopKind.PEER, names.node(rest))
    hop_or_node_id = names.either(name)
    return hop_or_node_id if isinstance(hop_or_node_id, Hop) else Hop(HopKind.PEER, hop_or_node_id)


def _check_id(command_id: str) -> str:
    """Return the id of a command, which every node will store. Raises CallError if it is too long."""
    if len(command_id) > TEXT_CHARACTERS_MAX:
        raise CallError(f"command_id may have {TEXT_CHARACTERS_MAX} characters at most", INVALID_ARGUMENT)
    return command_id
