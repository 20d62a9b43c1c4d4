"""How the use of a provider's rate, the delay and the gossip change with the number of members, in the simulator.

    python3 deploy/run.py bench cluster_size [--members 3,25,100] [--seed 1]

All members have an account that allows 14 messages a second and answers in 0.2 s, and clients submit to all of them
alike: first 3 messages a second, and then 20. A hundred members need about four minutes of processor time.
"""

import argparse
from unittest import mock

from router.decision import HopState
from smtp_edge.simulation import Mesh
from smtp_edge.simulation.gossip.adapters import SimulatedGossip
from tests.bench.lab.figures import table
from tests.bench.lab.runs import hush

RATE_MPS = 14
SETTLE_S = 6
MEASURED_S = 10
REPORT_GAP_PER_MEMBER_S = 0.0025
"""A real node spaces the reports of gossip to its router by the time that they take. The simulator has no such time."""


def space_reports(gap_s: float):
    """Return a patch with which each member hands gossip to its router at most once in `gap_s`."""
    tell = SimulatedGossip._tell

    def tell_later(gossip: SimulatedGossip) -> None:
        gossip._loop.call_later(gap_s, tell, gossip)

    return mock.patch.object(SimulatedGossip, "_tell", tell_later)


def submit(mesh: Mesh, total_mps: float, span_s: float) -> None:
    for name in mesh.relays:
        mesh.load(name, total_mps / len(mesh.relays), since=mesh.now, until=mesh.now + span_s)


def count_gossip_bytes(mesh: Mesh) -> int:
    return sum(node.bytes_sent for node in mesh._clock.world.by_id.values())


def measure(members: int, seed: int) -> list[str]:
    """Return one row of the table."""
    with space_reports(REPORT_GAP_PER_MEMBER_S * members), Mesh(seed=seed, sample_s=0) as mesh:
        mesh.host("provider", limits=[f"{RATE_MPS}/second"], reply_delay_s=0.2)
        for number in range(members):
            mesh.relay(f"r{number}", exits=["provider"])
        mesh.run(SETTLE_S)

        submit(mesh, 3, MEASURED_S)
        mesh.run(MEASURED_S + 1)
        delay_s = mesh.delay_s(95)

        submit(mesh, 20, SETTLE_S + MEASURED_S)
        mesh.run(SETTLE_S)
        bytes_before = count_gossip_bytes(mesh)
        mesh.run(MEASURED_S)
        used = mesh.throughput_mps(mesh.now - MEASURED_S) / RATE_MPS
        gossip_kbps = (count_gossip_bytes(mesh) - bytes_before) / members / MEASURED_S / 1000
        users = sum(relay.edge_state("host:provider") is not HopState.STANDBY for relay in mesh.relays.values())
        refused = mesh.throttled("provider")
    return [str(members), str(users), f"{used:.2f}", str(refused), f"{delay_s:.2f}", f"{gossip_kbps:.0f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", default="3,25,100", help="the sizes of the clusters")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    hush()
    rows = [["members", "direct users", "rate used", "refused", "p95 at light load, s", "gossip of a member, kB/s"]]
    rows += [measure(int(members), arguments.seed) for members in arguments.members.split(",")]
    print(table(rows))


if __name__ == "__main__":
    main()
