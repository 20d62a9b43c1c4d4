"""Keeps a provider from signing an own From address that a stranger has written, when the message is forwarded.

A provider that has verified a domain signs whatever has that domain in From. So the first node marks such an address
on arrival, unless our signature or DMARC proves it. The copy that leaves through an account then gets another From, as
a list's post does. The stored message keeps its From, because mailboxes should show what has arrived.
"""

import re
from collections.abc import Sequence

from router.addresses import canonical_domain
from smtp_edge.base.smtp.headers.stranger_mark import AUTHORS_MAX, find_unproven, list_authors
from smtp_edge.envelope import Client, Envelope, ReceivedMessage, Recipient
from smtp_edge.sinks.engine.chain import SinkChain, SinkFailure
from smtp_edge.sinks.engine.rules import MessageFacts
from smtp_edge.sinks.message.fields import Field, join_header, make_field
from smtp_edge.sinks.message.message import Content, Message
from smtp_edge.sinks.message.protection import drop_signatures

STAND_IN = "unverified"
"""The local part of the address that takes the place of an unproven one."""
NAME_MAX = 64
"""Most characters of the unproven address that are shown as the name."""
_OF_AUTHOR = frozenset({"from", "sender", "x-original-from", "resent-from", "resent-sender"})
"""The fields that name who has sent a message. Providers that verify senders look at several of them."""
_FOREIGN_TEXT = re.compile(r'"(?:[^"\\]|\\.)*+"|\((?:[^()\\]|\\.)*+\)')
"""Matches the quoted strings and comments of an Authentication-Results field, which may repeat a sender's words."""
_DMARC_PASS = re.compile(r";\s*dmarc\s*=\s*pass\b", re.IGNORECASE)
_PLAIN_ADDRESS = re.compile(r"[\w.+=-]{1,64}@[A-Za-z0-9.-]{1,255}", re.ASCII)


async def find_own_author(header: bytes, message: ReceivedMessage, chain: SinkChain) -> str:
    """Return a From address that is in a recipient's domain, a signing domain or a relay domain, or else "".

    Raises LookupFailed.
    """
    authors = list_authors(header)
    domains = {canonical_domain(recipient.domain) for recipient in message.envelope.recipients}
    if message.is_relay_domain is not None:
        domains.update([one for one in map(_find_domain, authors[:AUTHORS_MAX]) if await message.is_relay_domain(one)])
    return next((one for one in authors if _find_domain(one) in domains or chain.list_signers_for(one)), "")


async def is_proven(chain: SinkChain, envelope: Envelope, content: Content, fields: Sequence[Field]) -> bool:
    """Return True if `content` has our signature, or the sinks have added a DMARC pass to its `fields`."""
    given = {id(field) for field in content.header.fields}
    results = (field.value for field in fields if field.key == "authentication-results" and id(field) not in given)
    if any(_DMARC_PASS.search(_FOREIGN_TEXT.sub("", result)) for result in results):
        return True
    try:
        return await has_own_signature(chain, envelope, content)
    except SinkFailure:
        return False


async def has_own_signature(chain: SinkChain, envelope: Envelope, content: Content) -> bool:
    """Return True if a sink recognises its signature, as on mail that has left and come back. Raises SinkFailure."""
    message = Message(Client(""), envelope, content, content.header.fields)
    for configured in chain.list_possible_signers(MessageFacts(headers=message.headers.all)):
        if await configured.ask("expand", configured.sink.has_signed(message), bool):
            return True
    return False


def replace_unproven(fields: tuple[Field, ...], recipients: Sequence[Recipient]) -> tuple[Field, ...]:
    """Return header fields with another From if that is marked as unproven, unless all mail stays in its domain."""
    author = find_unproven(join_header(fields))
    domain = _find_domain(author)
    if not author or all(canonical_domain(recipient.domain) == domain for recipient in recipients):
        return fields
    name = re.sub(r"[^\w.+ -]", "", author.replace("@", " at "), flags=re.ASCII)[:NAME_MAX]
    added = [make_field("From", f'"{name} (unverified)" <{STAND_IN}@{domain}>')]
    if _PLAIN_ADDRESS.fullmatch(author):
        has_reply_to = any(field.key == "reply-to" for field in fields)
        added += [make_field("X-Original-From", author), *([] if has_reply_to else [make_field("Reply-To", author)])]
    return (*(field for field in drop_signatures(fields) if field.key not in _OF_AUTHOR), *added)


def _find_domain(address: str) -> str:
    return canonical_domain(address.rpartition("@")[2])
