"""The `rewrite` sink: replaces sender addresses, in the envelope and in the header, by the lines of a file.

A file has two columns, as Postfix's canonical(5) and generic(5):

    root@web1.internal     noreply@example.org
    @web1.internal         @example.org             the same name in another domain
    @*.internal            noreply@example.org      any address below a domain

The most specific line applies: the whole address, the domain, then the patterns in their order. Addresses are replaced
once. Settings: docs/builtin-sinks.md.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from smtp_edge.applications.table_file import TableFile, join_lines
from smtp_edge.sinks.api import Message, Sink
from smtp_edge.sinks.message.fields import Field
from smtp_edge.smtp.address import SyntaxFault, parse_mailbox

SENDER_FIELDS = {
    "from", "sender", "reply-to", "resent-from", "resent-sender", "resent-reply-to", "errors-to", "mail-followup-to",
    "return-path", "return-receipt-to", "disposition-notification-to",
}  # fmt: skip
_ADDRESS = re.compile(r"""(?:"[^"\r\n]*"|(?<![^\s<>,;:()"@])[^\s<>,;:()"@]+)@[^\s<>,;:()"@]+""")
"""The lookbehind tries each word once, not once for each of its characters."""


class RewriteTable:
    """Old addresses and new ones. Pure. ValueError names the line of a mistake."""

    def __init__(self, text: str, masquerade: Sequence[str] = ()) -> None:
        self._exact: dict[str, str] = {}
        self._patterns: list[tuple[re.Pattern[str], str]] = []
        self._masquerade = tuple(domain.lower() for domain in masquerade)
        for number, line in join_lines(text):
            words = line.split()
            if len(words) != 2 or not all(map(_is_usable, words)) or "*" in words[1]:
                raise ValueError(f"line {number}: expected two columns: an address or @domain, and its replacement")
            old, new = words[0].lower(), words[1]
            if "*" in old:
                self._patterns.append((re.compile(".*".join(map(re.escape, re.split(r"\*+", old)))), new))
            else:
                self._exact.setdefault(old, new)

    def replace(self, address: str) -> str:
        """The new address; the same one if no line applies."""
        local, at, domain = address.rpartition("@")
        if not at:
            return address
        folded = address.lower()
        new = self._exact.get(folded) or self._exact.get(f"@{domain.lower()}")
        if new is None:
            forms = folded, f"@{domain.lower()}"
            new = next((new for pattern, new in self._patterns if any(map(pattern.fullmatch, forms))), None)
        if new is not None:
            return f"{local}{new}" if new.startswith("@") else new
        return f"{local}@{self._hide_host(domain)}"

    def _hide_host(self, domain: str) -> str:
        """As Postfix's masquerade_domains: the first one that fits counts."""
        for entry in self._masquerade:
            parent = entry.removeprefix("!")
            if f".{domain}".lower().endswith(f".{parent}"):
                return domain if entry != parent or domain.lower() == parent else parent
        return domain

    def replace_all(self, text: str) -> str:
        """A header field with its addresses replaced."""
        return _ADDRESS.sub(lambda found: self.replace(found[0]), text)


def _is_usable(word: str) -> bool:
    try:
        return "@" in parse_mailbox((f"x{word}" if word.startswith("@") else word).replace("*", "x"))
    except SyntaxFault:
        return False


class Rewrite(Sink):
    """ValueError for invalid settings or a mistake in the file, OSError."""

    def __init__(self, path: str = "", masquerade: Sequence[str] = ()) -> None:
        """`masquerade`: domains whose subdomains are removed: ann@web1.example.org becomes ann@example.org. With `!` in
        front they remain.
        """
        if not path and not masquerade:
            raise ValueError("path or masquerade is required")
        if isinstance(masquerade, str):
            raise ValueError('masquerade is a list of domains, as ["example.org"]')
        self._file = TableFile(Path(path), lambda text: RewriteTable(text, masquerade)) if path else None
        self._masquerade = RewriteTable("", masquerade)

    async def data(self, message: Message) -> None:
        """Replace the addresses that the table names."""
        table = self._file.current() if self._file is not None else self._masquerade
        sender = message.envelope.sender
        if sender and table.replace(sender) != sender:
            message.set_sender(table.replace(sender))
        fields = tuple(_rewrite(field, table) for field in message.fields)
        if fields != message.fields:
            message.fields = fields


def _rewrite(field: Field, table: RewriteTable) -> Field:
    """The field, folded as it was."""
    if field.name.lower() not in SENDER_FIELDS:
        return field
    text = field.raw.decode("utf-8", "surrogateescape")
    return Field(table.replace_all(text).encode("utf-8", "surrogateescape"))
