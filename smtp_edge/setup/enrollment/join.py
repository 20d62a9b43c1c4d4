"""Implements `smtpmesh join`, which turns an invitation token into the files of a working node."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from gossip.pki.identity import Identity, new_key
from smtp_edge.config.file_lookup import exists
from smtp_edge.config.files.environment import list_required_variables
from smtp_edge.config.files.shared_file import SHARED_FILE, Sources, read_sources
from smtp_edge.config.files.toml_file import ConfigurationError, decode_toml
from smtp_edge.config.values.endpoints import is_loopback
from smtp_edge.setup.enrollment import client
from smtp_edge.setup.enrollment.handover import unpack_files
from smtp_edge.setup.enrollment.inheritance import Inheritance
from smtp_edge.setup.enrollment.invitation import Token
from smtp_edge.setup.new_node.node_plan import NodePlan, ProvisionError, check_plan
from smtp_edge.setup.new_node.provision import plan_configuration, warn_taken_ports, write_node


@dataclass(frozen=True, slots=True)
class JoinedNode:
    """The result of `smtpmesh join`: the new node's settings and id, and what the operator must still copy or check."""

    plan: NodePlan
    node_id: str
    files: Sequence[str]
    """The files that the configuration names and that were not sent."""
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

    admission = client.join(token, wanted_name, plan.name, make_keys, at=at)
    plan = inherit(replace(plan, name=admission.name), admission.inheritance)
    plan = replace(plan, notes=(*plan.notes, *warn_taken_ports(plan)))
    configuration = plan_configuration(plan, admission.join, authority=admission.renew_at)
    identities = list(zip(admission.certificates, (private for private, _ in keys), strict=True))
    write_node(plan, admission.ca, identities, configuration)
    sources = _read_new(plan)
    hosts = sources.merge().get("smart_host", [])
    if sources.shared_path is not None:
        plan = replace(plan, notes=(*plan.notes, *_describe_moved(sources)))
    local_hosts = []
    if not is_loopback(plan.address):
        local_hosts = [str(host["name"]) for host in hosts if is_loopback(str(host.get("host", "")))]
    node_id = Identity(admission.ca, *identities[0]).node_id
    return JoinedNode(plan, node_id, list_missing(plan), local_hosts)


def _describe_moved(sources: Sources) -> list[str]:
    """Return a sentence for each address of the shared file that a new node's own file overrides."""
    sections = {f"the listener {listener['name']}": listener for listener in sources.own.get("listener", [])}
    if "metrics" in sources.own:
        sections["the metrics"] = sources.own["metrics"]
    moved = {name: section["listen"] for name, section in sections.items() if "listen" in section}
    return [f"node.toml sets the address of {name} to {listen}." for name, listen in moved.items()]


def inherit(plan: NodePlan, inheritance: Inheritance) -> NodePlan:
    """Return the plan with the settings that the node inherits. Smart hosts and routes in the plan are kept."""
    plan = replace(plan, peers=inheritance.peers, peers_read_mail=inheritance.peers_read_mail)
    if inheritance.files:
        files = unpack_files(inheritance.files, plan.folder)
        notes = [f"{plan.folder / name} exists, and was kept." for name in files if exists(plan.folder / name)]
        if names := list_required_variables(decode_toml(files[SHARED_FILE])):
            notes.append(f"{SHARED_FILE} needs these environment variables: {', '.join(names)}.")
        return replace(plan, files=files, notes=tuple(notes))
    return replace(
        plan,
        clients=tuple(inheritance.clients),
        listener=inheritance.format_listener(),
        restrictions=inheritance.format_restrictions(),
        exits=plan.exits or inheritance.format_exits(),
        notes=tuple(inheritance.describe()),
    )


def list_missing(plan: NodePlan) -> list[str]:
    """Return the files that the configuration of a new node names, and that do not exist."""
    files = _read_new(plan).list_used_files()
    return sorted(file.name or str(file.path) for file in files if not os.path.exists(file.path))


def is_member(plan: NodePlan) -> bool:
    """Return True if the plan's folder has a node's files. Raises ProvisionError if it has only some of them."""
    files = (plan.folder / "node.toml", plan.folder / "ca.crt", plan.keys / "node.crt", plan.keys / "node.key")
    present = [path for path in files if exists(path)]
    if present and len(present) < len(files):
        missing = next(path for path in files if path not in present)
        raise ProvisionError(
            f"{plan.folder} holds a part of a node: {missing} is missing; remove the rest to join again"
        )
    return bool(present)


def _read_new(plan: NodePlan) -> Sources:
    try:
        return read_sources(plan.folder / "node.toml")
    except ConfigurationError as error:  # a cluster.toml that was there before
        raise ProvisionError(f"the node was created, but cannot start yet: {error}") from error
