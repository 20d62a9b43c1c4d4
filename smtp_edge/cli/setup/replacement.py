"""The part of `smtpmesh invite --replace` that removes the old member once the new one has joined."""

from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import click

from gossip.machines import machine_name
from gossip.pki.identity import Member
from smtp_edge.admin.client.answers import CallError, UnreachableError
from smtp_edge.base.monitoring.amounts import count_deliveries
from smtp_edge.cli.shared.endpoints import open_client
from smtp_edge.setup.enrollment.names import NodeNames
lazy from smtpmesh.admin.v1 import admin_pb2 as pb


def list_members(config: Path) -> list[pb.Node]:
    """Return the members that the node of `config` lists, or none if it does not answer."""
    try:
        with open_client(config, None) as client:
            return list(client.ListNodes(pb.ListNodesRequest(brief=True)).nodes)
    except UnreachableError, CallError:
        return []


def replace_member(name: str, workers: Sequence[Member], names: NodeNames, config: Path) -> None:
    """Deny new certificates to the old node `name` and its workers, and have the cluster forget them."""
    new = {worker.node_id for worker in workers}
    members = [member for member in list_members(config) if member.node_id not in new]
    replaced = names.find_replaced(name, workers, {member.name: machine_name(member) for member in members})
    try:
        names.record_replacement(replaced, workers, datetime.now(UTC))
    except OSError as error:
        click.echo(
            f"{error.filename}: {error.strerror}. Revoke the old {name}, or it can renew its certificate.", err=True
        )
    if not members:
        click.echo(f"The node of {config} does not answer. On a node that runs: smtpmesh node forget {name}", err=True)
    for member in members:
        if member.name.lower() in replaced:
            _forget(member, config)


def _forget(old: pb.Node, config: Path) -> None:
    """Have the node of `config` remove a replaced member from the cluster's lists, and print the result."""
    try:
        with open_client(config, None) as client:
            forgotten = client.ForgetNode(pb.ForgetNodeRequest(name=old.node_id))
    except (UnreachableError, CallError) as error:
        click.echo(f"The old {old.name} stays a member: {error}. Later: smtpmesh node forget {old.node_id}", err=True)
    else:
        count = sum(item.count for item in forgotten.waiting)
        mail = f", where {count_deliveries(count)} waited," if count else ""
        click.echo(f"The old {old.name} (node {old.node_id}){mail} is forgotten.")
