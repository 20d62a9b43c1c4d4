"""Findings that stop the same mail are grouped, and its deliveries are counted once."""

import pytest

from smtp_edge.base.monitoring.causes import CRITICAL, Cause
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.base.monitoring.stops import list_stops


@pytest.mark.parametrize(
    ("routes", "node", "expected"),
    [
        (("news", "shop"), "mx1", [(8, "ab")]),
        (("shop",), "mx1", [(8, "ba")]),
        (("codes",), "mx1", [(8, "b"), (3, "a")]),
        (("shop",), "mx2", [(8, "b"), (3, "a")]),
        ((), "mx1", [(8, "b")]),
    ],
)
def test_a_finding_joins_a_stop_that_includes_its_routes_and_nodes(routes, node, expected):
    first = Finding(Cause.EXIT_DOWN, "a", CRITICAL, "", routes=routes, waiting=3, nodes=(node,))
    wide = Finding(Cause.EXIT_DOWN, "b", CRITICAL, "", routes=("news", "shop"), waiting=8, nodes=("mx1",))
    stops = list_stops([first, wide])
    assert [(stop.waiting, "".join(cause.subject for cause in stop.causes)) for stop in stops] == expected
