"""Polls all nodes of a cluster for their state, with the admin calls and the findings of `smtpmesh health`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from smtp_edge.admin.client.health import NodeState, ask_node, merge_answers
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.tools.web.nodes import Json, Nodes, RequestError, sort_answers
from smtpmesh.admin.v1 import admin_pb2 as pb


@dataclass(frozen=True, slots=True)
class Sample:
    """The state of the cluster at one moment."""

    at: float
    """The time of the sample in Unix seconds."""
    seen_by: str
    """The name of the node that supplied `nodes` and `links`."""
    nodes: Sequence[pb.Node]
    links: Sequence[pb.Link]
    relays: Mapping[str, NodeState]
    """The answers of the nodes that responded, by name."""
    missing: Sequence[Json] = ()
    findings: Sequence[Finding] = ()
    """The findings of `health`, worst first, followed by its notes."""


async def read_sample(nodes: Nodes) -> Sample:
    """Poll all nodes and return a sample. Raises RequestError if none answers."""
    report = merge_answers(await asyncio.to_thread(nodes.cluster.ask, lambda client: ask_node(client, routes=True)))
    answers = sort_answers(report.answers)
    if not answers.values:
        raise RequestError("; ".join(node["reason"] for node in answers.missing) or "there is no node to ask")
    seen_by = next(iter(answers.values))
    members = answers.values[seen_by].members
    links = (await nodes.ask_one(seen_by, lambda client: client.ListLinks(pb.ListLinksRequest()))).links
    findings = [*report.findings, *report.notes]
    return Sample(time.time(), seen_by, members, links, answers.values, answers.missing, findings)
