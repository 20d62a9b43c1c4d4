"""Makes the header of a message name exactly the recipients of the envelope. This module does no I/O.

Graph and Gmail send a message to everybody in its To, Cc and Bcc fields. Those are often not the recipients of the
envelope: think of a mailing list, an alias, or a message whose recipients have different routes. So for each request:

1. The Bcc fields are removed.
2. If all addresses in To and Cc are recipients, the other recipients are added in a new Bcc field.
3. Otherwise the message cannot be sent as it is. `address_to` can rename the fields, so that all recipients are in Bcc.

The provider's parser is unknown. Therefore only the forms of RFC 5322 section 3.4 that allow only one
reading are accepted, and any other To or Cc field counts as naming somebody else. The body is never changed.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from email.errors import HeaderParseError
from email.header import decode_header

FIELD_BYTES_MAX = 128 * 1024
"""The longest To or Cc field that is read. More recipients than any provider takes fit in it."""
ENCODED_NAME_MAX = 1000
"""The longest display name with encoded words (RFC 2047) that is decoded. The time for that grows quadratically."""
BLIND = (b"bcc", b"resent-bcc")
VISIBLE = (b"to", b"cc")
HIDDEN_PREFIX = b"X-Header-"

_ATOM = r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]++"
_ADDRESS = rf"{_ATOM}(?:\.{_ATOM})*+@[A-Za-z0-9-]++(?:\.[A-Za-z0-9-]++)*+"
_COMMENT = r'\([^\x00-\x1f()\\"@<>,:;]*+\)'
_WORD = rf'(?:{_ATOM}|[\x80-\xff]|"(?:[^\x00-\x1f"\\]|\\["\\])*+")'
_NAME = rf"{_WORD}(?:{_WORD}|[ .]|{_COMMENT})*+"
_PLAIN_ADDRESS = re.compile(_ADDRESS)
_MAILBOX = re.compile(rf" *+(?:(?P<bare>{_ADDRESS})|(?:{_NAME})?<(?P<angled>{_ADDRESS})>) *+(?:{_COMMENT} *+)?")
_GROUP_START = re.compile(rf" *+{_NAME}: *+")
_ENCODED_WORD = re.compile(r'=\?[\w*-]++\?[bqBQ]\?[^\s?"(),:;<>@\\]*+\?=', re.ASCII)
_FIELD_END = re.compile(rb"(?<=\r\n)(?![ \t])")
_FIELD = re.compile(rb"[!-9;-~]++:[^\0\r\n]*+\r\n(?:[ \t]++[^\0\r\n \t][^\0\r\n]*+\r\n)*+")


@dataclass(frozen=True, slots=True)
class Message:
    """A message without its Bcc fields, split into the fields of its header and the rest."""

    fields: tuple[bytes, ...]
    """The fields with their line ends."""
    rest: bytes
    """The empty line and the body."""

    @classmethod
    def split(cls, content: bytes) -> Message:
        """Split a message that is not dot-stuffed, and drop its Bcc fields."""
        end = 0 if content.startswith(b"\r\n") else content.find(b"\r\n\r\n") + 2
        end = len(content) if end == 1 else end  # there is no empty line
        fields = _FIELD_END.split(content[:end])
        return cls(tuple(field for field in fields if field and _get_name(field) not in BLIND), content[end:])

    def join(self) -> bytes:
        """Return the whole message."""
        return b"".join([*self.fields, self.rest])

    def is_well_formed(self) -> bool:
        """Return True if every parser finds the same fields in the header. The other methods rely on that."""
        return all(map(_FIELD.fullmatch, self.fields))

    def find_visible(self) -> frozenset[str] | None:
        """Return the addresses in To and Cc in lower case, or None if a provider might read them differently.

        That is also the case if one of these fields is repeated, or if the message has Resent fields.
        """
        names = list(map(_get_name, self.fields))
        is_repeated = any(names.count(name) > 1 for name in VISIBLE)
        if is_repeated or any(name.startswith(b"resent-") for name in names):
            return None
        visible: list[str] = []
        for name, field in zip(names, self.fields, strict=True):
            if name in VISIBLE:
                addresses = _parse_addresses(field)
                if addresses is None:
                    return None
                visible += addresses
        return frozenset(map(str.lower, visible))

    def address_to(self, recipients: Sequence[str], visible: frozenset[str] | None) -> bytes:
        """Return the message with a header that names exactly `recipients`, which must be plain addresses.

        `visible` is the result of `find_visible`, if all of those addresses are recipients. With None, the To, Cc and
        Resent fields are renamed.
        """
        fields = list(self.fields)
        if visible is None:
            fields = [HIDDEN_PREFIX + field if _may_name_recipients(field) else field for field in fields]
            fields.append(b"To: undisclosed-recipients:;\r\n")
        blind = {address.lower(): address for address in recipients if address.lower() not in (visible or ())}
        if blind:
            fields.insert(0, b"Bcc: %b\r\n" % ",\r\n ".join(blind.values()).encode())
        return b"".join([*fields, self.rest])


def is_plain_address(address: str) -> bool:
    """Return True if an address is ASCII, needs no quotes, and cannot be mistaken for an encoded word."""
    return _PLAIN_ADDRESS.fullmatch(address) is not None and "=?" not in address


def _get_name(field: bytes) -> bytes:
    return field.partition(b":")[0].rstrip().lower()


def _may_name_recipients(field: bytes) -> bool:
    name = _get_name(field)
    return name in VISIBLE or name.startswith(b"resent-")


def _parse_addresses(field: bytes) -> list[str] | None:
    """Return the addresses in a To or Cc field, or None unless it is a plain list of mailboxes and groups."""
    if len(field) > FIELD_BYTES_MAX:
        return None
    text = field.partition(b":")[2].decode("latin-1").replace("\r\n", "").replace("\t", " ").strip(" ")
    addresses: list[str] = []
    at = 0
    in_group = False
    while at < len(text):
        group = None if in_group else _GROUP_START.match(text, at)
        if group:
            if not _is_plain_group_name(group[0]):
                return None
            at = group.end()
            in_group = True
        if mailbox := _MAILBOX.match(text, at):
            address = _read_plain_mailbox(mailbox)
            if address is None:
                return None
            addresses.append(address)
            at = mailbox.end()
        elif not (group and text.startswith(";", at)):  # only an empty group may have no mailbox
            return None
        if in_group and text.startswith(";", at):
            at += 1
            in_group = False
        if at < len(text) and text[at] != ",":
            return None
        at += 1
    return None if in_group or text.endswith(",") else addresses


def _is_plain_group_name(text: str) -> bool:
    """Return True if all parsers read the name of a group alike. Some fail at a dot in it."""
    return "." not in text and not _may_hide_address(text, "")


def _read_plain_mailbox(mailbox: re.Match[str]) -> str | None:
    """Return the address in a match of `_MAILBOX`, or None if encoded words could make a parser find another one."""
    address = mailbox["bare"] or mailbox["angled"]
    return None if "=?" in address or _may_hide_address(mailbox[0], address) else address


def _may_hide_address(text: str, own: str) -> bool:
    """Return True if a parser that decodes encoded words too early might find another address than `own` in `text`."""
    if "=?" not in text:
        return False
    if len(text) > ENCODED_NAME_MAX or "=?" in _ENCODED_WORD.sub("", text):
        return True
    try:
        decoded = b"".join(part for word in _ENCODED_WORD.findall(text) for part, _ in decode_header(word))
    except HeaderParseError:
        return True
    return any(special in decoded.lower().replace(own.lower().encode(), b"") for special in b"@<>\r\n")
