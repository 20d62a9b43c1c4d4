"""Decodes the packets that a milter sends into the classes that `wire.py` defines.

Invalid packets raise MilterError.
"""

import re
import struct

from smtp_edge.features.builtin_sinks.milter.wire import (
    LENGTH_BYTES,
    PACKET_BYTES_MAX,
    AddHeader,
    AddRecipient,
    Answer,
    ChangeHeader,
    ChangeSender,
    DeleteRecipient,
    InsertHeader,
    MilterAction,
    MilterError,
    MilterStage,
    MilterStep,
    Options,
    Plain,
    QuarantineMessage,
    ReplaceBody,
    ReplyCode,
)
from smtp_edge.reply import Reply

_LINE = re.compile(r"([45]\d\d)(?:[- ](?:([45]\.\d{1,3}\.\d{1,3})(?: |$))?(.*))?")
_PLAIN = {plain.value: plain for plain in Plain}


def decode_length(prefix: bytes) -> int:
    """Decode a packet's length prefix. The length includes the command byte. Raises MilterError."""
    (length,) = struct.unpack(">I", prefix)
    if not 1 <= length <= PACKET_BYTES_MAX:
        raise MilterError(f"a packet of {length} bytes")
    return int(length)


def decode(packet: bytes) -> Answer:
    """Decode one packet from a filter, given without its length prefix. Raises MilterError."""
    kind = packet[:1]
    payload = packet[1:]
    plain = _PLAIN.get(kind)
    if plain is not None:
        return plain
    match kind:
        case b"O":
            return _decode_options(payload)
        case b"y":
            return ReplyCode(_decode_reply(payload))
        case b"h":
            return AddHeader(*_texts(kind, payload, 2, 2))
        case b"i":
            return InsertHeader(_index(kind, payload), *_texts(kind, payload[4:], 2, 2))
        case b"m":
            return ChangeHeader(_index(kind, payload), *_texts(kind, payload[4:], 2, 2))
        case b"+" | b"2":
            return AddRecipient(*_texts(kind, payload, 1, 2 if kind == b"2" else 1))
        case b"-":
            return DeleteRecipient(*_texts(kind, payload, 1, 1))
        case b"e":
            return ChangeSender(*_texts(kind, payload, 1, 2))
        case b"b":
            return ReplaceBody(payload)
        case b"q":
            return QuarantineMessage(*_texts(kind, payload, 1, 1))
        case _:
            raise MilterError(f"a packet of an unknown kind, {kind!r}")


def _index(kind: bytes, payload: bytes) -> int:
    if len(payload) < LENGTH_BYTES:
        raise MilterError(f"a packet {kind!r} without its number")
    return int.from_bytes(payload[:4], "big")


def _texts(kind: bytes, payload: bytes, least: int, most: int) -> list[bytes]:
    """Split a payload into its NUL-terminated strings. Raises MilterError unless there are `least` to `most`."""
    *texts, rest = payload.split(b"\0")
    if rest or not least <= len(texts) <= most:
        raise MilterError(f"a packet {kind!r} with an invalid payload")
    return texts


def _decode_options(payload: bytes) -> Options:
    if len(payload) < 12:
        raise MilterError("an answer to OPTNEG that is too short")
    version, actions, steps = struct.unpack(">III", payload[:12])
    return Options(version, MilterAction(actions), MilterStep(steps), tuple(_decode_macros(payload[12:])))


def _decode_macros(rest: bytes) -> list[tuple[MilterStage, tuple[str, ...]]]:
    """Decode the lists of macros that a filter wants: each is a stage's number and a string. Raises MilterError."""
    lists: list[tuple[MilterStage, tuple[str, ...]]] = []
    while rest:
        number = rest[:4]
        names, end, after = rest[4:].partition(b"\0")
        stage = int.from_bytes(number, "big")
        if len(number) < 4 or not end or stage > max(MilterStage):
            raise MilterError("an answer to OPTNEG with invalid macro lists")
        words = names.decode("ascii", "replace").replace(",", " ").split()
        lists.append((MilterStage(stage), tuple(word.strip("{}") for word in words)))
        rest = after
    return lists


def _decode_reply(payload: bytes) -> Reply:
    """Parse a filter's own SMTP reply, such as `550 5.7.1 text`. All its lines must have the same code."""
    matches = [_LINE.fullmatch(line) for line in payload.rstrip(b"\0\r\n").decode("utf-8", "replace").splitlines()]
    lines = [match.groups("") for match in matches if match is not None]
    codes = {code for code, _, _ in lines}
    if len(lines) != len(matches) or len(codes) != 1:
        raise MilterError(f"an invalid reply: {payload[:80]!r}")
    text = "\n".join(_printable(words.replace("%%", "%")) for _, _, words in lines)  # libmilter wants % doubled
    code, status, _ = lines[0]
    try:
        return Reply(int(code), text, status)
    except ValueError as error:
        raise MilterError(f"an invalid reply: {error}") from None


def _printable(text: str) -> str:
    return "".join(character if " " <= character <= "~" else "?" for character in text)
