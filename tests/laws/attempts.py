"""Records the SMTP attempts of a run, as a capture of its network would show them."""

import math
from dataclasses import dataclass

from router.decision import HopKind, OutcomeKind
from smtp_edge.simulation import Mesh
from smtp_edge.simulation.smtp.message import is_report, read_name


@dataclass
class Attempt:
    """One attempt of a node to give a message to a provider, or to transfer it to another node."""

    name: str
    """The name of the message in the ledger."""
    node: str
    provider: str
    """The provider, or an empty string for a transfer."""
    since: float
    until: float = math.inf
    outcome: OutcomeKind | None = None
    """How it has ended, or None if the run or the node has ended first."""


def watch_attempts(mesh: Mesh, attempts: list[Attempt]) -> None:
    """Make a mesh that has not begun yet append its attempts to a list. Bounces are left out."""
    audit = mesh._audit
    record_attempt = audit.record_attempt
    record_refusals = audit.record_refusals
    nodes = {plan.node_id: name for name, plan in mesh._topology.relays.items()}
    latest = {}

    def begin(client, hop, job):
        record_attempt(client, hop, job)
        provider = "" if hop.kind is HopKind.PEER else hop.name
        attempt = Attempt(read_name(job.envelope, job.data), nodes[client], provider, mesh.now)
        latest[client, hop, job.queue_id] = attempt
        if not is_report(job.envelope):
            attempts.append(attempt)

    def end(client, hop, job, result):
        record_refusals(client, hop, job, result)
        attempt = latest[client, hop, job.queue_id]
        attempt.until = mesh.now
        attempt.outcome = result.kind

    audit.record_attempt = begin
    audit.record_refusals = end
