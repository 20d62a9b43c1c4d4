"""Examines posts to a mailing list for their author and for mail loops, and builds the header that members receive.

The list adds List-Id (RFC 2919) and List-Help, List-Post and the like (RFC 2369). These replace the headers of another
list (RFC 2369 section 4), but X-Loop headers are kept. List-Unsubscribe-Post is not added, because RFC 8058 section 3.1
requires a URL for each member.

Requests for read receipts are removed, because every member's mail client would answer them. The body stays
unchanged, and by default the subject too, so that signatures remain valid.

Anybody can write any From address, and the list's signature, its SPF record or its provider would vouch for it. A
stranger's post therefore gets the list's own From address, as with Mailman's `munge_from`. So does a post that would
fail DMARC because a subject tag or Reply-To has broken its signature.
"""

import email.header
import email.utils
import re
import unicodedata
from urllib.parse import quote

from router.addresses import canonical_address, canonical_domain
from smtp_edge.base.smtp.address import parse_mailbox
from smtp_edge.base.smtp.address_list import find_addresses
from smtp_edge.base.smtp.headers.mailboxes import find_mailboxes
from smtp_edge.base.smtp.headers.subject import decode_text, find_subject
from smtp_edge.base.smtp.mime.bounded_parser import VALUE_CHARACTERS_MAX
from smtp_edge.features.builtin_sinks.lists.addresses import MailingList, Role
from smtp_edge.sinks.message.fields import LINE_BYTES_MAX, Field, make_field
from smtp_edge.sinks.message.message import MODIFIED, Headers
from smtp_edge.sinks.message.protection import Mark, detect, drop_signatures, find_broken

SUBJECT_MAX = 200
AUTHOR_NAME_MAX = 64
"""Most characters of an author's name in the From field of a list."""
POST_FIELD = "X-smtpmesh-Post"
"""The field by which bounces are matched with a post. A Message-ID may be missing, and some providers replace it."""
SMIME_NOTE = "From replaced by the mailing list for DMARC; the S/MIME certificate is that of X-Original-From"
_OF_AUTHOR = ("from", "sender", "return-path", "x-original-from", "resent-from", "resent-sender")
"""The fields that name who has sent a message. Providers that verify senders look at several of them."""
_REPLACED = {
    "list-id", "list-help", "list-post", "list-owner", "list-subscribe", "list-unsubscribe", "list-unsubscribe-post",
    "list-archive", "precedence", "return-path", "disposition-notification-to", "return-receipt-to",
    "x-confirm-reading-to", POST_FIELD.lower(),
}  # fmt: skip
_MESSAGE_ID = re.compile(r"<[!-;=?-~]{1,900}>")
_LIST_ID = re.compile(r"<([^<>]*)>\s*$")
_WORDS = re.compile(r"[\w!#$%&'*+/=?^`{|}~-]+(?: [\w!#$%&'*+/=?^`{|}~-]+)*", re.ASCII)


def find_author(headers: Headers, sender: str) -> str:
    """Return the first valid address in the From header, or else the envelope sender, which may be empty."""
    for address in find_mailboxes([headers.get("from")]):
        try:
            if "@" in parse_mailbox(address):
                return address
        except ValueError:
            continue
    return sender


def has_been_here(headers: Headers, of: MailingList) -> bool:
    """Return True if the headers show that the list `of` has already sent this message, which means a loop."""
    ids = [match[1] for match in map(_LIST_ID.search, headers.all("list-id")) if match is not None]
    loops = [value.strip() for value in headers.all("x-loop")]
    has_own_id = canonical_address(of.list_id) in map(canonical_address, ids)
    return has_own_id or canonical_address(of.address) in map(canonical_address, loops)


def needs_own_author(fields: tuple[Field, ...], of: MailingList, *, is_trusted: bool) -> bool:
    """Return True if a post gets the list's From address. `is_trusted` says that its own is genuine."""
    if of.replaces_author(is_trusted=is_trusted):
        return True
    domain = canonical_domain(find_author(Headers(fields), "").rpartition("@")[2])
    # For such an author, the SPF record and the signature of the list count in DMARC (RFC 7489 section 3.1).
    is_aligned = f".{canonical_domain(of.domain)}".endswith(f".{domain}")
    return bool(find_broken(fields, _customize(fields, of))) and not (is_trusted and is_aligned)


def dress(fields: tuple[Field, ...], of: MailingList, post_id: str) -> tuple[Field, ...]:
    """Return a post's header fields as members receive them, with the list's own headers added."""
    kept = tuple(field for field in _customize(fields, of) if field.key not in _REPLACED)
    added = [*list_fields(of), (POST_FIELD, post_id)]
    return (*kept, *(make_field(name, value) for name, value in added))


def _customize(fields: tuple[Field, ...], of: MailingList) -> tuple[Field, ...]:
    """Return header fields with the subject tag and the Reply-To that the list's settings ask for."""
    if tag := " ".join(of.subject_tag.split()):
        if "subject" not in Headers(fields):
            fields = (*fields, make_field("Subject", ""))
        subject = next(field for field in fields if field.key == "subject")
        fields = tuple(_add_tag(field, tag) if field is subject else field for field in fields)
    if of.reply_to_list:
        others = (field for field in fields if field.key != "reply-to")
        fields = (*others, make_field("Reply-To", of.address))
    return fields


def _add_tag(subject: Field, tag: str) -> Field:
    """Put a tag before a subject that lacks it. The subject keeps its bytes, whatever its charset."""
    word_edge = r"(?:(?<!\w)|(?!\w))"
    if re.search(word_edge + re.escape(tag) + word_edge, find_subject(subject.raw), re.IGNORECASE):
        return subject
    text = subject.raw.partition(b":")[2].strip()
    if not tag.isascii():
        # Readers drop the blank between two encoded words (RFC 2047 section 6.2).
        tag = encode_phrase(f"{tag} " if text.startswith(b"=?") else tag)
    start = f"Subject: {tag}".encode()
    blank = b" " if len(start) + len(text) < LINE_BYTES_MAX else b"\r\n "
    return Field((start + blank + text).rstrip() + b"\r\n")


def replace_author(fields: tuple[Field, ...], of: MailingList, role: Role, sender: str) -> tuple[Field, ...]:
    """Return header fields with the list's address of `role` in From, and without the signatures that this breaks.

    The author is kept in X-Original-From, and in Reply-To unless the message has that field. If the list will
    replace Reply-To, the author is added to Cc, so that Reply All reaches them.
    """
    headers = Headers(fields)
    author = find_author(headers, sender)
    phrase = encode_phrase(f"{_name_author(headers, author)} via {of.name[:AUTHOR_NAME_MAX]}")
    added = [make_field("From", f"{phrase} <{of.address_of(role)}>")]
    dropped = set(_OF_AUTHOR)
    if author:
        added.append(make_field("X-Original-From", author))
    if author and not headers.get("reply-to"):
        added.append(make_field("Reply-To", author))
        dropped.add("reply-to")
    loses_reply_to = of.reply_to_list and role is Role.POST
    if author and loses_reply_to and not _is_addressed(headers, author):
        added.append(_extend_cc(fields, author))
        dropped.add("cc")
    if Mark.SMIME in detect(fields).signatures:  # mail programs warn that the signer is not the sender
        added.append(make_field(MODIFIED, SMIME_NOTE))
    return (*(field for field in drop_signatures(fields) if field.key not in dropped), *added)


def _is_addressed(headers: Headers, address: str) -> bool:
    written = ",".join([*headers.all("to"), *headers.all("cc")])[:VALUE_CHARACTERS_MAX]
    return any(canonical_address(listed.address) == canonical_address(address) for listed in find_addresses(written))


def _extend_cc(fields: tuple[Field, ...], address: str) -> Field:
    """Return one Cc field with an address before the present ones, which keep their bytes."""
    copied = (make_field("Cc", address), *(field for field in fields if field.key == "cc"))
    values = (field.raw.partition(b":")[2].strip(b" \t\r\n,") for field in copied)
    return Field(b"Cc: " + b",\r\n ".join(filter(None, values)) + b"\r\n")


def _name_author(headers: Headers, author: str) -> str:
    """Return the author's display name, or else the address, in a form that no mail program takes for an address."""
    written = headers.get("from")[:VALUE_CHARACTERS_MAX]
    name = decode_words(written.rpartition("<")[0]).strip('" ') or decode_words(author) or "Somebody"
    plain = re.sub(r'[<>"\\]|=\?', " ", unicodedata.normalize("NFKC", name)).replace("@", " at ")
    return " ".join(plain.split())[:AUTHOR_NAME_MAX]


def list_fields(of: MailingList) -> list[tuple[str, str]]:
    """Return the names and values of the headers that a list adds to its posts."""
    leave = f"<{build_mailto(of.address_of(Role.LEAVE))}>"
    return [
        ("X-Loop", of.address),
        ("Precedence", "list"),
        ("List-Id", f"{encode_phrase(of.title)} <{of.list_id}>" if of.title else f"<{of.list_id}>"),
        ("List-Help", f"<{build_mailto(of.address_of(Role.REQUEST))}?subject=help>"),
        ("List-Post", f"<{build_mailto(of.address)}>"),
        ("List-Owner", f"<{build_mailto(of.address_of(Role.OWNER))}>"),
        ("List-Subscribe", f"<{build_mailto(of.address_of(Role.JOIN))}>"),
        ("List-Unsubscribe", f"<{of.unsubscribe_url}>,\r\n {leave}" if of.unsubscribe_url else leave),
    ]


def encode_phrase(text: str) -> str:
    """Encode text as a header phrase (RFC 5322 section 3.2.5), quoted or in RFC 2047 words if necessary."""
    if not text.isascii():
        return email.header.Header(text, "utf-8").encode(linesep="\r\n")
    if _WORDS.fullmatch(text):
        return text
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


def build_mailto(address: str) -> str:
    """Build the mailto: URI of an address (RFC 6068)."""
    return f"mailto:{quote(address, safe='@+!$*,:')}"


def read_subject(headers: Headers) -> str:
    """Return the decoded subject as one printable line of at most `SUBJECT_MAX` characters."""
    return decode_words(headers.get("subject"))


def decode_words(value: str) -> str:
    """Return the text of a header field (RFC 2047) as one printable line of at most `SUBJECT_MAX` characters."""
    text = decode_text(value[:VALUE_CHARACTERS_MAX])
    printable = "".join(character if character.isprintable() else " " for character in text)
    return printable.encode("utf-8", "replace").decode()[:SUBJECT_MAX].strip()


def read_message_id(headers: Headers) -> str:
    """Return the Message-ID with its angle brackets, or an empty string if it is missing or invalid."""
    match = _MESSAGE_ID.search(headers.get("message-id"))
    return match[0] if match is not None else ""
