"""The `sinks` commands, which show which sinks (mail-processing plug-ins) a message reaches, and what they answer."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from smtp_edge.cli.shared.common import (
    CONFIG,
    EXISTING_FILE,
    EXIT_BAD_CONFIGURATION,
    EXIT_NOT_DONE,
    fail,
    load_for_reading,
    warnings_only,
)
from smtp_edge.config.toml_file import parse_toml


@click.group("sinks")
def sinks_group() -> None:
    """Test the configured sinks (filters and destinations)."""


@sinks_group.command("explain")
@click.argument("message", default="")
@CONFIG
def explain_sinks(message: str, config: Path) -> None:
    """List the sinks that are called for a message, in order.

    MESSAGE describes the message, for example "listener=inbound; client=192.0.2.7; mail from=sue@example.net; rcpt
    to=ann@example.org". Without MESSAGE, the sinks that have no rule are listed.
    """
    from smtp_edge.cli.shared.tables import table
    from smtp_edge.sinks.engine.explain import explain, parse_facts
    from smtp_edge.sinks.engine.rules import RuleError

    try:
        facts = parse_facts(message)
    except RuleError as error:
        fail(str(error), EXIT_NOT_DONE)
    rows = [
        [
            step.event,
            step.binding.name,
            str(step.binding.priority),
            f"{step.binding.limit_s(step.event):g} s",
            step.binding.on_failure if step.event != "route" else "wait",
            ", ".join(step.recipients),
        ]
        for step in explain(_load_chain(config), facts)
    ]
    rows.append(["route", "mesh", "last", "", "wait", ", ".join(item.address for item in facts.recipients)])
    click.echo(table(["EVENT", "SINK", "PRIORITY", "TIMEOUT", "ON FAILURE", "RECIPIENTS"], rows))


@sinks_group.command("try")
@click.argument("name")
@click.option("--eml", type=EXISTING_FILE, required=True, help="File with the message.")
@click.option("--from", "sender", default="sender@example.net", show_default=True, help="Envelope sender.")
@click.option(
    "--to",
    "recipients",
    multiple=True,
    default=["recipient@example.org"],
    show_default=True,
    help="Envelope recipient. Can be repeated.",
)
@click.option("--client", default="192.0.2.1", show_default=True, help="The client's IP address.")
@click.option("--listener", help="The listener on which the message arrives. [default: the first of --config]")
@click.option(
    "--with", "given", multiple=True, metavar="KEY=VALUE", help="A setting of the sink. VALUE is written as in TOML."
)
@CONFIG
@warnings_only()
def try_sink(
    name: str,
    eml: Path,
    sender: str,
    recipients: tuple[str, ...],
    client: str,
    listener: str | None,
    given: tuple[str, ...],
    config: Path,
) -> None:
    """Run one sink on a message and show the result.

    NAME is the `name` or `use` of a [[sink]] in the configuration. The sink runs with its configured rule, timeout and
    settings. With --with, or if there is no such [[sink]], NAME is an entry point or module:Class.
    """
    from dataclasses import replace

    from smtp_edge.config.signing import complete_sinks
    from smtp_edge.envelope import Recipient
    from smtp_edge.sinks.api import EVENTS
    from smtp_edge.sinks.engine.chain import SinkError, SinkFailure
    from smtp_edge.sinks.engine.rules import MessageFacts
    from smtp_edge.sinks.message.fields import split_header
    from smtp_edge.sinks.message.message import Headers
    from smtp_edge.sinks.testing import CLIENT, ask

    text = eml.read_bytes().replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
    settings = None if given or not config.exists() else load_for_reading(config)
    first = settings.listener[0].name if settings and settings.listener else CLIENT.listener
    who = replace(CLIENT, address=client, listener=listener or first)
    try:
        bindings = _load_named_bindings(name, given, complete_sinks(settings) if settings else ())
        if not _handles_messages(bindings):
            events = ", ".join(event for event in EVENTS if bindings[0].handles(event))
            click.echo(f"not called before messages are queued; {name} handles: {events}")
            return
        asked = ask(bindings, text, sender=sender, recipients=recipients, client=who, with_expansion=True)
        outcome = asyncio.run(asked)
    except (SinkError, SinkFailure) as error:
        fail(str(error), EXIT_NOT_DONE)
    headers = Headers(split_header(text).fields)
    facts = MessageFacts(who, sender, tuple(map(Recipient, recipients)), len(text), headers.all)
    for binding in bindings:
        if binding.rule.select(facts) is None:
            envelope = f"listener {who.listener}, client {client}, from {sender or '<>'}, to {', '.join(recipients)}"
            click.echo(f"the rule of {binding.name} does not match: {envelope}")
    if outcome.reply:
        click.echo(outcome.reply)
        return
    _print_recipients(outcome)
    _print_changes(outcome, sender, text)


def _handles_messages(bindings: Sequence[Any]) -> bool:
    """Return True if one of the sinks is called for a message before that is queued."""
    from smtp_edge.sinks.api import BEFORE_250

    events = {*BEFORE_250, "expand"} - {"command"}
    return any(binding.handles(event) for binding in bindings for event in events)


def _print_recipients(outcome: Any) -> None:
    """Print for each recipient of a trial whether it was held, expanded or accepted."""
    for recipient, reason in outcome.held:
        click.echo(f"held      {recipient}: {reason}")
    held = dict(outcome.held)
    expanded = dict(outcome.expanded)
    for recipient in outcome.recipients:
        if recipient in expanded:
            click.echo(f"expanded  {recipient}: {', '.join(expanded[recipient].recipients) or 'nobody'}")
            for mail in expanded[recipient].also:
                click.echo(f"sends     mail to {', '.join(item.address for item in mail.recipients)}")
        elif recipient not in held:
            click.echo(f"accepted  {recipient}")


def _print_changes(outcome: Any, sender: str, text: bytes) -> None:
    """Print how a trial has changed the original `sender` and the original message `text`."""
    if outcome.sender != sender:
        click.echo(f"sender    becomes {outcome.sender or '<>'}")
    if outcome.content == text:
        click.echo("unchanged" if outcome.sender == sender else "the content is unchanged")
        return
    header = outcome.content.partition(b"\r\n\r\n")[0].replace(b"\r\n", b"\n").decode("utf-8", "replace")
    click.echo(f"changed; its header is now:\n{header}")


def _load_named_bindings(name: str, given: tuple[str, ...], sections: Sequence[Any]) -> Any:
    """Load the sections called `name`, or else the sink `name` with the KEY=VALUE settings in `given`.

    Raises SinkError.
    """
    from smtp_edge.config.settings import SinkSettings
    from smtp_edge.sinks.engine.bindings import load_bindings

    chosen = [section for section in sections if name in (section.name, section.use)]
    if chosen:
        return load_bindings(chosen)
    settings: dict[str, Any] = {}
    for item in given:
        key, separator, value = item.partition("=")
        if not separator:
            fail(f"--with {item!r} is not of the form KEY=VALUE", EXIT_NOT_DONE)
        try:
            settings[key] = parse_toml(f"value = {value}")["value"]
        except ValueError:
            settings[key] = value
    return load_bindings([SinkSettings(use=name, with_=settings)])


def _load_chain(config: Path) -> Any:
    from smtp_edge.sinks.engine.bindings import load_bindings
    from smtp_edge.sinks.engine.chain import SinkChain, SinkError

    try:
        return SinkChain(load_bindings(load_for_reading(config).sink))
    except SinkError as error:
        fail(str(error), EXIT_BAD_CONFIGURATION)
