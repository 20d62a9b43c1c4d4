"""Edits the header of a stranger's message for one attempt at a smart host or MX host.

The stored message stays as it is, because mailboxes, sinks and LMTP get the header as it has arrived.
"""

import weakref

from smtp_edge.base.smtp.headers.stranger_mark import may_be_unproven
from smtp_edge.base.storage.spool import Spool, remove_file
from smtp_edge.config.provider_fields import name_provider
from smtp_edge.config.routes import has_credentials
from smtp_edge.core.dispatch.schedule.sink_delivery import fail_departure
from smtp_edge.core.send.attempt import NO_SMART_HOST, AttemptResult, DeliveryTarget
from smtp_edge.envelope import Client, Envelope, MailData
from smtp_edge.sinks.engine.chain import SinkChain, SinkFailure
from smtp_edge.sinks.engine.forged_author import replace_unproven
from smtp_edge.sinks.engine.rules import MessageFacts
from smtp_edge.sinks.message.message import Content, Message, rewrite


def may_get_forged_author(target: DeliveryTarget, data: MailData) -> bool:
    """Return True if the target is a provider's account, and a message may have an unproven own From address."""
    host = target.settings
    if host is NO_SMART_HOST or not may_be_unproven(data.header):
        return False
    return has_credentials(host) or bool(name_provider(host))


async def edit_header(
    chain: SinkChain, target: DeliveryTarget, envelope: Envelope, data: MailData, spool: Spool, failures: int
) -> MailData | AttemptResult:
    """Return a message with the header that the target is to get. Raises StoreError or MailDataLost.

    A failure of a sink is returned as by `depart`. The file of a large copy lasts as long as the result.
    """
    may_be_forged = may_get_forged_author(target, data)
    editors = chain.header_editors if envelope.origin.stranger_wrote_from else ()
    if not (may_be_forged or editors):
        return data
    chain.acquire()
    try:
        content = await Content.load(data)
        fields = content.header.fields
        if may_be_forged:
            fields = replace_unproven(fields, envelope.recipients)
        for configured in editors:
            if configured.rule.select(MessageFacts(None, envelope.sender, envelope.recipients)):
                message = Message(Client(""), envelope, content, fields)
                await configured.ask("depart", configured.sink.edit_strangers_header(message), object)
                fields = message.fields
    except SinkFailure as failure:
        return fail_departure(configured, envelope, failures, failure)
    finally:
        chain.release()
    if fields == content.header.fields:
        return data
    copy = await rewrite(content, fields, spool.begin)
    if copy.path is not None:
        weakref.finalize(copy, remove_file, copy.path)
    return copy
