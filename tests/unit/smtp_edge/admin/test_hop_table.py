"""The routing table marks what is only assumed."""

import pytest

from smtp_edge.admin.hop_table import format_cells, list_legend
from smtpmesh.admin.v1.admin_pb2 import NextHop


@pytest.mark.parametrize(("samples", "shown"), [(0, "-"), (1, "93.3%")])
def test_a_reliability_has_no_figure_before_the_first_attempt(samples: int, shown: str) -> None:
    hop = NextHop(reliability=0.933, latency_s=0.01, capacity_proven=True, samples=samples)
    assert format_cells(hop)["reliable"] == shown
    assert list_legend([hop]) == []


@pytest.mark.parametrize(
    ("measured", "shown"),
    [
        ({"bytes_per_s": 2000}, "-"),
        ({"bytes_per_s": 2000, "bandwidth_bytes_per_s": 125_000}, "1.0 Mbit/s"),
        ({"bytes_per_s": 120_000, "bandwidth_bytes_per_s": 125_000}, "1.0 Mbit/s, full"),
    ],
)
def test_a_line_is_not_full_if_its_host_only_limits_the_rate(measured: dict[str, float], shown: str) -> None:
    assert format_cells(NextHop(full=True, **measured))["line"] == shown
