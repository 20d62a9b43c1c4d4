"""What the pods of the Helm chart need beyond a relay: an authority in a Secret, certificates, and the replica count.

A pod's key is derived from the authority's key and the pod's name. So a pod is the same member after every restart,
with or without its volume, and nothing about it has to be stored. The manual is `docs/deploy.md`.
"""

import json
import os
from collections.abc import Sequence
from datetime import datetime
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

from gossip.durable_file import replace_file
from gossip.pki.expiry import is_due
from gossip.pki.identity import Authority
from gossip.status import MemberState
from smtp_edge.base.monitoring.error_text import ExplainedError
from smtp_edge.base.runtime.tls_context import create_client_context
from smtp_edge.config.file_lookup import exists
from smtpmesh.admin.v1 import admin_pb2 as pb

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
"""The folder with the credentials of the pod's service account."""
TIMEOUT_S = 10.0
"""How long the API server may be silent."""
AWAY_S = 20.0
"""A member must have been away for this long to be forgotten, so that a short gap in gossip starts no takeover."""
ENDED_S = 10.0
"""The time from the end of a node until its pod has ended too."""
STRANDED_S = 60.0
"""The mail of a removed pod is reported after this time. A keeper takes its copies over after half a minute."""
AWAY = (MemberState.LEFT.value, MemberState.UNREACHABLE.value)
"""The states of members that do not run, as far as this node knows."""


class KubernetesError(ExplainedError):
    """The API server has not answered, or has refused a request. `status` is 0 or the HTTP status."""

    def __init__(self, text: str, status: int = 0) -> None:
        super().__init__(f"the API server of Kubernetes: {text}")
        self.status = status


def create_authority(secret: str, *, at: datetime) -> bool:
    """Store a new authority in the Secret of this name, or return False if that exists. Raises KubernetesError."""
    authority = Authority.create("mesh", at=at)
    files = {"tls.crt": authority.certificate_pem.decode(), "tls.key": authority.key_pem.decode()}
    try:
        _call("api/v1", "secrets", {"metadata": {"name": secret}, "type": "kubernetes.io/tls", "stringData": files})
    except KubernetesError as error:
        if error.status == HTTPStatus.CONFLICT:
            return False
        raise
    return True


def provide_identity(name: str, secret: Path, folder: Path, *, at: datetime) -> bool:
    """Write a pod's ca.crt, node.key and node.crt, or return False if they are current.

    `secret` is the folder of the authority's Secret. Raises IdentityError or OSError.
    """
    authority = Authority.load(secret / "tls.crt", secret / "tls.key")
    ca = folder / "ca.crt"
    own = folder / "node.crt"
    if exists(ca) and ca.read_bytes() == authority.trust.pem and not is_due(own.read_bytes(), at):
        return False
    certificate, key = authority.derive(name, at=at)
    replace_file(folder / "node.key", key, mode=0o600)
    replace_file(own, certificate, mode=0o644)
    replace_file(ca, authority.trust.pem, mode=0o644)  # last, because it shows that the other two are complete
    return True


def read_replicas(pod: str) -> int:
    """Return the number of pods that the StatefulSet of this pod is meant to have. Raises KubernetesError."""
    return int(_call("apis/apps/v1", f"statefulsets/{pod.rpartition('-')[0]}/scale")["spec"].get("replicas", 0))


def is_removed(name: str, pod: str, replicas: int) -> bool:
    """Return True if `name` is of the same StatefulSet as `pod`, and beyond its size. A size of 0 is only a pause."""
    stem, _, ordinal = name.rpartition("-")
    return stem == pod.rpartition("-")[0] and ordinal.isdecimal() and int(ordinal) >= replicas > 0


def list_gone(members: Sequence[pb.Node], pod: str, replicas: int, *, is_replicated: bool) -> list[pb.Node]:
    """Return the members of a `ListNodes` answer that will not come back, and whose mail is safe.

    A pod that has left mail stays a member until that is taken over, so that `health` goes on reporting it. A pod that
    was killed may not have advertised its last mail, and so stays too, unless the queues are replicated. A name that
    runs with another id has got a new key from a new authority, and has kept its volume.
    """
    away = [member for member in members if member.state in AWAY]
    running = {member.name for member in members if member not in away}

    def is_gone(member: pb.Node) -> bool:
        if member.name in running:
            return True
        is_empty = not member.waiting and (is_replicated or member.state == MemberState.LEFT.value)
        return is_empty and is_removed(member.name, pod, replicas)

    return [member for member in away if member.since_s >= AWAY_S and is_gone(member)]


def list_stranded(members: Sequence[pb.Node], pod: str, replicas: int, *, is_replicated: bool) -> list[str]:
    """Return the names of the removed pods whose volumes have, or may have, mail that no other node will deliver."""
    gone = list_gone(members, pod, replicas, is_replicated=is_replicated)
    away = [member for member in members if member.state in AWAY and member.since_s >= STRANDED_S]
    return [member.name for member in away if is_removed(member.name, pod, replicas) and member not in gone]


def describe_stranded(name: str) -> str:
    """Say where the mail of a removed pod is, and how to get it delivered."""
    stem, _, ordinal = name.rpartition("-")
    return (
        f"{name} was removed, and its volume claim data-{name} may have mail that no other pod has. Keep that claim, "
        f"and run `kubectl scale statefulset/{stem} --replicas={int(ordinal) + 1}` to deliver the mail."
    )


def has_taker(members: Sequence[pb.Node]) -> bool:
    """Return True if another member runs and does not drain, so that it may take this node's mail."""
    unable = (*AWAY, MemberState.SELF.value, MemberState.REVOKED.value)
    return any(member.state not in unable and not member.draining for member in members)


def has_removed_pod(members: Sequence[pb.Node], pod: str, replicas: int) -> bool:
    """Return True while a pod that is being removed has not ended."""
    removed = [member for member in members if is_removed(member.name, pod, replicas)]
    return any(member.state not in AWAY or member.since_s < ENDED_S for member in removed)


def _call(group: str, resource: str, body: object = None) -> Any:
    """Read a resource of the pod's namespace, or create one from `body`. Raises KubernetesError."""
    try:
        host = os.environ["KUBERNETES_SERVICE_HOST"]
        port = int(os.environ["KUBERNETES_SERVICE_PORT"])
        namespace, token = ((ACCOUNT / name).read_text("ascii").strip() for name in ("namespace", "token"))
        context = create_client_context(ACCOUNT / "ca.crt")
    except (KeyError, OSError) as error:
        raise KubernetesError(f"only a pod with a service account can ask it; {error} is missing") from None
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    method = "GET" if body is None else "POST"
    content = None if body is None else json.dumps(body)
    connection = HTTPSConnection(host, port, timeout=TIMEOUT_S, context=context)
    try:
        connection.request(method, f"/{group}/namespaces/{namespace}/{resource}", content, headers)
        answer = connection.getresponse()
        if answer.status >= HTTPStatus.MULTIPLE_CHOICES:
            raise KubernetesError(f"{method} {resource}: {answer.status} {answer.reason}", answer.status)
        return json.load(answer)
    except (OSError, HTTPException, ValueError) as error:
        raise KubernetesError(f"{host}: {error}") from None
    finally:
        connection.close()
