"""Turns the input of `sendmail` into a well-formed message, and finds the recipients in its header."""

import os
import pwd
import re
from base64 import b64encode
from collections.abc import Sequence

from smtp_edge.base.smtp.address import SyntaxFault, parse_mailbox
from smtp_edge.base.smtp.address_list import find_addresses
from smtp_edge.base.smtp.line_ends import end_lines
from smtp_edge.core.receive.data.repair import CannotRepair, add_missing, read_header, remove_blind
from smtp_edge.sinks.message.fields import Field, join_header

SIZE_BYTES_MAX = 256 * 1024 * 1024
"""The largest message that `sendmail` reads. It keeps the whole message in memory."""
HEADER_BYTES_MAX = 2 * 1024 * 1024
"""The largest header that `sendmail` reads. It has room for some 50,000 recipients."""
NAME_CHARACTERS_MAX = 200
"""The most characters of the sender's full name that go into a From field."""
_PLAIN_NAME = re.compile(r"[A-Za-z0-9 _-]+")


class Failure(Exception):
    """The mail was not handed over, or not for all recipients. `code` is the exit code."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


class UsageFault(Failure):
    """The arguments of `sendmail` are invalid. The exception's text gives the reason."""

    def __init__(self, text: str) -> None:
        super().__init__(os.EX_USAGE, text)


def find_user() -> str:
    """Return the name of the calling user's account, or its number if it has none. The environment has no say."""
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return str(os.getuid())


def find_full_name() -> str:
    """Return the calling user's full name: $NAME, or else the first part of the comment in passwd(5)."""
    try:
        account = pwd.getpwuid(os.getuid())
    except KeyError:
        return os.environ.get("NAME", "")
    return os.environ.get("NAME") or re.split("[,;%]", account.pw_gecos)[0].replace("&", account.pw_name.capitalize())


def check_address(address: str, domain: str) -> str:
    """Return an address with `domain` added if it has none; an empty `domain` adds nothing. Raises Failure."""
    bare = "@" not in address.rpartition('"')[2]
    try:
        if not address.isprintable():
            raise SyntaxFault("control characters and text that is not UTF-8 are not allowed")
        checked = parse_mailbox(f"{address}@{domain or 'localhost'}" if bare else address, lenient=True)
    except SyntaxFault as fault:
        raise Failure(os.EX_DATAERR, f"{address[:200]!r}: {fault}") from None
    return checked.rpartition("@")[0] if bare and not domain else checked


def prepare_message(text: bytes, author: str, name: str, hostname: str) -> tuple[bytes, list[str]]:
    """Repair and complete a message, and remove Bcc. Return it with the header's recipients. Raises Failure."""
    try:
        if len(text) > HEADER_BYTES_MAX:
            read_header(text[:HEADER_BYTES_MAX], is_whole=False)
        header = read_header(text)
    except CannotRepair as error:
        raise Failure(os.EX_DATAERR, str(error)) from None
    fields = add_missing(remove_blind(header.fields), _format_author(name, author), hostname)
    body = text[header.length :]
    ending = b"\n" if body and not body.endswith(b"\n") else b""
    return join_header(fields) + end_lines(body + ending), _list_recipients(header.fields)


def _list_recipients(fields: Sequence[Field]) -> list[str]:
    """Return the recipients that a header names. Those in Resent- fields replace all others."""
    resent = [field for field in fields if field.key in ("resent-to", "resent-cc", "resent-bcc")]
    lists = resent or [field for field in fields if field.key in ("to", "cc", "bcc")]
    return [mailbox.address for field in lists for mailbox in find_addresses(field.value)]


def _format_author(name: str, address: str) -> str:
    """Return the value of a From field, with the name quoted or encoded as it needs to be."""
    name = " ".join("".join(each if each.isprintable() else " " for each in name[:NAME_CHARACTERS_MAX]).split())
    if not name.isascii():  # RFC 2047 section 2 allows 75 characters in a word, which holds 11 of four bytes each
        words = (b64encode(name[at : at + 11].encode()).decode() for at in range(0, len(name), 11))
        name = "\r\n ".join(f"=?utf-8?b?{word}?=" for word in words)
    elif name and not _PLAIN_NAME.fullmatch(name):
        name = '"{}"'.format(name.replace("\\", "\\\\").replace('"', '\\"'))
    return f"{name} <{address}>" if name else address
