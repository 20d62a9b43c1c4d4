"""Keeps the header fields of `smtp_edge.config.provider_fields` from the providers that must not get them.

    the fields are for       they are removed
    the target's provider    if a stranger has written them, who would speak in the name of the account's owner
    another provider         unless a signature covers them, because the target would show them to the recipient

A host of no known provider gets all fields, since it may pass the mail on to theirs. They are removed from a copy for
one attempt. The stored message stays as it is, because its other recipients may be at a mail store, where its
signatures have to verify.
"""

import weakref

from smtp_edge.base.smtp.headers.stranger_mark import EVERY_FIELD, is_among, list_foreign_fields
from smtp_edge.base.storage.spool import Spool, remove_file
from smtp_edge.config.provider_fields import ANY_PROVIDER, PATTERNS, has_instructions, list_instructions, name_provider
from smtp_edge.core.send.attempt import NO_SMART_HOST, DeliveryTarget
from smtp_edge.envelope import HEADER_KEPT_MAX, MailData
from smtp_edge.sinks.message.fields import Field
from smtp_edge.sinks.message.message import Content, rewrite
from smtp_edge.sinks.message.protection import list_signed_names


def may_have_instructions(target: DeliveryTarget, data: MailData, *, stranger: bool) -> bool:
    """Return True if a message may have a field that the target must not get."""
    provider = "" if target.settings is NO_SMART_HOST else name_provider(target.settings)
    if not provider:
        return False
    header = data.header
    if len(header) >= HEADER_KEPT_MAX:
        return True
    if not has_instructions(header):
        return False
    if stranger or list_foreign_fields(header):
        return True
    return not all(_obeys(provider, beginning) for beginning in ANY_PROVIDER.findall(header))


async def remove_instructions(target: DeliveryTarget, data: MailData, spool: Spool, *, stranger: bool) -> MailData:
    """Return a message without the fields that the target must not get. Raises StoreError or MailDataLost.

    The file of a large copy is removed when nothing refers to the result any more.
    """
    provider = name_provider(target.settings)
    content = await Content.load(data)
    foreign = {EVERY_FIELD} if stranger else list_foreign_fields(data.header)
    signed = list_signed_names(content.header.fields)

    def may_stay(field: Field) -> bool:
        if _obeys(provider, field.raw):
            return not is_among(list_instructions(field.raw), foreign)
        return field.key in signed or not has_instructions(field.raw)

    fields = tuple(filter(may_stay, content.header.fields))
    if fields == content.header.fields:
        return data
    copy = await rewrite(content, fields, spool.begin)
    if copy.path is not None:
        weakref.finalize(copy, remove_file, copy.path)
    return copy


def _obeys(provider: str, field: bytes) -> bool:
    return provider in PATTERNS and PATTERNS[provider].search(field) is not None
