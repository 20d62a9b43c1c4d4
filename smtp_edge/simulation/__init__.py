"""Simulates a cluster in virtual time for failover tests, with the real routing, queue and gossip code.

    from smtp_edge.simulation import Mesh

    with Mesh(seed=1) as mesh:
        mesh.host("main")
        mesh.host("second", cost=10)
        mesh.relay("a", exits=["main", "second"])
        mesh.load("a", rate_mps=5)
        mesh.kill("main", at=10.0)
        mesh.run(20)
        assert mesh.delay_s(100) < 2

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
