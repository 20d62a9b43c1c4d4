"""What the routing engine hears of the backlog."""

from __future__ import annotations

import random

from router.engine import RoutingEngine
from router.policy import RouteRule, RouteTable
from router.settings import RouterSettings
from smtp_edge.dispatch.routing_shell import RoutingShell


async def test_a_burst_between_two_ticks_is_not_advertised_for_ever() -> None:
    engine = RoutingEngine(
        node_id="ab" * 16,
        node_name="a",
        table=RouteTable([RouteRule("default", ("*",), ("h",))]),
        exits=[],
        settings=RouterSettings(),
        rng=random.Random(1),
        now=0.0,
    )
    backlogs: dict[str, int] = {}
    shell = RoutingShell(engine, None, None, backlogs=lambda: backlogs, classes_of=lambda _hop: (), now=lambda: 1.0)
    shell._has_neighbours = True
    shell.tick()
    backlogs["default"] = 20
    shell.note_backlog("default")
    assert [load.backlog_count for load in engine.load(1.0).classes] == [20]
    backlogs.clear()
    shell.tick()
    assert engine.load(1.0).classes == ()
