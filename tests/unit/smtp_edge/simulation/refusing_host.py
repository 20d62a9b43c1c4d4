"""How soon a smart host that refuses all mail must be reported and used again."""

from router.decision import Hop, HopState
from smtp_edge.simulation import Mesh

REFUSES_UNTIL, NAMED_S, USED_AGAIN_S = 12.0, 5.0, 60.0
DOMAINS = ("one.test", "two.test", "three.test")


def is_named(mesh: Mesh) -> bool:
    """Return True if `health` would report the host."""
    hop, engine = Hop.parse("host:h0"), mesh.relays["a"].engine
    return engine.adjacency.state_of(hop) is HopState.REFUSING or engine.suspensions.refuses(hop, "default")
