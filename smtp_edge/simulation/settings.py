"""Adapts the settings of a node to the simulator, and names the parts of them that are left out."""

import warnings
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.config.settings import (
    MtaStsSettings,
    QueueSettings,
    Settings,
    SinkSettings,
    SmartHostSettings,
    sink_names,
)
from smtp_edge.simulation.ledger import Endpoint
from smtp_edge.simulation.route_sinks import ROUTING_EVENTS, OnAnswer, simulate_sink
from smtp_edge.sinks.api import EVENTS
from smtp_edge.sinks.engine.chain import SinkError
from smtp_edge.testing.errors import LeftOutWarning, RoutingLeftOutWarning

QUEUE = QueueSettings(connect_timeout_s=1.0, copies=1)
"""The default of `Mesh(queue=)`. A real node waits 10 s for a connection, and so for longer at a silent host.

It has one copy, so that a model shows only the mechanisms that it asks for.
"""
EVENT_SINK = "smtp_edge.simulation.smtp.endpoint:ModelledWebhook"
LEFT_OUT = ("[limits]", "[[access]]", "[[auth]]", "[[oauth]]", "[[tls]]", "[dns]", "[outbound]", "[mta_sts]")
"""The sections that belong entirely to the SMTP dialogue, TLS or DNS."""
PLAIN_TLS = ("none", "opportunistic")


def adapt_file(settings: Settings, endpoint: Endpoint, on_answer: OnAnswer) -> tuple[Settings, list[str]]:
    """Adapt the settings of a file. Return them, and a description of each part that is left out."""
    left_out = list(find_left_out(settings))
    route_sinks = []
    for section, name in zip(settings.sink, sink_names(settings.sink), strict=True):
        if name == EVENTS_CLASS:
            continue
        try:
            simulated, sample = simulate_sink(section.use, replace(section, name=name), on_answer)
        except SinkError as error:
            left_out.append(f"[[sink]] {name} ({error})")
            continue
        route_sinks.append(simulated)
        unused = [event for event in EVENTS if sample.handles(event) and event not in ROUTING_EVENTS]
        if unused and section.use != "transport":  # its `route` bounces the mail that its `rcpt` would refuse
            left_out.append(f"the events {', '.join(unused)} of [[sink]] {name}")
    return adapt(settings, endpoint, route_sinks), left_out


def warn_left_out(name: str, parts: Sequence[str], doubts: Sequence[str] = ()) -> None:
    """Give one warning that names the parts of a file that are not simulated, and the `doubts` about its routing."""
    lines = [f"the simulation of {name} leaves out {'; '.join(parts)}"] if parts else []
    if lines or doubts:
        warnings.warn("\n".join([*lines, *doubts]), RoutingLeftOutWarning if doubts else LeftOutWarning, stacklevel=3)


def adapt(settings: Settings, endpoint: Endpoint, route_sinks: Sequence[SinkSettings]) -> Settings:
    """Return settings that need no socket or other program, and have `route_sinks` in place of their own sinks."""
    node = settings.node
    defaults = Settings(settings.node)
    names = (*(section.strip("[]") for section in LEFT_OUT), "cluster", "gossip", "metrics", "log", "notify")
    options = {"endpoint": endpoint, "connections_max": settings.events.connections_max}
    sink = SinkSettings(use=EVENT_SINK, name=EVENTS_CLASS, with_=options)
    return replace(
        replace(settings, **{name: getattr(defaults, name) for name in names}),
        node=replace(node, hostname=node.hostname or f"{node.name}.test"),
        listener=(),
        feedback_webhook=(),
        canary=replace(settings.canary, imap="", user="", password_file=None, oauth="", tls_ca=None),
        mta_sts=MtaStsSettings(enabled=False),
        queue=replace(settings.queue, store="", store_password_file=None),
        smart_host=tuple(host if _is_endpoint(host) else _make_plain(host) for host in settings.smart_host),
        sink=(*route_sinks, sink) if settings.events.url else tuple(route_sinks),
    )


def find_left_out(settings: Settings) -> Iterator[str]:
    """Yield the name of each part besides sinks that can change what happens to mail, and is not simulated."""
    defaults = Settings(settings.node)
    for section in LEFT_OUT:
        key = section.strip("[]")
        if getattr(settings, key) != getattr(defaults, key):
            yield section
    for text, names in (_list_inbound_parts(settings) | _list_outbound_parts(settings)).items():
        if names:
            yield text.format(", ".join(names))
    if settings.canary.imap:
        yield f"the mailbox {settings.canary.imap} of [canary]"
    if settings.queue.store:
        yield "PostgreSQL in [queue] store"


def _list_inbound_parts(settings: Settings) -> dict[str, list[str]]:
    """Return the names of the sections that depend on a client's session, each list under a text that describes it."""
    return {
        "the rules of [[listener]] {}": [listener.name for listener in settings.listener if _has_rules(listener)],
        "the listeners or headers of [[route]] {}": [
            route.name for route in settings.route if route.listeners or route.headers
        ],
        "the listeners or clients of [[sender_limit]] {}": [
            limit.by for limit in settings.sender_limit if limit.listeners or limit.by == "client"
        ],
    }


def _list_outbound_parts(settings: Settings) -> dict[str, list[str]]:
    """Return the names of the smart hosts that need more than plain SMTP, each list under a text that describes it."""
    hosts = settings.smart_host
    return {
        "the provider API of [[smart_host]] {}": [host.name for host in hosts if host.is_api],
        "the sink of [[smart_host]] {}": [host.name for host in hosts if host.sink and not _is_endpoint(host)],
        "TLS and the login of [[smart_host]] {}": [
            host.name for host in hosts if host.user or host.tls not in PLAIN_TLS
        ],
    }


def _has_rules(listener: ListenerSettings) -> bool:
    """Return True if a listener has settings beyond its name, where and when it listens, and `allow_networks`."""
    plain = ListenerSettings(
        name=listener.name, listen=listener.listen, allow_networks=listener.allow_networks, given=listener.given
    )
    return listener != replace(plain, loopback=listener.loopback, when_drained=listener.when_drained)


def _is_endpoint(host: SmartHostSettings) -> bool:
    return host.sink == EVENTS_CLASS


def _make_plain(host: SmartHostSettings) -> SmartHostSettings:
    """Return a smart host that is reached by SMTP without a file, and still promises its level of TLS to the routes."""
    files = dict.fromkeys(("tls_ca", "certificate", "key", "password_file", "aws_credentials_file"))
    tls = "implicit" if host.sink else host.tls
    canary = host.takes_canaries
    return replace(host, protocol="smtp", sink="", tls=tls, oauth="", canary=canary, **files)
