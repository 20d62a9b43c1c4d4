"""The `header_checks` sink, which looks up each header field in tables as Postfix's header_checks(5) describes.

The key is the whole field, with LF between the lines of a folded one. Encoded words are not decoded. The fields of
MIME parts and attached messages can refuse, hold or discard a message, but are never edited, because that would change
the body and break its signatures.

Settings: docs/checks.md.
"""

import asyncio
import secrets
from collections.abc import Iterator, Sequence
from contextlib import aclosing

import structlog

from smtp_edge.base.runtime.outside_server import blame_refusal
from smtp_edge.base.smtp.headers.mailboxes import find_mailboxes
from smtp_edge.base.smtp.headers.stranger_mark import mark_authors
from smtp_edge.base.smtp.mime.mime_parameters import MediaType, parse_media_type, split_sections
from smtp_edge.features.builtin_sinks.actions import (
    LOOKUP_FAILED,
    MISCONFIGURED,
    Effects,
    build_refusal,
    has_hold,
    parse_field,
    split_action,
    split_status,
    to_printable,
)
from smtp_edge.sinks.api import LookupFailed, Message, Reject, Sink, Tables, Verdict
from smtp_edge.sinks.message.fields import Field, join_header
from smtp_edge.sinks.message.mime import DELIMITER_BYTES_MAX, DEPTH_MAX, PieceKind, Walker, is_content, media_type_of

log = structlog.get_logger()

PARTS_MAX = 10_000
PART_HEADERS_BYTES_MAX = 4 * 1024 * 1024
"""Most bytes in the headers of all parts of a message."""
FEED_BYTES = 16 * 1024
"""Other sessions get to run after each piece of this size, while a body is searched for parts."""
TOO_COMPLEX = Reject("the MIME structure of the message is too complex to be checked", 550, "5.6.0")
EDITS = ("IGNORE", "STRIP", "REPLACE", "PREPEND")
LAST_ACTIONS = ("DISCARD", "REDIRECT", "PASS")
"""The actions after which no further field is checked."""


class TooComplex(Exception):
    """A message exceeds a limit on its parts, so that some of their header fields would go unchecked."""


class HeaderChecks(Sink):
    """A sink that refuses, holds or edits mail by its header fields. Raises ValueError for bad settings, or OSError.

    Settings:
        tables: The tables for the message's header.
        mime_tables: The tables for the headers of MIME parts and attached messages, for example to refuse file names.
            If set, they also get the message's `Content-` fields and `MIME-Version`.
        remove: Names of fields that are always removed.
        own_mail: Also edit the header of [bounces and the mail of sinks](mail-flow.md), which are never
            refused or held.
        strangers: Let an action change the From address of a [stranger's](glossary.md#other-words) mail too.
    """

    def __init__(
        self,
        tables: str | Sequence[str] = (),
        mime_tables: str | Sequence[str] = (),
        remove: Sequence[str] = (),
        own_mail: bool = False,
        strangers: bool = False,
    ) -> None:
        self._spares_strangers = not strangers
        self.takes_own_mail = own_mail
        self._tables = Tables(tables)
        self._mime_tables = Tables(mime_tables)
        self.watched_files = (*self._tables.watched_files, *self._mime_tables.watched_files)
        self.quarantines = has_hold(self._tables, self._mime_tables)
        self._removed = frozenset(name.lower().removesuffix(":") for name in remove)
        if not (self._tables or self._mime_tables or self._removed):
            raise ValueError("tables, mime_tables or remove is required")

    async def data(self, message: Message) -> Verdict | None:
        """Carry out the action for each header field, from the top."""
        try:
            return await self._check(message)
        except LookupFailed as error:
            blame_refusal(error)
            return LOOKUP_FAILED
        except TooComplex:
            return TOO_COMPLEX

    async def _check(self, message: Message) -> Verdict | None:
        """Apply the actions for the header, and then for the headers of parts. Raises LookupFailed or TooComplex."""
        effects = Effects()
        edited: list[Field] = []
        ended = False
        for field, result in zip(message.fields, await self._look_up(message.fields), strict=True):
            word, text = split_action("" if ended or result is None else result)
            if word in EDITS:
                edited += self._spare_stranger(message, field, _edit(field, word, text))
                continue
            if (refusal := _act(word, text, effects)) is not None:
                return refusal
            edited.append(field)
            ended = ended or word in LAST_ACTIONS
        if self._mime_tables and not ended:
            refusal = await self._check_parts(message, effects)
            if refusal is not None:
                return refusal
        fields = tuple(field for field in edited if field.key not in self._removed)
        if fields != message.fields:
            message.fields = fields
        return effects.apply(message)

    def _spare_stranger(self, message: Message, field: Field, edited: list[Field]) -> list[Field]:
        """Return the `edited` fields, unless they give a stranger another From address. The old one is then marked."""
        is_spared = message.stranger and self._spares_strangers and not self.is_for_named_clients
        if not is_spared or _list_authors(edited) <= _list_authors([field]):
            return edited
        return [*map(Field, mark_authors(join_header(message.fields))), field]

    async def _check_parts(self, message: Message, effects: Effects) -> Verdict | None:
        """Record the actions for the header fields of MIME parts, except edits. Return a refusal if there is one."""
        fields = await _find_parts(message)
        keys = [_build_key(field) for field in fields]
        keys += filter(None, map(_build_joined_key, (*message.fields, *fields)))
        for result in await self._mime_tables.lookup_each(keys):
            word, text = split_action(result or "")
            refusal = None if word in EDITS else _act(word, text, effects)
            if refusal is not None:
                return refusal
            if word in LAST_ACTIONS:
                break
        return None

    async def _look_up(self, fields: Sequence[Field]) -> list[str | None]:
        """Return the result for each field of the message's own header. MIME fields go to `mime_tables` if set."""
        is_mime = [bool(self._mime_tables) and (is_content(each) or each.is_named("mime-version")) for each in fields]
        plain_keys = [_build_key(field) for field, mime in zip(fields, is_mime, strict=True) if not mime]
        mime_keys = [_build_key(field) for field, mime in zip(fields, is_mime, strict=True) if mime]
        plain_results = iter(await self._tables.lookup_each(plain_keys))
        mime_results = iter(await self._mime_tables.lookup_each(mime_keys))
        return [next(mime_results if mime else plain_results) for mime in is_mime]


class PartScanner:
    """Finds the header fields of the parts and attached messages in a body that arrives in pieces.

    Its methods raise TooComplex.
    """

    def __init__(self, media_type: MediaType, depth: int = 0) -> None:
        if depth > DEPTH_MAX:
            raise TooComplex
        _check_boundary(media_type)
        self._depth = depth
        self._after_empty_header = False
        self._inner: PartScanner | None = None
        # An attached message has the form of a part, so it is read as the only part of an imagined multipart.
        boundary = secrets.token_hex(16) if _is_message(media_type) else ""
        self._walker = Walker(
            MediaType("multipart/mixed", {"boundary": boundary}) if boundary else media_type, opaque=()
        )
        if boundary:
            self._walker.feed(f"--{boundary}\r\n".encode())

    def feed(self, chunk: bytes | None) -> Iterator[tuple[Field, ...]]:
        """Yield the header of each part that is complete with this chunk. None marks the end of the body."""
        pieces = self._walker.finish() if chunk is None else self._walker.feed(chunk)
        for piece in pieces:
            if piece.kind is PieceKind.BODY and self._after_empty_header:  # the walker has given up on a long header
                raise TooComplex
            self._after_empty_header = piece.kind is PieceKind.HEAD and not piece.raw
            if piece.fields or piece.kind is PieceKind.HEAD:
                _check_boundary(media_type_of(piece.fields))
                yield piece.fields
            if piece.kind is PieceKind.HEAD:
                self._begin_part(piece.fields, in_digest=piece.inside[-1].kind == "multipart/digest")
            elif self._inner is not None and piece.kind is not PieceKind.RAW:
                yield from self._inner.feed(piece.raw if piece.kind is PieceKind.BODY else None)

    def _begin_part(self, fields: tuple[Field, ...], *, in_digest: bool) -> None:
        """Prepare for the body of a part, which is searched in turn if it is an attached message."""
        media_type = media_type_of(fields)
        if media_type.boundary:  # it is nested too deeply
            raise TooComplex
        if in_digest and not any(field.is_named("content-type") for field in fields):  # RFC 2046 section 5.1.5
            media_type = MediaType("message/rfc822", {})
        self._inner = PartScanner(media_type, self._depth + 1) if _is_message(media_type) else None


async def _find_parts(message: Message) -> list[Field]:
    """Return the header fields of all parts and attached messages. Raises TooComplex."""
    media_type = media_type_of(message.fields)
    if not (media_type.kind.startswith("multipart/") or _is_message(media_type)):
        return []
    scanner = PartScanner(media_type)
    headers: list[tuple[Field, ...]] = []
    size_bytes = 0
    async with aclosing(message.body()) as chunks:
        async for chunk in chunks:
            for at in range(0, len(chunk), FEED_BYTES):
                for header in scanner.feed(chunk[at : at + FEED_BYTES]):
                    headers.append(header)
                    size_bytes += sum(len(field.raw) for field in header)
                if len(headers) > PARTS_MAX or size_bytes > PART_HEADERS_BYTES_MAX:
                    raise TooComplex
                await asyncio.sleep(0)
    return [field for header in (*headers, *scanner.feed(None)) for field in header]


def _is_message(media_type: MediaType) -> bool:
    return media_type.kind in ("message/rfc822", "message/global")


def _build_key(field: Field) -> str:
    value = field.raw.partition(b":")[2].replace(b"\r\n", b"\n").removesuffix(b"\n")
    return f"{field.name}:{value.decode('utf-8', 'surrogateescape')}"


def _build_joined_key(field: Field) -> str:
    """Return a key with the decoded values of a field's extended parameters (RFC 2231), or "" if it has none.

    A long file name is split at any place, so that no pattern could find its extension in the field as it is written.
    """
    if field.key not in ("content-type", "content-disposition") or b"*" not in field.raw:
        return ""
    keyword, *sections = split_sections(field.value)
    extended = [section.raw for section in sections if section.suffix]
    decoded = parse_media_type(";".join([keyword.raw, *extended]))
    parameters = "".join(f'; {name}="{value}"' for name, value in decoded.parameters.items())
    return f"{field.name}: {decoded.kind}{parameters}" if parameters else ""


def _check_boundary(media_type: MediaType) -> None:
    """Raise TooComplex if a boundary is too long for its delimiter lines to be recognised."""
    if len(f"--{media_type.boundary}--".encode("utf-8", "surrogateescape")) > DELIMITER_BYTES_MAX:
        raise TooComplex


def _edit(field: Field, word: str, text: str) -> list[Field]:
    """Return the fields that take the place of a field after one of the `EDITS`."""
    if word in ("IGNORE", "STRIP"):
        return []
    try:
        new = parse_field(text)
    except ValueError as error:
        log.warning("action.ignored", action=word, reason=to_printable(str(error)))
        return [field]
    return [new] if word == "REPLACE" else [new, field]


def _list_authors(fields: Sequence[Field]) -> set[str]:
    return set(find_mailboxes(field.value for field in fields if field.key == "from"))


def _act(word: str, text: str, effects: Effects) -> Verdict | None:
    """Record an action that is about the whole message, or return the refusal that it calls for."""
    if word == "REJECT":
        status, reason = split_status(text, "5.7.1")
        return build_refusal(451 if status[0] == "4" else 550, status, reason or "message content rejected")
    if word in ("", "DUNNO", "OK", "PASS") or effects.record(word, text):
        return None
    # Event header_checks.unknown_action: A table has an action that the sink does not know.
    log.error("header_checks.unknown_action", action=to_printable(word))
    return MISCONFIGURED
