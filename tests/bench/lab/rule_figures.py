"""Runs a scenario of `rule_scenarios.py`, and measures it. This also works with the simulators of earlier releases."""

import statistics
from collections.abc import Callable
from unittest import mock

from router.settings import BACKUP_COST
from smtp_edge.simulation import Mesh
from smtp_edge.simulation.smtp.client import ModelledClient
from tests.bench.lab.rule_scenarios import Span

DRAIN_MAX_S = 150
"""A cluster gets this long after its last message to empty its queues. Mail that is left counts with its age."""


def measure(scenario: Callable[[Mesh], Span], seed: int) -> dict[str, float]:
    """Run a scenario, and return all its figures by name."""
    counting = mock.patch.object(ModelledClient, "probe", autospec=True, side_effect=ModelledClient.probe)
    with counting as probe, Mesh(seed=seed, sample_s=0) as mesh:
        span = scenario(mesh)
        mesh.run(span.until + 1 - mesh.now)
        while mesh.queued and mesh.now < span.until + DRAIN_MAX_S:
            mesh.run(1)
        delays_s = mesh.ledger.delays(span.since, span.until, mesh.now)
        return {
            "mean delay": statistics.mean(delays_s),
            "longest delay": max(delays_s),
            "cost": _compute_cost(mesh),
            "transfers": mesh.ledger.transfers,
            "duplicates": mesh.doubled,
            "probes": probe.call_count,
        }


def _compute_cost(mesh: Mesh) -> float:
    hosts = [host for relay in mesh.relays.values() for host in relay.node.settings.smart_host]
    costs = {host.name: BACKUP_COST if host.backup else host.cost for host in hosts}
    return statistics.mean(costs.get(name, 0) for name, times in mesh.ledger.by_host.items() for _ in times)
