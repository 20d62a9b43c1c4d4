"""The packets of milter protocol version 6, as Sendmail's mfdef.h defines them. This module does no I/O.

    packet = length (4 bytes, of what follows), command (1 byte), payload; strings end in NUL

Each packet from a filter is decoded into one of the values here. After a `MilterError` the connection is unusable.
"""

import enum
import re
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field

from smtp_edge.reply import Reply

VERSION = 6
VERSION_MIN = 2
"""The oldest version of the milter protocol that is accepted. Filters no longer use older versions."""
BODY_BYTES_MAX = 65535
"""The largest payload of a BODY packet, which is what libmilter accepts by default."""
PACKET_BYTES_MAX = 1024 * 1024 + 1
"""The largest packet that is accepted from a filter. The protocol cannot negotiate a larger size."""
LENGTH_BYTES = 4


class MilterError(Exception):
    """The filter is down or violates the protocol. The exception's text gives the reason."""


class MilterCommand(enum.Enum):
    """Commands from the MTA to the filter."""

    OPTIONS = b"O"
    MACROS = b"D"
    CONNECT = b"C"
    HELO = b"H"
    MAIL = b"M"
    RCPT = b"R"
    DATA = b"T"
    HEADER = b"L"
    EOH = b"N"
    """Marks the end of the header."""
    BODY = b"B"
    END = b"E"
    """Marks the end of the message."""
    ABORT = b"A"
    """Tells the filter to forget the message, but not the client."""
    QUIT = b"Q"

    __hash__ = object.__hash__  # that of Enum is Python code, and is called several times for each header field


class MilterAction(enum.IntFlag):
    """Flags for the kinds of change that a milter may make to a message (SMFIF_* in libmilter)."""

    ADD_HEADERS = 0x1
    CHANGE_BODY = 0x2
    ADD_RECIPIENT = 0x4
    DELETE_RECIPIENT = 0x8
    CHANGE_HEADERS = 0x10
    QUARANTINE = 0x20
    CHANGE_SENDER = 0x40
    ADD_RECIPIENT_PARAMETERS = 0x80
    SET_MACROS = 0x100


OFFERED = (
    MilterAction.ADD_HEADERS
    | MilterAction.CHANGE_BODY
    | MilterAction.CHANGE_HEADERS
    | MilterAction.ADD_RECIPIENT
    | MilterAction.DELETE_RECIPIENT
    | MilterAction.CHANGE_SENDER
    | MilterAction.QUARANTINE
    | MilterAction.SET_MACROS
)
"""The changes that filters may make. Adding recipients with ESMTP parameters is not supported."""


class MilterStep(enum.IntFlag):
    """Flags that a milter negotiates (SMFIP_* in libmilter).

    Most flags name a command that the milter does not want to receive, or will not answer.
    """

    NO_CONNECT = 0x1
    NO_HELO = 0x2
    NO_MAIL = 0x4
    NO_RCPT = 0x8
    NO_BODY = 0x10
    NO_HEADERS = 0x20
    NO_EOH = 0x40
    NO_REPLY_HEADER = 0x80
    NO_UNKNOWN = 0x100
    NO_DATA = 0x200
    SKIP = 0x400
    REJECTED_RECIPIENTS = 0x800
    NO_REPLY_CONNECT = 0x1000
    NO_REPLY_HELO = 0x2000
    NO_REPLY_MAIL = 0x4000
    NO_REPLY_RCPT = 0x8000
    NO_REPLY_DATA = 0x10000
    NO_REPLY_UNKNOWN = 0x20000
    NO_REPLY_EOH = 0x40000
    NO_REPLY_BODY = 0x80000
    LEADING_SPACE = 0x100000


STEPS = MilterStep(0x1FFFFF)
"""The protocol flags that are offered to milters. Only the flags that request larger packets are left out."""


class MilterStage(enum.IntEnum):
    """The stages of a session at which a filter can ask for macros (SMFIM_)."""

    CONNECT = 0
    HELO = 1
    MAIL = 2
    RCPT = 3
    DATA = 4
    END = 5
    EOH = 6


# -- from the filter --------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Options:
    """The content of an option negotiation packet (OPTNEG), which both sides send."""

    version: int
    actions: MilterAction
    steps: MilterStep
    macros: tuple[tuple[MilterStage, tuple[str, ...]], ...] = ()
    """The macro names, without braces, that the filter wants at each stage instead of the defaults (SETSYMLIST)."""


class Plain(enum.Enum):
    """The answers of a milter that consist of a single command byte, such as CONTINUE or REJECT."""

    SHUTDOWN = b"4"
    ACCEPT = b"a"
    CONTINUE = b"c"
    DISCARD = b"d"
    CONN_FAIL = b"f"
    PROGRESS = b"p"
    REJECT = b"r"
    SKIP = b"s"
    TEMPFAIL = b"t"


@dataclass(frozen=True, slots=True)
class ReplyCode:
    """A filter's refusal with an SMTP reply (4yz or 5yz) that the filter chose."""

    reply: Reply


@dataclass(frozen=True, slots=True)
class AddHeader:
    """A filter's request to add a header field below all others."""

    name: bytes
    value: bytes


@dataclass(frozen=True, slots=True)
class InsertHeader:
    """A filter's request to insert a header field. Index 0 is above this node's Received header, and 1 below it."""

    index: int
    name: bytes
    value: bytes


@dataclass(frozen=True, slots=True)
class ChangeHeader:
    """A milter's request to change the `index`-th header field called `name`, counting from 1.

    An empty value deletes the field.
    """

    index: int
    name: bytes
    value: bytes


@dataclass(frozen=True, slots=True)
class AddRecipient:
    """A filter's request to add a recipient, with optional ESMTP parameters."""

    address: bytes
    parameters: bytes = b""


@dataclass(frozen=True, slots=True)
class DeleteRecipient:
    """A filter's request to remove a recipient, named as in the RCPT command."""

    address: bytes


@dataclass(frozen=True, slots=True)
class ChangeSender:
    """A filter's request to change the envelope sender, with optional ESMTP parameters."""

    address: bytes
    parameters: bytes = b""


@dataclass(frozen=True, slots=True)
class ReplaceBody:
    """One chunk of a replacement body. The first chunk replaces the old body, and later ones are appended."""

    chunk: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class QuarantineMessage:
    """A filter's request to hold the message for the operator."""

    reason: bytes


Modification = (
    AddHeader
    | InsertHeader
    | ChangeHeader
    | AddRecipient
    | DeleteRecipient
    | ChangeSender
    | ReplaceBody
    | QuarantineMessage
)
Answer = Options | Plain | ReplyCode | Modification


def size_bytes(change: Modification) -> int:
    """Return the size in bytes of the names and values in a change that a milter has requested."""
    match change:
        case ReplaceBody(chunk):
            return len(chunk)
        case AddHeader(name, value) | InsertHeader(_, name, value) | ChangeHeader(_, name, value):
            return len(name) + len(value)
        case AddRecipient(address, parameters) | ChangeSender(address, parameters):
            return len(address) + len(parameters)
        case DeleteRecipient(text) | QuarantineMessage(text):
            return len(text)


# -- to the filter -----------------------------------------------------------------------------------------------------


def encode(command: MilterCommand, payload: bytes = b"") -> bytes:
    """Encode a command and its payload as one milter packet."""
    return struct.pack(">I", len(payload) + 1) + command.value + payload


def encode_macros(command: MilterCommand, macros: Sequence[tuple[str, str]]) -> bytes:
    """Encode the packet that defines the macros for the next `command`. Names longer than a letter get braces."""
    texts = (text for name, value in macros for text in (name if len(name) == 1 else f"{{{name}}}", value))
    return encode(MilterCommand.MACROS, command.value + build_texts(*texts))


def build_options(actions: MilterAction) -> bytes:
    """Build the negotiation packet that offers `actions` to a filter."""
    return encode(MilterCommand.OPTIONS, struct.pack(">III", VERSION, actions, STEPS))


def build_texts(*texts: str | bytes) -> bytes:
    """Build a payload of NUL-terminated strings. A string that contains a NUL is cut off there."""
    raw = [text if isinstance(text, bytes) else text.encode("utf-8", "surrogateescape") for text in texts]
    return b"".join([text.partition(b"\0")[0] + b"\0" for text in raw])


def build_connect(name: str, address: str, port: int) -> bytes:
    """Build the payload of a CONNECT packet for a client.

    An invalid address is sent as "unknown family", which some filters treat as a local client.
    """
    address = address.partition("%")[0]  # drop the zone of a link-local address
    if not re.fullmatch(r"[0-9.]+|[0-9A-Fa-f:.]+", address):
        return build_texts(name) + b"U"
    family = b"6" if ":" in address else b"4"
    return build_texts(name) + family + struct.pack(">H", port) + build_texts(address)
