"""The `pod` commands, which the containers of the Helm chart run."""

from __future__ import annotations

import contextlib
import time
from datetime import UTC, datetime
from pathlib import Path

import click

from smtp_edge.admin import messages as pb
from smtp_edge.admin.client.answers import CallError, UnreachableError
from smtp_edge.cli.shared.common import CONFIG, EXISTING_FOLDER, Duration
from smtp_edge.cli.shared.endpoints import locate, open_client

CHECK_S = 10.0
"""The time between two rounds of the sidecar."""
DRAIN_CHECK_S = 1.0
"""The time between two checks whether a draining pod may stop."""
NAME = click.option("--name", envvar="POD_NAME", required=True, help="The name of this pod. [default: $POD_NAME]")


@click.group(hidden=True)
def pod() -> None:
    """Do the chores of a pod in Kubernetes."""


@pod.command()
@click.argument("secret")
def authority(secret: str) -> None:
    """Create the cluster's CA in the Secret SECRET if it is missing."""
    from smtp_edge.setup.kubernetes import create_authority

    is_new = create_authority(secret, at=datetime.now(UTC))
    click.echo(f"The Secret {secret} {'has a new CA' if is_new else 'exists, and is kept'}.")


@pod.command()
@click.argument("secret", metavar="FOLDER", type=EXISTING_FOLDER)
@click.option("--no-volumes", is_flag=True, help="The queue is in PostgreSQL, so that a killed pod leaves no mail.")
@NAME
@CONFIG
def sidecar(secret: Path, no_volumes: bool, name: str, config: Path) -> None:
    """Keep the pod's certificate valid, and forget removed pods.

    FOLDER has the CA's tls.crt and tls.key. The command runs until SIGTERM.
    """
    from gossip.pki.identity import IdentityError
    from smtp_edge.setup.kubernetes import KubernetesError, list_gone, provide_identity, read_replicas

    folder = locate(config).cluster.ca.parent
    while True:
        try:
            if provide_identity(name, secret, folder, at=datetime.now(UTC)):
                click.echo(f"{name} has a new certificate.")
            with contextlib.suppress(UnreachableError), open_client(config, None) as client:
                is_replicated = no_volumes or client.GetStatus(pb.GetStatusRequest()).copies.wanted
                members = client.ListNodes(pb.ListNodesRequest(brief=True)).nodes
                for gone in list_gone(members, name, read_replicas(name), is_replicated=is_replicated):
                    client.ForgetNode(pb.ForgetNodeRequest(name=gone.node_id))
                    click.echo(f"{gone.name} (node {gone.node_id}) is gone, and is forgotten.")
        except (IdentityError, KubernetesError, CallError, OSError) as error:  # an exit would make the pod unready
            click.echo(f"smtpmesh: {error}", err=True)
        time.sleep(CHECK_S)


@pod.command()
@click.option("--timeout", type=Duration(), default="1m", show_default=True, help="How long a restart may wait.")
@NAME
@CONFIG
def drain(timeout: float, name: str, config: Path) -> None:
    """Hand over the mail of a pod that is being stopped.

    If the StatefulSet has shrunk, so that the pod will not return, the command waits beyond the timeout until the queue
    is empty or another node has copies of all of it.
    """
    from smtp_edge.setup.kubernetes import KubernetesError, is_removed, read_replicas

    deadline = time.monotonic() + timeout
    is_final = False
    is_draining = False
    while True:
        is_copied = False
        # A busy node may miss a call, and an exit would stop the pod. If the node ends, so does this process.
        with contextlib.suppress(UnreachableError, CallError), open_client(config, None) as client:
            if not is_draining:
                client.DrainNode(pb.DrainNodeRequest(until_restart=True))
                is_draining = True
            left = client.GetDrain(pb.GetDrainRequest())
            if left.done:
                return
            members = client.ListNodes(pb.ListNodesRequest(brief=True)).nodes
            is_copied = not left.copies and any(member.keeps_copies and not member.draining for member in members)
        with contextlib.suppress(KubernetesError):  # the previous answer then holds
            is_final = is_removed(name, name, read_replicas(name))
        if time.monotonic() >= deadline and (is_copied or not is_final):
            return
        time.sleep(DRAIN_CHECK_S)
