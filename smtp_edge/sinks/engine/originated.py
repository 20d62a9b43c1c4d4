"""Lets sinks edit mail that this node creates itself, such as a bounce whose author is rewritten and then signed."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import replace
from typing import NoReturn

import structlog

from smtp_edge.base.runtime.task_variables import setting
from smtp_edge.base.storage.spool import SpoolWriter
from smtp_edge.config.sections.listeners import SENDMAIL
from smtp_edge.envelope import NO_ORIGIN, Client, Envelope, MailData, Origin
from smtp_edge.sinks.engine.chain import TEMPFAIL, SinkChain, SinkFailure, SinkOutage
from smtp_edge.sinks.engine.ignored_edits import check_originate, check_own_data
from smtp_edge.sinks.engine.rules import MessageFacts
from smtp_edge.sinks.message.fields import Field
from smtp_edge.sinks.message.message import Content, Editing, Headers, Message, narrowed, rewrite
from smtp_edge.sinks.message.new_body import Scratch

log = structlog.get_logger()

OWN_CLIENT = Client("127.0.0.1", helo="localhost", listener=SENDMAIL)
"""The client that `data` sinks and their rules see for the node's own mail, which counts as mail of this machine."""
answered: ContextVar[int] = ContextVar("answered", default=0)
"""The `QueueEntry.generation` of the message about which the running task is asking a sink."""


def answering(generation: int) -> AbstractContextManager[None]:
    """Count the mail that sinks submit within the block as an answer to a message of this generation."""
    return setting(answered, generation)


async def edit_originated(
    chain: SinkChain,
    envelope: Envelope,
    content: Content,
    fields: tuple[Field, ...],
    begin_file: Callable[[], SpoolWriter] | None,
) -> MailData:
    """Call the `originate` sinks on a message that this node has created, and return its edited mail data.

    The message is `content` with the header `fields`. A result in a spool file is always a new file from `begin_file`,
    which may be None if `content` is in memory. Raises SinkFailure, StoreError or MailDataLost.
    """

    def facts() -> MessageFacts:
        return _describe(None, envelope, content, fields)

    editing = Editing(Scratch(begin_file), only_conversion=True)
    try:
        for configured, _ in chain.matching("originate", facts):
            message = Message(Client(""), envelope, content, fields, editing)
            await configured.ask("originate", configured.sink.originate(message), ())
            check_originate(configured, message)
            fields = message.fields
            editing = message.editing or editing
        if content.data.path is None and fields is content.header.fields and editing.body is None:
            return content.data
        return await rewrite(content, fields, begin_file or _begin_no_file, editing.body)
    finally:
        await editing.scratch.close()


async def edit_own(
    chain: SinkChain, envelope: Envelope, data: MailData, *, is_report: bool = False, origin: Origin = NO_ORIGIN
) -> tuple[Envelope, MailData]:
    """Pass a new message in memory to the `data` sinks that take own mail, and then to the `originate` sinks.

    Raises SinkFailure. A report goes on without the edits of a sink that fails, so only SinkOutage is raised for it.
    """
    editors = [configured for configured in chain.of("data") if configured.sink.takes_own_mail]
    if not (editors or chain.of("originate")):
        return envelope, data
    content = await Content.load(data)
    fields = content.header.fields
    for configured in editors:
        recipients = configured.select(_describe(OWN_CLIENT, envelope.with_origin(origin), content, fields))
        if recipients is None:
            continue
        message = Message(OWN_CLIENT, narrowed(envelope, recipients).with_origin(origin), content, fields)
        try:
            await configured.ask("data", configured.sink.data(message), object)
        except SinkFailure as failure:
            if configured.on_failure == TEMPFAIL and _stops_message(failure, is_report):
                raise
            # Event dsn.not_edited: A sink has failed on a bounce or other mail of the node itself.
            log.warning("dsn.not_edited", reason=str(failure))
        else:
            edited = message.readdress(envelope)
            fields = message.fields
            # A report with a sender could cause another report, and one without recipients would be lost.
            envelope = replace(
                edited, sender="" if is_report else edited.sender, recipients=edited.recipients or envelope.recipients
            )
            check_own_data(configured, message, is_envelope_taken=envelope == edited)
    try:
        return envelope, await edit_originated(chain, envelope.with_origin(origin), content, fields, None)
    except SinkFailure as failure:
        if _stops_message(failure, is_report):
            raise
        log.warning("dsn.not_edited", reason=str(failure))
        return envelope, await rewrite(content, fields, _begin_no_file)


def _describe(client: Client | None, envelope: Envelope, content: Content, fields: tuple[Field, ...]) -> MessageFacts:
    size_bytes = content.data.size_bytes
    stranger = envelope.origin.stranger_wrote_from
    return MessageFacts(client, envelope.sender, envelope.recipients, size_bytes, Headers(fields).all, "", stranger)


def _stops_message(failure: SinkFailure, is_report: bool) -> bool:
    """Return True if a sink's failure keeps a message from being queued. Only an outage does that to a report."""
    return not is_report or isinstance(failure, SinkOutage)


def _begin_no_file() -> NoReturn:
    raise AssertionError("inline mail data stays inline")
