"""Lets sinks edit mail that this relay creates itself, such as a bounce that needs a DKIM signature."""

from __future__ import annotations

from collections.abc import Callable
from typing import NoReturn

from smtp_edge.base.storage.spool import SpoolWriter
from smtp_edge.envelope import Client, Envelope, MailData
from smtp_edge.sinks.engine.chain import SinkChain
from smtp_edge.sinks.engine.rules import MessageFacts
from smtp_edge.sinks.message.fields import Field
from smtp_edge.sinks.message.message import Content, Editing, Headers, Message, rewrite
from smtp_edge.sinks.message.new_body import Scratch


async def edit_originated(
    chain: SinkChain,
    envelope: Envelope,
    content: Content,
    fields: tuple[Field, ...],
    begin_file: Callable[[], SpoolWriter] | None,
) -> MailData:
    """Call the `originate` sinks on a message that this relay has created, and return its edited mail data.

    The message is `content` with the header `fields`. A result in a spool file is always a new file from `begin_file`,
    which may be None if `content` is in memory. Raises SinkFailure, StoreError or MailDataLost.
    """

    def facts() -> MessageFacts:
        return MessageFacts(None, envelope.sender, envelope.recipients, content.data.size_bytes, Headers(fields).all)

    editing = Editing(Scratch(begin_file), only_conversion=True)
    try:
        for binding, _ in chain.matching("originate", facts):
            message = Message(Client(""), envelope, content, fields, editing)
            await binding.ask("originate", binding.sink.originate(message), ())
            fields, editing = message.fields, message.editing or editing
        if content.data.path is None and fields is content.header.fields and editing.body is None:
            return content.data
        return await rewrite(content, fields, begin_file or _begin_no_file, editing.body)
    finally:
        await editing.scratch.close()


async def edit_inline(chain: SinkChain, envelope: Envelope, data: MailData) -> MailData:
    """Call the `originate` sinks on a new message that is held in memory, and return the edited message.

    Raises SinkFailure.
    """
    if not chain.of("originate"):
        return data
    content = await Content.load(data)
    return await edit_originated(chain, envelope, content, content.header.fields, None)


def _begin_no_file() -> NoReturn:
    raise AssertionError("inline mail data stays inline")
