"""Implements `smtpmesh join`, which turns an invitation token into the files of a working node."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from gossip.pki.identity import Identity, new_key
from smtp_edge.config.values.endpoints import is_loopback
from smtp_edge.setup.enrollment import client
from smtp_edge.setup.enrollment.inheritance import Inheritance
from smtp_edge.setup.enrollment.invitation import Token
from smtp_edge.setup.enrollment.shared_settings import find_files
from smtp_edge.setup.new_node.new_configuration import build_configuration
from smtp_edge.setup.new_node.node_plan import NodePlan, ProvisionError, check_plan
from smtp_edge.setup.new_node.provision import find_free_ports, write_node


@dataclass(frozen=True, slots=True)
class JoinedNode:
    """The result of `smtpmesh join`: the new node's settings and id, and what the operator must still copy or check."""

    plan: NodePlan
    node_id: str
    files: Sequence[str]
    """The secret and CA files that the shared sections name. They are not sent, so the operator must copy them."""
    local_hosts: Sequence[str]
    """The copied smart hosts that have a loopback address.

    On the inviting node that address meant its own machine, so it may be wrong on the new one.
    """


def join_cluster(token: Token, plan: NodePlan, *, wanted_name: str, address: str, at: datetime) -> JoinedNode:
    """Join a cluster and write the files of the node that `plan` describes.

    `plan.name` is the machine's own name, and `wanted_name` overrides the name in the invitation. Without an `address`,
    the node listens on the address from which it reaches the authority. Raises InvitationError or ProvisionError, and
    has then written nothing.
    """
    keys: list[tuple[bytes, bytes]] = []

    def make_keys(cluster: str, local_address: str) -> list[bytes]:
        nonlocal plan
        plan = replace(plan, cluster=cluster, address=address or local_address)
        check_plan(plan)  # an invitation should not be used up by a folder that cannot be written
        keys.extend(new_key() for _ in range(plan.workers))
        return [public for _, public in keys]

    found = client.join(token, wanted_name, plan.name, make_keys, at=at)
    plan = inherit(replace(plan, name=found.name), found.inheritance)
    configuration = build_configuration(plan, find_free_ports(plan), found.join, authority=found.renew_at)
    identities = list(zip(found.certificates, (private for private, _ in keys), strict=True))
    write_node(plan, found.ca, identities, configuration)
    hosts = found.inheritance.shared.get("smart_host", [])
    local = [] if is_loopback(plan.address) else [str(h["name"]) for h in hosts if is_loopback(str(h.get("host", "")))]
    node_id = Identity(found.ca, *identities[0]).node_id
    return JoinedNode(plan, node_id, find_files(found.inheritance.shared), local)


def inherit(plan: NodePlan, inheritance: Inheritance) -> NodePlan:
    """Return the plan with the settings that the node inherits. Smart hosts and routes in the plan are kept."""
    return replace(
        plan,
        clients=tuple(inheritance.clients),
        listener=inheritance.format_listener(),
        restrictions=inheritance.format_restrictions(),
        exits=plan.exits or inheritance.format_exits(),
        peers=inheritance.peers,
        notes=tuple(inheritance.describe()),
    )


def is_member(plan: NodePlan) -> bool:
    """Return True if the plan's folder has a node's files. Raises ProvisionError if it has only some of them."""
    files = (plan.folder / "node.toml", plan.folder / "ca.crt", plan.keys / "node.crt", plan.keys / "node.key")
    present = [path for path in files if path.exists()]
    if present and len(present) < len(files):
        missing = next(path for path in files if path not in present)
        raise ProvisionError(
            f"{plan.folder} holds a part of a node: {missing} is missing; remove the rest to join again"
        )
    return bool(present)
