"""Gives the simulated nodes of these tests a clock that never shows the same time twice."""

from tests.support.simulation.ticking_clocks import ticking_clocks

__all__ = ["ticking_clocks"]
