"""Bounds the work of a cluster that has no mail. The figure is a count, so no clock is involved."""

from unittest import mock

import pytest

from smtp_edge.simulation import Mesh
from smtp_edge.simulation.machine.process import Process

CALLBACKS_PER_S_MAX = 30
"""For one node. About half belong to the two checks that run twice a second: of its links, and of its disk."""


@pytest.mark.slow
def test_an_idle_node_runs_few_callbacks():
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("main")
        mesh.host("spare", cost=10)
        for name in "abc":
            mesh.relay(name, ["main", "spare"])
        mesh.run(5)
        with mock.patch.object(Process, "run_handle", autospec=True, side_effect=Process.run_handle) as run_handle:
            mesh.run(30)
    assert 0 < run_handle.call_count / 30 / 3 <= CALLBACKS_PER_S_MAX
