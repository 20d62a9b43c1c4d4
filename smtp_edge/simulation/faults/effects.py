"""Refuses gray failures that could have no effect, because a test would then pass without its failure."""

import math

from smtp_edge.simulation.smtp.hang import HOST_STAGES, PEER_STAGES, Hang
from smtp_edge.simulation.topology import MeshError, Topology, check_number
from smtp_edge.testing.faults import HangStage


def list_stages(topology: Topology, name: str) -> tuple[HangStage, ...]:
    """Return the stages of a session with a host or relay."""
    if name in topology.mx:
        return tuple(stage for stage in HOST_STAGES if stage != "auth")
    return HOST_STAGES if name in topology.hosts else PEER_STAGES


def check_hang(topology: Topology, name: str, hang: Hang, since: float) -> None:
    """Raise MeshError unless a session with the host or relay `name` can meet a hang that begins at `since`."""
    stages = list_stages(topology, topology.check_name(name))
    if hang.at not in stages:
        raise MeshError(f"{name} can hang at {', '.join(stages)}, not at {hang.at!r}; `since` gives the time")
    check_number(hang.until, "until", since, above=True)
    if mistake := hang.find_mistake(name):
        raise MeshError(mistake)


def check_slowdown(topology: Topology, name: str, to: str) -> None:
    """Raise MeshError unless a host, or the link from a relay to the next hop `to`, has a capacity to reduce."""
    if to and topology.link(name, to).capacity_mps == math.inf:
        raise MeshError(f"the link from {name} to {to} has no capacity that speed could reduce: give it one with `way`")
    if not to and topology.hosts[name].capacity_mps == math.inf:
        raise MeshError(f"{name} has no capacity_mps that speed could reduce: give it one, or use `delay_replies`")
