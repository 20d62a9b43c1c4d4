"""Simulates a cluster in virtual time for failover tests, with the real routing, queue and gossip code.

    from smtp_edge.simulation import Mesh

    with Mesh(seed=1) as mesh:
        mesh.host("s1", capacity_mps=40)
        mesh.host("s2", capacity_mps=80)
        mesh.relay("a", exits=["s1", "s2"])
        mesh.load("a", rate_mps=50)
        mesh.kill("s2", at=10.0)
        mesh.run(20)
        assert mesh.lost == 0
        assert mesh.reroute_s < 1

`GossipWorld` simulates the gossip alone, for thousands of nodes. `run` runs asyncio code in virtual time, and
`SimulatedGossip` lets such code gossip in a world. The same arguments give the same run.
There is no real clock, socket or thread.
"""

from smtp_edge.simulation.faults.audit import InvariantError
from smtp_edge.simulation.gossip.adapters import SimulatedGossip, WorldClock
from smtp_edge.simulation.gossip.network import Network
from smtp_edge.simulation.gossip.world import GossipWorld
from smtp_edge.simulation.machine.loop import VirtualTimeLoop, run
from smtp_edge.simulation.mesh import Mesh
from smtp_edge.simulation.scenario import read_mesh
from smtp_edge.simulation.topology import MeshError
from smtp_edge.testing.faults import HostReply

__all__ = [
    "GossipWorld",
    "HostReply",
    "InvariantError",
    "Mesh",
    "MeshError",
    "Network",
    "SimulatedGossip",
    "VirtualTimeLoop",
    "WorldClock",
    "read_mesh",
    "run",
]
