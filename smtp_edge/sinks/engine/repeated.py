"""Calls the sinks that rewrite and sign once more on a message in the queue, for `queue requeue`."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from smtp_edge.base.storage.spool import SpoolWriter
from smtp_edge.envelope import Client, Envelope, MailData, Origin
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain, SinkFailure
from smtp_edge.sinks.engine.rules import MessageFacts
from smtp_edge.sinks.message.fields import Field, join_header
from smtp_edge.sinks.message.message import Content, Editing, Headers, Message, narrowed, rewrite
from smtp_edge.sinks.message.new_body import Scratch
from smtp_edge.sinks.message.protection import DKIM_FIELDS, find_broken, read_tags

_NOT_STORED = ("listener", "ehlo")
"""The keys of rules whose values the queue does not keep."""


async def edit_again(
    chain: SinkChain,
    client: Client,
    envelope: Envelope,
    data: MailData,
    origin: Origin,
    begin_file: Callable[[], SpoolWriter],
    *,
    events: Sequence[str],
) -> tuple[Envelope, MailData]:
    """Return a message after the repeatable sinks of some events, `data` or `originate`, have edited it.

    Verdicts are ignored. A result in a spool file is a new file. Raises SinkFailure, StoreError or MailDataLost.
    It is a SinkFailure too if a sink would edit the message, but the queue lacks a value that its rule asks for.
    """
    content = await Content.load(data)
    fields = content.header.fields
    editing = Editing(Scratch(begin_file), only_conversion=True)
    try:
        for event, configured in _list_sinks(chain, events):
            headers = Headers(fields).all
            stranger = origin.stranger_wrote_from
            facts = MessageFacts(client, envelope.sender, envelope.recipients, data.size_bytes, headers, "", stranger)
            decidable = _drop_unknown_terms(configured) if "data" in events else configured
            recipients = decidable.select(facts)
            if recipients is None:
                continue
            message = Message(client, narrowed(envelope, recipients).with_origin(origin), content, fields, editing)
            call = configured.sink.data(message) if event == "data" else configured.sink.originate(message)
            await configured.ask(event, call, object)
            edited = message.readdress(envelope)
            if decidable.rule != configured.rule and (edited, message.fields) != (envelope, fields):
                raise SinkFailure(
                    f"the rule of sink {configured.name} needs the listener or HELO name, which the queue does not"
                    " keep: select that sink's mail by `client`, `auth` or `mail from`"
                )
            envelope = edited
            fields = message.fields
            editing = message.editing or editing
        fields = _drop_outdated_signatures(content.header.fields, fields)
        if editing.body is not None:
            envelope = replace(envelope, body_type=editing.body.declare(envelope.body_type, join_header(fields)))
        return envelope, await rewrite(content, fields, begin_file, editing.body)
    finally:
        await editing.scratch.close()


def _list_sinks(chain: SinkChain, events: Sequence[str]) -> list[tuple[str, ConfiguredSink]]:
    """Return the sinks to call, in order. The node's own mail is signed at `originate`, and not at `data`."""
    calls = [(event, configured) for event in ("data", "originate") for configured in chain.of(event)]
    return [
        (event, configured)
        for event, configured in calls
        if configured.sink.is_repeatable and (event in events or configured.sink.takes_own_mail)
    ]


def _drop_unknown_terms(configured: ConfiguredSink) -> ConfiguredSink:
    """Return a sink whose rule has only the conditions that a stored message can be tested for."""
    terms = tuple(term for term in configured.rule.terms if term.key not in _NOT_STORED)
    return replace(configured, rule=replace(configured.rule, terms=terms))


def _drop_outdated_signatures(before: Sequence[Field], after: tuple[Field, ...]) -> tuple[Field, ...]:
    """Remove the earlier signatures that the edits have broken, or whose domain has signed anew."""
    earlier = {id(field) for field in before}
    signatures = [field for field in after if field.key == DKIM_FIELDS[0]]
    domains = {_read_domain(field) for field in signatures if id(field) not in earlier}
    unsigned = [field for field in before if field.key != DKIM_FIELDS[0]]

    def is_outdated(field: Field) -> bool:
        return _read_domain(field) in domains or bool(find_broken([field, *unsigned], after))

    outdated = {id(field) for field in signatures if id(field) in earlier and is_outdated(field)}
    return tuple(field for field in after if id(field) not in outdated)


def _read_domain(signature: Field) -> str:
    return read_tags(signature.value).get("d", "").lower()
