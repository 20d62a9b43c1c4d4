"""Connects a node to the component that keeps a second copy of its waiting mail at another relay."""

from __future__ import annotations

from smtp_edge.core.queue.entry import utc_now
from smtp_edge.features.copies.network import GrpcCluster
from smtp_edge.features.copies.second_copies import CopiesObserver, SecondCopies
from smtp_edge.features.copies.store import CopiedStore
from smtp_edge.node.parts import NodeParts


def build_second_copies(parts: NodeParts, observer: CopiesObserver) -> SecondCopies:
    """Build the component that copies this node's waiting mail to another relay and keeps copies for others."""
    name, count = parts.settings.node.name, parts.worker.count
    siblings = [f"{name.rpartition('-')[0]}-{number}" for number in range(1, count + 1)] if count > 1 else []
    return SecondCopies(
        GrpcCluster(parts.identity, parts.gossip, siblings),
        parts.store,
        observer,
        name=name,
        data_dir=parts.settings.node.data_dir,
        source=parts.store if isinstance(parts.store, CopiedStore) else None,
        record=parts.copies_record,
        settings=lambda: parts.settings.queue,
        clock=utc_now,
        problems=parts.problems,
    )
