"""Reads the ids of next hops (`router.decision.Hop`). It imports nothing of ours, so that commands start quickly."""

from collections.abc import Mapping

HOST_PREFIX = "host:"
PEER_PREFIX = "peer:"


def name_hop(hop_id: str, names: Mapping[str, str] | None = None) -> str:
    """Return the name of a next hop, given its id, such as `host:NAME`. `names` has the nodes' names by node id."""
    _, _, name = hop_id.partition(":")
    return names.get(name, name) if names and hop_id.startswith(PEER_PREFIX) else name or hop_id
