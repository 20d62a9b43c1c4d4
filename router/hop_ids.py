"""Reads the ids of next hops (`router.decision.Hop`). It imports next to nothing, so that commands start quickly."""

from collections.abc import Mapping

from router.class_ids import ALL_DOMAINS, DIRECT_PREFIX, MX_NAME, MX_VIA

HOST_PREFIX = "host:"
PEER_PREFIX = "peer:"


def name_hop(hop_id: str, names: Mapping[str, str] | None = None) -> str:
    """Return the name of a next hop, given its id, such as `host:NAME`. `names` has the nodes' names by node id."""
    if hop_id == ALL_DOMAINS:
        return MX_NAME
    _, _, name = hop_id.partition(":")
    return names.get(name, name) if names and hop_id.startswith(PEER_PREFIX) else name or hop_id


def name_provider(hop: str) -> str:
    """Return the name of a smart host by its id, `mx` for all MX hosts, and an empty string for any other next hop."""
    if hop.startswith(HOST_PREFIX):
        return hop.removeprefix(HOST_PREFIX)
    return MX_VIA if hop.startswith(DIRECT_PREFIX) else ""
