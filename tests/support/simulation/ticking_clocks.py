"""Has the fixture that gives simulated nodes a clock which never shows the same time twice.

Virtual time stands still while code runs, and real time does not. Without the ticks, code that takes two readings for
the same moment would work only in a simulation.
"""

import math

import pytest

from smtp_edge.node.world import World

TICK_S = 1e-9


def build_ticking_world(*, now, **parts):
    last = -math.inf

    def read():
        nonlocal last
        last = max(now(), last + TICK_S)
        return last

    return World(now=read, **parts)


@pytest.fixture(autouse=True)
def ticking_clocks(monkeypatch):
    monkeypatch.setattr("smtp_edge.simulation.world.World", build_ticking_world)
