"""Runs the check of `smtpmesh health` on simulated relays, with the real admin calls and the real rules."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from smtp_edge.admin.calls.table import Calls
from smtp_edge.admin.client.answers import Failure, NodeAnswer
from smtp_edge.admin.client.connection import METHODS
from smtp_edge.admin.client.health import QUESTIONS, Bounds, HealthReport, judge_cluster
from smtp_edge.node.node import Node
from smtp_edge.simulation.relay import SimulatedRelay
from smtpmesh.admin.v1 import admin_pb2 as pb


async def check_health(relays: Iterable[SimulatedRelay]) -> HealthReport:
    """Ask the relays one after the other. One that is down or frozen does not answer."""
    answers = []
    for relay in relays:
        value = None if relay.process.frozen else await relay.call(_ask)
        silent = NodeAnswer(relay.name, failure=Failure.SILENT, reason="does not answer")
        answers.append(NodeAnswer(relay.name, value) if value else silent)
    return judge_cluster(answers, Bounds())


async def _ask(node: Node) -> dict[str, Any]:
    calls = Calls(node)
    requests = {name: getattr(pb, METHODS[name].input_type.name)(**fields) for name, fields in QUESTIONS.items()}
    return {name: await calls.answer(name, request) for name, request in requests.items()}
