"""A route sink that nodes of tests load by name, and bindings for the sinks of a test."""

from typing import Any

from smtp_edge.sinks.api import NextHop, Route, RouteRequest, Sink, Unreachable
from smtp_edge.sinks.engine.chain import ConfiguredSink


def bound(*sinks: Sink, **more: Any) -> list[ConfiguredSink]:
    return [
        ConfiguredSink(f"{type(sink).__name__}{number}", sink, priority=number, **more)
        for number, sink in enumerate(sinks)
    ]


class Static(Sink):
    """The static table of the documentation: everything through one smart host."""

    def __init__(self, host: str) -> None:
        self.host = host

    async def route(self, delivery: RouteRequest) -> Route | Unreachable | None:
        return Route((NextHop(f"host:{self.host}"),))
