"""Predicts which sinks would be called for a message, in which order and for which recipients. The operator describes
the message in a text like this:

    listener=inbound; client=192.0.2.7; mail from=sue@example.net; rcpt to=ann@example.org,bob@example.com

The keys are the same as in a sink's `rule` setting. A key that is left out counts as empty.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from smtp_edge.envelope import Client, Recipient
from smtp_edge.sinks.api import EVENTS, Avoid, Route, Unreachable
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from smtp_edge.sinks.engine.rules import AT_RCPT, COMMAND, HEADER, MessageFacts, RuleError


@dataclass(frozen=True, slots=True)
class SinkStep:
    """One call of a sink that `explain` predicts for a message."""

    event: str
    configured: ConfiguredSink
    recipients: tuple[str, ...]
    """The recipients that the sink sees."""


def parse_facts(text: str) -> MessageFacts:
    """Parse an operator's description of a message, such as `mail from=a@example.net; rcpt to=b@example.org`.

    Raises RuleError.
    """
    values: dict[str, str] = {}
    for part in (part.strip() for part in text.split(";") if part.strip()):
        key, separator, value = part.partition("=")
        key = " ".join(key.lower().split())
        if not separator:
            raise RuleError(f"{part!r} is not of the form key=value")
        if key not in (*AT_RCPT, COMMAND, "size") and not key.startswith(HEADER):
            raise RuleError(f"{key!r} is not a key; the keys are: {', '.join(AT_RCPT)}, command, size, header NAME")
        if key == "size" and not value.strip().isdecimal():
            raise RuleError(f"size is a number of bytes, not {value.strip()!r}")
        values[key] = value.strip()
    addresses = [address.strip() for address in values.get("rcpt to", "").split(",") if address.strip()]
    client = Client(
        values.get("client", ""),
        helo=values.get("ehlo", ""),
        user=values.get("auth", ""),
        listener=values.get("listener", ""),
    )

    def headers(name: str) -> Sequence[str]:
        value = values.get(f"{HEADER}{name}")
        return () if value is None else (value,)

    recipients = tuple(map(Recipient, addresses))
    size = int(values.get("size", 0))
    return MessageFacts(client, values.get("mail from", ""), recipients, size, headers, values.get(COMMAND, "").upper())


def explain(chain: SinkChain, facts: MessageFacts) -> list[SinkStep]:
    """List the sinks that would be called for the message that `facts` describes, assuming that none refuses it."""
    steps = []
    for event in EVENTS:
        for configured, seen in chain.matching(event, lambda: facts):
            if event == COMMAND and facts.command not in ("", *(verb.name for verb in configured.sink.verbs)):
                continue
            steps.append(SinkStep(event, configured, tuple(recipient.address for recipient in seen.recipients)))
    return steps


def describe_route_answer(answer: Route | Unreachable | Avoid | None) -> str:
    """Say what a `route` sink does with its answer, as the rest of a sentence that begins with the sink."""
    match answer:
        case None:
            return "leaves the choice to the next sink, or to the routes"
        case Avoid():
            return f"avoids {', '.join(answer.hops)}"
        case Route(hops=()):
            return "names no hop, so the mail waits"
        case Route(weighted=True):
            return "draws among " + ", ".join(f"{hop.hop} (weight {hop.weight:g})" for hop in answer.hops)
        case Route():
            return "names " + ", then ".join(str(hop.hop) for hop in answer.hops)
        case Unreachable(for_good=False):
            return f"lets the mail wait: {answer.reason}"
        case Unreachable():
            verb = "drops" if answer.status.startswith("2") else "refuses"
            return f"{verb} the mail: {answer.status} {answer.reason}"
