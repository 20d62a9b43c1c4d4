"""Polls all nodes of a cluster for their state, with the admin calls and the findings of `smtpmesh health`."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from smtp_edge.admin.client.answers import UnreachableError, describe_missing, list_named_values
from smtp_edge.admin.client.health import NodeState, ask_node, merge_answers
from smtp_edge.admin.client.search import Nodes
from smtp_edge.base.monitoring.findings import Finding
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
    missing: Mapping[str, str] = field(default_factory=dict)
    """The reason for each node that did not, by name."""
    findings: Sequence[Finding] = ()
    """The findings of `health`, worst first, followed by its notes."""


def read_sample(cluster: Nodes) -> Sample:
    """Poll all nodes and return a sample. Blocks. Raises UnreachableError if none answers."""
    report = merge_answers(cluster.ask(lambda client: ask_node(client, routes=True)))
    relays = dict(list_named_values(report.answers))
    missing = describe_missing(report.answers)
    if not relays:
        raise UnreachableError("; ".join(missing.values()) or "there is no node to ask")
    seen_by = next(iter(relays))
    listed, *_ = cluster.ask(lambda client: client.ListLinks(pb.ListLinksRequest()), nodes=[seen_by])
    if listed.value is None:
        raise UnreachableError(f"{seen_by}: {listed.reason}")
    findings = [*report.findings, *report.notes]
    return Sample(time.time(), seen_by, relays[seen_by].members, listed.value.links, relays, missing, findings)
