"""The `disclaimer` sink, which appends a footer to the plain text and HTML of messages.

A text part keeps its charset and transfer encoding if they can represent the footer. Otherwise plain text is converted
to UTF-8. Attachments, and text parts above `TEXT_BYTES_MAX`, are left unchanged.

Manual: docs/builtin-sinks.md.
"""

import secrets
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Literal

import structlog

from smtp_edge.base.smtp.mime.mime_parameters import MediaType
from smtp_edge.features.builtin_sinks.disclaimer.footer import (
    TEXT_BYTES_MAX,
    Footer,
    FooterAppender,
    LastTexts,
    TextPart,
    append,
    is_text,
)
from smtp_edge.sinks.api import BodyType, Message, Sink, offload
from smtp_edge.sinks.message.fields import Field, join_header
from smtp_edge.sinks.message.mime import media_type_of
from smtp_edge.sinks.message.protected_mime import Entity
from smtp_edge.sinks.message.protection import ProtectedError, Protection, Signed
from smtp_edge.sinks.message.smime import SmimeIdentity

log = structlog.get_logger()

LEFT_ALONE = ("multipart/report", "multipart/encrypted")


class NothingToAppendTo(Exception):
    """The footer cannot be added, so the message stays unchanged. The exception's text gives the reason."""


class Disclaimer(Sink):
    """A sink that appends a footer. Raises ValueError for invalid settings, or OSError for an unreadable key.

    Settings:
        text: The text that is appended.
        html: Its HTML form; empty = `text`, escaped.
        signed: For signed messages (S/MIME, PGP/MIME, DKIM, ARC): `skip` leaves them unchanged; `strip` removes the
            signatures; `annotate` keeps them and explains in `X-smtpmesh-Modified` why DKIM fails; `resign` signs
            again, and leaves a message unchanged if it cannot, as with PGP or a stranger's mail.
        certificate: PEM file of the certificate that `resign` uses for S/MIME; for DKIM a [dkim](#dkim) sink must
            follow.
        key: PEM file of that certificate's key.
    """

    def __init__(
        self,
        text: str,
        html: str = "",
        signed: Literal["skip", "strip", "annotate", "resign"] = "skip",
        certificate: str = "",
        key: str = "",
    ) -> None:
        if not text.strip():
            raise ValueError("text is empty: there is nothing to append")
        if bool(certificate) != bool(key) or (key and signed != Signed.RESIGN.value):
            raise ValueError('certificate and key must be set together, and need signed = "resign"')
        self._footer = Footer.build(text, html)
        self._choice = None if signed == "skip" else Signed(signed)
        self._key = self.watch_files(
            lambda: SmimeIdentity.load(Path(certificate), Path(key)) if key else None, certificate, key
        )

    async def data(self, message: Message) -> None:
        """Append the footer, or log why that is not possible. Raises StoreError or MailDataLost."""
        protection = await message.inspect()
        try:
            if message.envelope.body_type is BodyType.BINARY_MIME:
                raise NothingToAppendTo("it is binary")
            if not message.is_well_formed:
                raise NothingToAppendTo("its header does not end with an empty line")
            if protection.encrypted or (protection.signed and self._choice is None):
                raise NothingToAppendTo(str(protection))
            if protection.signed and message.stranger and self._choice is Signed.RESIGN:
                raise NothingToAppendTo("a stranger has signed it, and must not get our signature")
            await self._append(message, protection)
        except (NothingToAppendTo, ProtectedError) as reason:
            # Event disclaimer.left_alone: A message has no part to which the text can be appended.
            log.info("disclaimer.left_alone", sender=message.envelope.sender, reason=str(reason))

    async def _append(self, message: Message, protection: Protection) -> None:
        """Add the footer to a message of one part or several. Raises NothingToAppendTo or ProtectedError."""
        media_type = media_type_of(message.fields)
        if self._choice is Signed.ANNOTATE and (media_type.kind == "multipart/signed" or protection.opaque):
            await self._put_beside(message)
            return
        entity = await message.entity()
        media_type = media_type_of(entity.fields)
        if media_type.kind.startswith("multipart/"):
            if media_type.kind in LEFT_ALONE:
                raise NothingToAppendTo(media_type.kind)
            await self._replace(message, self._through(entity, media_type), protection, entity.fields)
            return
        part = await offload(append, await _read_text(entity), self._footer)
        if part is None:
            raise NothingToAppendTo("its charset or transfer encoding is unknown, or not what it says")
        await self._replace(message, part.body, protection, part.fields)

    async def _replace(
        self, message: Message, body: bytes | AsyncIterator[bytes], protection: Protection, fields: tuple[Field, ...]
    ) -> None:
        """Give the message a new body that `fields` describe, and treat a signature as the setting `signed` says."""
        content = None if fields == (await message.entity()).fields else {item.name: _value(item) for item in fields}
        choice = self._choice if protection.signed else None
        await message.replace_body(body, signed=choice, key=self._key.value, content=content, reason="disclaimer added")

    async def _through(self, entity: Entity, media_type: MediaType) -> AsyncIterator[bytes]:
        """Yield a multipart body with the footer added. Raises NothingToAppendTo at the end if no part got it."""
        last_texts = LastTexts(media_type)
        async with aclosing(entity.body()) as chunks:
            async for chunk in chunks:
                await offload(last_texts.feed, chunk)
        appender = FooterAppender(media_type, self._footer, last_texts.finish())
        async with aclosing(entity.body()) as chunks:
            async for chunk in chunks:
                yield await offload(appender.feed, chunk)
        yield await offload(appender.finish)
        if not appender.added:
            raise NothingToAppendTo("it has no text part")

    async def _put_beside(self, message: Message) -> None:
        """Add the footer to a signed message without breaking its signature.

        The signed content becomes the first part of a new multipart, and the footer becomes the second part.
        """
        boundary = f"smtpmesh-{secrets.token_hex(16)}"
        header = join_header(tuple(field for field in message.fields if field.key.startswith("content-")))

        async def both() -> AsyncIterator[bytes]:
            yield f"--{boundary}\r\n".encode() + header
            async with aclosing(message.body()) as chunks:
                async for chunk in chunks:
                    yield chunk
            own = append(TextPart((Field(b"Content-Type: text/plain; charset=us-ascii\r\n"),), b""), self._footer)
            assert own is not None
            yield f"\r\n--{boundary}\r\n".encode() + join_header(own.fields) + own.body + f"--{boundary}--\r\n".encode()

        content = {"Content-Type": f'multipart/mixed; boundary="{boundary}"'}
        await message.replace_body(both(), signed=Signed.ANNOTATE, content=content, reason="disclaimer added")


async def _read_text(entity: Entity) -> TextPart:
    """Read the text of a single-part message. Raises NothingToAppendTo if it is not text or is too large."""
    if not is_text(entity.fields):
        raise NothingToAppendTo(f"it is {media_type_of(entity.fields).kind}")
    text = bytearray()
    async with aclosing(entity.body()) as chunks:
        async for chunk in chunks:
            text += chunk
            if len(text) > TEXT_BYTES_MAX:
                raise NothingToAppendTo(f"its text is larger than {TEXT_BYTES_MAX} bytes")
    return TextPart(entity.fields, bytes(text))


def _value(field: Field) -> str:
    """Return the value of a header field with its line folding intact."""
    text = field.raw.partition(b":")[2].decode("utf-8", "surrogateescape")
    return text.removesuffix("\r\n").strip(" \t")
