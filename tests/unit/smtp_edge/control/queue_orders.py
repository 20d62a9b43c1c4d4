"""Gives an operator's orders to the queue of a dispatcher's test bench."""

from typing import Any

from smtp_edge.control.queue_commands import QueueCommands, QueueOrderResult
from smtp_edge.control.queue_transitions import OrderAction, QueueOrder
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.sinks.api import Route, RouteRequest, Sink, Unreachable
from tests.unit.smtp_edge.core.dispatch.fakes import Bench


class Nowhere(Sink):
    """A route sink that finds no path for any message."""

    async def route(self, delivery: RouteRequest) -> Route | Unreachable:
        return Unreachable("hold: no path")


def postmaster(bench: Bench) -> QueueCommands:
    return QueueCommands(bench.context, bench.dispatcher)


async def order(
    bench: Bench, action: OrderAction, selection: Selection | None = None, **fields: Any
) -> QueueOrderResult:
    asked = QueueOrder(action, selection or Selection(), "sue", all=selection is None, **fields)
    return await postmaster(bench).carry_out(asked)
