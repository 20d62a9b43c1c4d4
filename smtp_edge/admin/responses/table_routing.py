"""Asks a node's transport tables where a message would go.

Other `route` sinks may have side effects, and are not asked.
"""

import asyncio
from dataclasses import dataclass

from router.decision import Hop
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.features.builtin_sinks.transport import Transport
from smtp_edge.node.node import Node
from smtp_edge.sinks.api import Client, LookupFailed, Route, RouteRequest, ServerOut, Unreachable
from smtp_edge.sinks.engine.explain import describe_route_answer
from smtp_edge.sinks.engine.rules import MessageFacts

LOOKUP_S_MAX = 3.0
"""How long a sink's tables may take. With much more, the admin call would time out without naming the cause."""


@dataclass(frozen=True, slots=True)
class TableRouting:
    """What the transport tables say about a message."""

    unasked: list[str]
    """The names of the other sinks that real mail meets first."""
    text: str = ""
    """The answer in words, or an empty string if no table has one."""
    hops: tuple[Hop, ...] = ()
    """The hops that the answer names, and that the node has or seeks at other nodes."""


async def ask_tables(node: Node, delivery: RouteRequest) -> TableRouting:
    """Return the first answer of the `transport` sinks whose rules select a delivery."""
    facts = MessageFacts(Client("", user=delivery.user), delivery.sender, delivery.recipients, delivery.size_bytes)
    sinks = {configured.name: configured.sink for configured in reversed(node.sinks.configured_sinks)}
    unasked: list[str] = []
    for name in node.sinks.name_routers(facts):
        sink = sinks[name]
        if type(sink) is not Transport:  # a subclass is a user's code
            unasked.append(name)
        elif answer := await _ask(sink, delivery):
            named = answer.hops if isinstance(answer, Route) else ()
            hops = {hop.hop: node.targets.find_named(hop.hop) for hop in named}
            unknown = [node.targets.describe_unknown(hop_id) for hop_id, hop in hops.items() if hop is None]
            text = "; ".join([f"sink {name} {describe_route_answer(answer)}", *unknown])
            return TableRouting(unasked, text, tuple(filter(None, hops.values())))
    return TableRouting(unasked)


async def _ask(sink: Transport, delivery: RouteRequest) -> Route | Unreachable | None:
    try:
        async with asyncio.timeout(LOOKUP_S_MAX):
            return await sink.route(delivery)
    except (LookupFailed, ServerOut, TimeoutError) as error:
        return Unreachable(f"a look-up has failed: {describe_error(error)}")
