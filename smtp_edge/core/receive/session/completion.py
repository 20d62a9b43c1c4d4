"""Completes the mail of clients that may relay as a listener's settings say: domains and missing fields.

Devices and scripts write `root` or `root@web1` where a next hop demands a whole address (RFC 6409 sections 4.2 and 8).
The message is changed while it arrives and before any sink sees it, so that filters and signatures cover the result.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from smtp_edge.base.smtp.address_list import find_addresses
from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.core.receive.data.repair import add_missing
from smtp_edge.sinks.message.fields import LINE_BYTES_MAX, Field

ADDRESS_FIELDS = {
    "from", "sender", "reply-to", "to", "cc", "errors-to", "return-receipt-to", "disposition-notification-to",
    "mail-followup-to", "resent-from", "resent-sender", "resent-reply-to", "resent-to", "resent-cc", "bcc",
    "resent-bcc",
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
    id_domain: str
    """The domain of a new Message-ID. If it is empty, missing fields are not added."""

    @classmethod
    def from_settings(cls, settings: ListenerSettings, hostname: str) -> Completion | None:
        """Return the changes that a listener's settings ask for, or None if they ask for none."""
        origin = settings.origin_domain or (hostname if settings.syntax == "lenient" else "")
        if not (origin or settings.parent_domain or settings.add_missing_headers):
            return None
        return cls(origin, settings.parent_domain, hostname if settings.add_missing_headers else "")

    def find_suffix(self, address: str) -> str:
        """Return the text that an address lacks at its end, such as `@example.org`, or an empty string."""
        _, at, domain = address.rpartition('"')[2].rpartition("@")
        suffix = ""
        if not at and self.origin_domain:
            suffix = f"@{self.origin_domain}"
            domain = self.origin_domain
        has_domain = (at or suffix) and domain
        is_unqualified = "." not in domain and not domain.startswith("[")
        if self.parent_domain and has_domain and is_unqualified:
            suffix += f".{self.parent_domain}"
        return suffix

    def edit(self, sender: str, fields: Sequence[Field]) -> Sequence[Field]:
        """Return the header fields for a message with this envelope sender."""
        if self.origin_domain or self.parent_domain:
            fields = list(map(self._complete_field, fields))
        return add_missing(fields, sender, self.id_domain) if self.id_domain else fields

    def _complete_field(self, field: Field) -> Field:
        """Return a header field with each incomplete address completed, and folded if a line has become too long."""
        if field.key not in ADDRESS_FIELDS or len(field.raw) > FIELD_BYTES_MAX:
            return field
        name, _, value = field.raw.decode("utf-8", "surrogateescape").partition(":")
        pieces = [name, ":"]
        done = 0
        for address, end, certain in find_addresses(value):
            if certain and not address.startswith("=?") and (suffix := self.find_suffix(address)):
                pieces += [value[done:end], suffix]
                done = end
        if not done:
            return field
        lines = "".join([*pieces, value[done:]]).encode("utf-8", "surrogateescape").split(b"\r\n")
        folded = (line.replace(b",", b",\r\n ").rstrip() if len(line) > LINE_BYTES_MAX else line for line in lines)
        return Field(b"\r\n".join(folded))
