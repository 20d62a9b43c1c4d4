"""Turns the input of `sendmail` into a well-formed message, and finds the recipients in its header."""

from __future__ import annotations

import os
import pwd
import re
import time
from base64 import b64encode
from codecs import BOM_UTF8

from smtp_edge.base.smtp.address import SyntaxFault, parse_mailbox
from smtp_edge.base.smtp.address_list import find_addresses

SIZE_BYTES_MAX = 256 * 1024 * 1024
NAME_CHARACTERS_MAX = 200
_FIELD = re.compile(rb"([!-9;-~]+)[ \t]*:.*\n(?:[ \t].*\n)*")
_MAILBOX_LINE = re.compile(rb">?From (?![ \t]*:).*\n")
"""Matches the line that begins a message in a mailbox file."""
_CRS_AT_END = re.compile(rb"(?<!\r)\r++\n")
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


def normalise(given: bytes) -> bytes:
    """End each line with LF alone, and drop a leading byte-order mark or `From ` line. Other CRs stay."""
    given = given.removeprefix(BOM_UTF8)
    text = _CRS_AT_END.sub(b"\n", given if given.endswith(b"\n") or not given else given + b"\n")
    first = _MAILBOX_LINE.match(text)
    return text[first.end() :] if first else text


def prepare_message(text: bytes, author: str, name: str, hostname: str) -> tuple[bytes, list[str]]:
    """Complete the header of a normalised message and remove Bcc. Return it with CRLF, and the header's recipients.

    The header ends at the first line that is not a field. Recipients in Resent- fields replace all others.
    A CR within a line ends the line in the body, where progress meters write it. In the header it becomes a blank, so
    that text from a web form cannot add a field.
    """
    fields, at = list[tuple[str, bytes]](), 0
    while found := _FIELD.match(text, at):
        fields.append((found[1].decode().lower(), found[0].replace(b"\r", b" ")))
        at = found.end()
    present = {key for key, _ in fields}
    prefix = "resent-" if present & {"resent-to", "resent-cc", "resent-bcc"} else ""
    lists = (raw.partition(b":")[2] for key, raw in fields if key in (f"{prefix}to", f"{prefix}cc", f"{prefix}bcc"))
    recipients = [each.address for raw in lists for each in find_addresses(raw.decode("utf-8", "surrogateescape"))]
    missing = {
        "From": _format_author(name, author),
        "Date": _format_now(),
        "Message-ID": f"<{time.time_ns():x}.{os.urandom(8).hex()}@{hostname}>",
    }
    header = [raw for key, raw in fields if key not in ("bcc", "resent-bcc")]
    added = [f"{key}: {value}\n".encode() for key, value in missing.items() if key.lower() not in present]
    body = text[at:].removeprefix(b"\n").replace(b"\r", b"\n")
    return b"".join([*added, *header, b"\n", body]).replace(b"\n", b"\r\n"), recipients


def _format_author(name: str, address: str) -> str:
    name = " ".join("".join(each if each.isprintable() else " " for each in name[:NAME_CHARACTERS_MAX]).split())
    if not name.isascii():  # RFC 2047 section 2 allows 75 characters in a word, which holds 11 of four bytes each
        words = (b64encode(name[at : at + 11].encode()).decode() for at in range(0, len(name), 11))
        name = "\n ".join(f"=?utf-8?b?{word}?=" for word in words)
    elif name and not _PLAIN_NAME.fullmatch(name):
        name = '"{}"'.format(name.replace("\\", "\\\\").replace('"', '\\"'))
    return f"{name} <{address}>" if name else address


def _format_now() -> str:
    """Format the local time as in RFC 5322. Python leaves LC_TIME alone, so the names are English."""
    return time.strftime("%a, %d %b %Y %H:%M:%S %z")
