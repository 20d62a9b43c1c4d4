"""Runs `route` sinks, such as transport tables, in simulated relays.

A sink gets only the events that concern routing, because simulated clients have no SMTP dialogue, and the audit expects
mail to arrive as it was sent. Its answers are reported to the audit, which so learns where mail is meant to go.
"""

import re
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from smtp_edge.config.settings import SinkSettings
from smtp_edge.sinks.api import Avoid, DeliveryOutcome, LinkOutcome, Route, RouteRequest, Sink, Unreachable
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkError
from smtp_edge.sinks.engine.loading import find_class, load_sinks

ROUTING_EVENTS = ("route", "outcome", "link")
_SERVER_TABLE = re.compile(r"\b(tcp|socketmap|ldap|pgsql|mysql):")

RouteAnswer = Route | Unreachable | Avoid | None
OnAnswer = Callable[[str, str, RouteRequest, RouteAnswer], None]
"""Is called with the name of a sink, the node id of its relay, a question and the sink's answer."""


class SimulatedSink(Sink):
    """Passes the routing events of one simulated process on to the sink that `create` returns."""

    def __init__(self, create: Any, on_answer: Any) -> None:
        self.sink: Sink = create()
        self._on_answer = on_answer
        self.events = tuple(filter(ConfiguredSink("", self.sink).handles, ROUTING_EVENTS))
        self.routes_each_recipient = self.sink.routes_each_recipient
        self.alone = self.sink.alone
        self.watched_files = self.sink.watched_files

    async def start(self) -> None:
        await self._attach().start()

    async def stop(self) -> None:
        await self._attach().stop()

    async def route(self, delivery: RouteRequest) -> RouteAnswer:
        answer = await self._attach().route(delivery)
        self._on_answer(self.node.node_id, delivery, answer)
        return answer

    async def outcome(self, outcome: DeliveryOutcome) -> None:
        await self._attach().outcome(outcome)

    async def link(self, outcome: LinkOutcome) -> None:
        await self._attach().link(outcome)

    def _attach(self) -> Sink:
        """Return the sink with this relay as its `node`. A test may have given one object to all relays."""
        self.sink.node = self.node
        return self.sink


def name_sink(use: str | Sink | type[Sink]) -> str:
    """Return the default name of a sink that a test gives by its name, as an object or as a class."""
    if isinstance(use, str):
        return use
    return use.__name__ if isinstance(use, type) else type(use).__name__


def simulate_sink(
    use: str | Sink | type[Sink], section: SinkSettings, on_answer: OnAnswer
) -> tuple[SinkSettings, ConfiguredSink]:
    """Return a section with which a simulated relay runs the sink `use`, and a sample of that sink.

    `section` has the sink's name, rule and settings. Raises SinkError with the reason if it cannot be simulated.
    """
    if table := _SERVER_TABLE.search(repr(section.with_)):
        raise SinkError(f"its {table[1]} table needs a server")
    create = partial(_create, use, section)
    sample = ConfiguredSink(section.name, create())
    if not sample.handles("route"):
        raise SinkError("it does not route")
    if sample.sink.outside_servers:
        raise SinkError("it needs a server")
    arguments = {"create": create, "on_answer": partial(on_answer, section.name)}
    simulated = replace(section, use=f"{__name__}:SimulatedSink", on_failure="tempfail", with_=arguments)
    load_sinks([simulated])  # finds a mistake in the rule now, and not when a relay starts
    return simulated, sample


def _create(use: str | Sink | type[Sink], section: SinkSettings) -> Sink:
    """Return the sink for a new process. A class that cannot route is not instantiated. Raises SinkError."""
    if isinstance(use, Sink):
        if section.with_:
            raise SinkError("an object has its settings already; give its class instead")
        return use
    sink_class = find_class(use) if isinstance(use, str) else use
    if getattr(sink_class, "route", Sink.route) is Sink.route:
        raise SinkError("it does not route")
    return load_sinks([section])[0].sink if isinstance(use, str) else use(**section.with_)
