"""Merges the findings of simulated relays, as `smtpmesh health --everywhere` does with those of real ones."""

from collections.abc import Iterable

from smtp_edge.admin.client.answers import Failure, NodeAnswer
from smtp_edge.admin.client.health import describe_failure
from smtp_edge.base.monitoring.findings import Finding, merge_findings
from smtp_edge.node.node import Node
from smtp_edge.simulation.relay import SimulatedRelay


async def check_health(relays: Iterable[SimulatedRelay]) -> list[Finding]:
    """Return the findings and notes of the relays, the worst first.

    A relay that is down or frozen does not answer, which is critical unless the others know that it has left.
    """
    findings: list[Finding] = []
    silent: dict[str, str] = {}
    departed: set[str] = set()
    for relay in relays:
        own = None if relay.process.frozen else await relay.call(_ask)
        if own is None:
            silent[relay.node_id] = relay.name
        else:
            findings += own
            departed.update(hop.name for hop in relay.engine.dry_runs.departed)
    missed: list[NodeAnswer[object]] = [
        NodeAnswer(name, None, Failure.SILENT, "does not answer")
        for node_id, name in silent.items()
        if node_id not in departed
    ]
    findings += [describe_failure(answer, findings) for answer in missed]
    return merge_findings(findings)


async def _ask(node: Node) -> list[Finding]:
    return node.findings.current()
