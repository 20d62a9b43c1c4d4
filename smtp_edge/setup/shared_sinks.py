"""Keeps a sink that must be alone, such as `lists`, from running at every node that has the shared file.

Each node would keep a state of its own, such as other members of a list. So a node that joins others refuses such a
sink. The first node runs it, because its files must stay valid when another node joins.
"""

from collections.abc import Sequence

from smtp_edge.config.settings import Settings
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkError


def check_shared_sinks(configured_sinks: Sequence[ConfiguredSink], settings: Settings) -> list[str]:
    """Return a warning for each such sink at the first node. At any other node, raise SinkError instead."""
    sources = settings.sources
    if sources.shared_path is None:
        return []
    shared = configured_sinks[: len(sources.shared.get("sink", ()))]  # the shared file's sinks come first
    texts = [
        f"sink {configured.name} must run on one node only, "
        f"so nodes that join refuse it in {sources.shared_path.name}; "
        f"move it to the {sources.path.name} of one node, and route its mail there"
        for configured in shared
        if configured.sink.alone
    ]
    if texts and not _is_first_node(settings):
        raise SinkError(texts[0])
    return texts


def _is_first_node(settings: Settings) -> bool:
    """Return True if `gossip.join` is empty, or begins with the node's own address, as in the Helm chart."""
    gossip = settings.gossip
    return not gossip.join or gossip.join[0] == (gossip.advertise or gossip.listen)
