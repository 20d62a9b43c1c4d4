"""Parses the text of an aliases(5) file into entries. This module does no I/O.

    name: target, target            a line that begins with a blank continues the one above it
    "quoted name": "Ann" <ann@example.org>, \\root

Names and targets are read as postalias(1) reads them. Comments in parentheses, display names and backslashes are
dropped, and if several entries have the same name, the first one counts. Unlike in Postfix, a name may have a domain or
be a pattern such as `@domain`. A target that is a program, a file or an included list is an error, because this node
cannot deliver to it.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass

from router.addresses import canonical_address, split_address, unquote
from smtp_edge.base.smtp.address import SyntaxFault, parse_mailbox, quote_local
from smtp_edge.config.files.tables import TableError, split_lines

TARGETS_MAX = 10_000
"""Most addresses that one alias may expand to."""
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|\\.|[^"\\:,()<>]+|.', re.DOTALL)
"""Matches a quoted string, a backslash with the character after it, a run of plain text, or one special character."""
_UNSUPPORTED = {
    "|": "a program; this node does not run programs",
    "/": "a file; this node does not append to files",
    ":include:": "a list in a file; write its addresses here",
}


class AliasError(TableError):
    """The alias file has a mistake, or an alias expands to too many addresses."""


@dataclass(frozen=True, slots=True)
class AliasEntry:
    """One entry of an alias file: a name, and the addresses that its mail is forwarded to."""

    line: int
    name: str
    """The alias in canonical form: a name without a domain, an address, or a parsed pattern such as `*@domain`."""
    targets: tuple[str, ...]
    """The addresses that the alias expands to. A target without a domain is in the alias's own domain."""


def parse_entries(text: str) -> Iterator[AliasEntry]:
    """Yield the entries of an alias file in order. Raises TableError."""
    for entry in split_lines(text):
        line = entry.number
        tokens = _TOKEN.findall(entry.text.replace("\n", " "))
        if ":" not in tokens:
            raise AliasError(f"line {line}: expected `name: target, target`")
        colon = tokens.index(":")
        written = "".join(tokens[:colon]).strip()
        is_pattern = has_domain(written) or written.startswith(("*.", "."))
        if written in ("", "@") or not (is_pattern or _is_name(written)):
            raise AliasError(f"line {line}: {written!r} is neither a name nor an address nor @domain")
        name = entry.parse_pattern(written) if is_pattern else canonical_address(written)
        targets = tuple(_parse_target(line, target) for target in _split(tokens[colon + 1 :]))
        if not 0 < len(targets) <= TARGETS_MAX:
            raise AliasError(f"line {line}: {name} has {len(targets) or 'no'} targets")
        yield AliasEntry(line, name, targets)


def has_domain(address: str) -> bool:
    """Return True if a name or a target has an `@` outside of quotes."""
    _, at, _ = split_address(address)
    return bool(at)


def _split(tokens: list[str]) -> Iterator[str]:
    """Yield the comma-separated targets in `tokens`, without comments in parentheses."""
    depth = 0
    target = ""
    for token in tokens:
        if token == "(":
            depth += 1
        elif token == ")" and depth:
            depth -= 1
        if depth or token == ")":
            continue
        if token == ",":
            if target.strip():
                yield target.strip()
            target = ""
        else:
            target += token
    if target.strip():
        yield target.strip()


def _parse_target(line: int, text: str) -> str:
    """Return the address in one target of an alias. Raises AliasError, which names `line`."""
    bare = text.strip('"')
    reason = next((reason for begin, reason in _UNSUPPORTED.items() if bare.lower().startswith(begin)), "")
    if reason:
        raise AliasError(f"line {line}: {text} is {reason}")
    tokens = _TOKEN.findall(text)
    if tokens[-1] == ">" and "<" in tokens:
        tokens = tokens[len(tokens) - tokens[::-1].index("<") : -1]
    address = "".join(token.removeprefix("\\") for token in tokens).strip()
    if address.startswith("@"):  # a source route (RFC 5321 section 4.1.2)
        address = address.partition(":")[2]
    local, at, domain = split_address(address)
    try:
        local = quote_local(unquote(local)) if local.startswith('"') else local
        return parse_mailbox(f"{local}@{domain}") if at else parse_mailbox(f"{local}@domain").removesuffix("@domain")
    except SyntaxFault:
        raise AliasError(f"line {line}: {text!r} is not an address") from None


def _is_name(name: str) -> bool:
    try:
        parse_mailbox(f"{quote_local(unquote(name))}@domain")
    except SyntaxFault:
        return False
    return True
