"""A company's mesh: two branches, a head office, and two gateways that alone reach the providers.

b1 ─┐      ┌─ gw1 ─ pa
    ├─ hq ─┤
b2 ─┘      └─ gw2 ─ pb
"""

from itertools import combinations

from smtp_edge.simulation import Mesh

NODES = ("b1", "b2", "hq", "gw1", "gw2")
GATEWAYS = {"pa": "gw1", "pb": "gw2"}


def declare_company(mesh: Mesh, *, declared: bool = False, refuse: bool = True, **keys: object) -> None:
    """Declare the mesh. `keys` describe a provider.

    All nodes have both providers, as with one `cluster.toml`, unless the closed links are `declared`.
    """
    for host in GATEWAYS:
        mesh.host(host, reply_delay_s=0.1, **keys)
    for name in NODES:
        own = [host for host, gateway in GATEWAYS.items() if gateway == name]
        if declared:
            mesh.relay(name, exits=own, no_direct_link=[] if name == "hq" else ["b*", "gw*"])
            continue
        mesh.relay(name, exits=list(GATEWAYS))
        for host in sorted(GATEWAYS.keys() - own):
            mesh.separate(name, host, refuse=refuse)
    for one, other in combinations(NODES, 2):
        if "hq" not in (one, other):
            mesh.separate(one, other, refuse=refuse)
