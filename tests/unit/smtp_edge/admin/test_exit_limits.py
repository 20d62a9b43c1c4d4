"""The routing table reports the configured limits of exits, and how much of each is in use."""

import random

from router.decision import ExitHop, Hop, HopKind
from router.engine import RoutingEngine
from router.limits.limit import parse_limit
from router.policy import RouteRule, RouteTable
from router.settings import RouterSettings
from smtp_edge.admin.responses.convert import convert_limits
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.admin.views import NOW, PEER


def test_a_rate_has_the_part_of_this_node_and_a_quota_what_is_used() -> None:
    limited = ExitHop(Hop(HopKind.SMART_HOST, "a"), "a", limits=(parse_limit("14/second"), parse_limit("500/day")))
    engine = RoutingEngine(
        node_id=PEER,
        node_name="relay-b",
        table=RouteTable((RouteRule("default", ("*",), ("a", "b")),)),
        exits=[limited, ExitHop(Hop(HopKind.SMART_HOST, "b"), "b")],
        settings=RouterSettings(),
        rng=random.Random(1),
        now=NOW,
    )
    (limiter,) = (link.limiter for link in engine.measured_links() if link.limiter is not None)
    limiter.quotas[0].used = 120
    assert list(convert_limits(engine.measured_links())) == [
        pb.ExitLimit(hop="host:a", label="a", limit="14/second", count=14, part=14),
        pb.ExitLimit(hop="host:a", label="a", limit="500/day", count=500, used=120),
    ]
