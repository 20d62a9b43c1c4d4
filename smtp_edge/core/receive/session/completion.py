"""Completes the addresses in mail from clients that may relay, and removes a Bcc field that they have left in.

Devices and scripts write `root` or `root@web1` where a next hop demands a whole address (RFC 6409 sections 4.2 and 8).
The message is changed before any sink sees it, so that a DKIM signature covers the result.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from smtp_edge.base.smtp.address_list import find_addresses
from smtp_edge.base.storage.spool import SpoolWriter
from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.envelope import MailData
from smtp_edge.sinks.message.fields import LINE_BYTES_MAX, Field
from smtp_edge.sinks.message.message import Content, parse_header, rewrite
from smtp_edge.sinks.message.new_body import remove

BLIND_FIELDS = frozenset({"bcc", "resent-bcc"})
ADDRESS_FIELDS = BLIND_FIELDS | {
    "from", "sender", "reply-to", "to", "cc", "errors-to", "return-receipt-to", "disposition-notification-to",
    "mail-followup-to", "resent-from", "resent-sender", "resent-reply-to", "resent-to", "resent-cc",
}  # fmt: skip
FIELD_BYTES_MAX = 64 * 1024
"""A longer header field is left as it is, because reading it would hold up other sessions."""


@dataclass(frozen=True, slots=True)
class Completion:
    """The changes that one listener makes. An empty domain means that such addresses stay as they are."""

    origin_domain: str
    """The domain for an address that has none."""
    parent_domain: str
    """The domain that is appended to a domain without a dot."""
    remove_bcc: bool

    @classmethod
    def from_settings(cls, settings: ListenerSettings, hostname: str) -> Completion | None:
        """Return the changes that a listener's settings ask for, or None if they ask for none."""
        origin = settings.origin_domain or (hostname if settings.syntax == "lenient" else "")
        remove_bcc = settings.add_missing_headers if settings.remove_bcc is None else settings.remove_bcc
        if not (origin or settings.parent_domain or remove_bcc):
            return None
        return cls(origin, settings.parent_domain, remove_bcc)

    def find_suffix(self, address: str) -> str:
        """Return the text that an address lacks at its end, such as `@example.org`, or an empty string."""
        _, at, domain = address.rpartition('"')[2].rpartition("@")
        suffix = ""
        if not at and self.origin_domain:
            suffix, domain = f"@{self.origin_domain}", self.origin_domain
        if (at or suffix) and self.parent_domain and domain and "." not in domain and not domain.startswith("["):
            suffix += f".{self.parent_domain}"
        return suffix

    def concerns(self, data: MailData) -> bool:
        """Return False if `apply` would certainly leave the message as it is."""
        if not data.header.endswith(b"\r\n\r\n"):  # the header is not completely in memory
            return True
        fields = parse_header(data.header)[0].fields
        return self._edit(fields) != fields

    async def apply(self, data: MailData, begin_file: Callable[[], SpoolWriter]) -> MailData:
        """Return the message with its new header. Raises OSError, StoreError or MailDataLost.

        The spool file of `data` is deleted unless `data` itself is returned.
        """
        try:
            content = await Content.load(data)
            fields = self._edit(content.header.fields)
            if fields == content.header.fields:
                return data
            edited = await rewrite(content, fields, begin_file)
        except BaseException:
            await remove(data)
            raise
        await remove(data)
        return edited

    def _edit(self, fields: tuple[Field, ...]) -> tuple[Field, ...]:
        if self.remove_bcc:
            fields = tuple(field for field in fields if field.name.lower() not in BLIND_FIELDS)
        if self.origin_domain or self.parent_domain:
            fields = tuple(map(self._complete_field, fields))
        return fields

    def _complete_field(self, field: Field) -> Field:
        if field.name.lower() not in ADDRESS_FIELDS or len(field.raw) > FIELD_BYTES_MAX:
            return field
        name, _, value = field.raw.decode("utf-8", "surrogateescape").partition(":")
        pieces, done = [name, ":"], 0
        for address, end, certain in find_addresses(value):
            if certain and not address.startswith("=?") and (suffix := self.find_suffix(address)):
                pieces += [value[done:end], suffix]
                done = end
        if not done:
            return field
        lines = "".join([*pieces, value[done:]]).encode("utf-8", "surrogateescape").split(b"\r\n")
        folded = (line.replace(b",", b",\r\n ").rstrip() if len(line) > LINE_BYTES_MAX else line for line in lines)
        return Field(b"\r\n".join(folded))
