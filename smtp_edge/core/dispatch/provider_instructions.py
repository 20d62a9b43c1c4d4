"""Keeps a stranger from giving instructions to a provider in the name of the account's owner.

The fields of `smtp_edge.config.provider_fields` are removed from a copy for one attempt. The stored message stays as it
is, because its other recipients may be at a mail store, where its signatures have to verify.
"""

import weakref

from smtp_edge.base.smtp.headers.stranger_mark import is_marked
from smtp_edge.base.storage.spool import Spool, remove_file
from smtp_edge.config.provider_fields import PATTERNS, name_provider
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.envelope import HEADER_KEPT_MAX, MailData
from smtp_edge.sinks.message.message import Content, rewrite


def may_instruct(target: DeliveryTarget, data: MailData, *, stranger: bool) -> bool:
    """Return True if a stranger has written a message, and it may have a field that the target obeys."""
    pattern = PATTERNS.get(name_provider(target.settings))
    if pattern is None or not (stranger or is_marked(data.header)):
        return False
    return len(data.header) >= HEADER_KEPT_MAX or bool(pattern.search(data.header))


async def remove_instructions(target: DeliveryTarget, data: MailData, spool: Spool) -> MailData:
    """Return a copy of a message without the fields that the target obeys. Raises StoreError or MailDataLost.

    The file of a large copy is removed when nothing refers to the result any more.
    """
    pattern = PATTERNS[name_provider(target.settings)]
    content = await Content.load(data)
    fields = tuple(field for field in content.header.fields if not pattern.search(field.raw))
    copy = await rewrite(content, fields, spool.begin)
    if copy.path is not None:
        weakref.finalize(copy, remove_file, copy.path)
    return copy
