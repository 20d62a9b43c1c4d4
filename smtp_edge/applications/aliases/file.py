"""The text of an aliases(5) file as entries. Pure.

    name: target, target            a line that begins with a blank continues the one above it
    "quoted name": "Ann" <ann@example.org>, \\root

Names and targets are read as postalias(1) reads them: comments in parentheses, display names and backslashes are
dropped, and of several entries with the same name the first one counts. Names with a domain, and `@domain`, are an
addition. Programs, files and lists in files are mistakes: this relay does not deliver to them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from smtp_edge.applications.table_file import join_lines
from smtp_edge.smtp.address import SyntaxFault, parse_mailbox

TARGETS_MAX = 10_000
"""Addresses that one alias leads to."""
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|\\.|.', re.DOTALL)
"""A quoted string, a character after a backslash, or one character."""
_UNSUPPORTED = {
    "|": "a program; this relay does not run programs",
    "/": "a file; this relay does not append to files",
    ":include:": "a list in a file; write its addresses here",
}
_ATOMS = re.compile(r"[\w!#$%&'*+/=?^`{|}~-]+(?:\.[\w!#$%&'*+/=?^`{|}~-]+)*")


class AliasError(ValueError):
    """A mistake in the file; `str()` names the line."""


@dataclass(frozen=True, slots=True)
class AliasEntry:
    """One alias with its targets."""

    line: int
    name: str
    """As `canonical` gives it; `@domain` for all addresses of a domain."""
    targets: tuple[str, ...]
    """Mailboxes; without a domain those of the alias's own domain."""


def canonical(address: str) -> str:
    """A form for comparison: in lower case, and without the quotation marks of a quoted local part."""
    local, at, domain = split_address(address)
    return f"{_unquote(local)}{at}{domain}".lower()


def split_address(address: str) -> tuple[str, str, str]:
    """Local part, `@`, domain; the last two are empty for a name alone."""
    if address.startswith('"') and (end := address.rfind('"')) == len(address) - 1 and end:
        return address, "", ""
    local, at, domain = address.rpartition("@")
    return (local, at, domain) if at else (address, "", "")


def parse_entries(text: str) -> Iterator[AliasEntry]:
    """All entries, in their order. AliasError."""
    for line, entry in _join_lines(text):
        tokens = _TOKEN.findall(entry)
        if ":" not in tokens:
            raise AliasError(f"line {line}: it is not `name: target, target`")
        colon = tokens.index(":")
        name = canonical("".join(tokens[:colon]).strip())
        if not _is_name(name):
            raise AliasError(f"line {line}: {name!r} is neither a name nor an address nor @domain")
        targets = tuple(_parse_target(line, target) for target in _split(tokens[colon + 1 :]))
        if not 0 < len(targets) <= TARGETS_MAX:
            raise AliasError(f"line {line}: {name} has {len(targets) or 'no'} targets")
        yield AliasEntry(line, name, targets)


def _join_lines(text: str) -> Iterator[tuple[int, str]]:
    try:
        yield from join_lines(text)
    except ValueError as error:
        raise AliasError(str(error)) from None


def _split(tokens: list[str]) -> Iterator[str]:
    """The texts between commas, without comments in parentheses."""
    depth, target = 0, ""
    for token in tokens:
        depth += (token == "(") - (token == ")" and depth > 0)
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
    """The mailbox of a target. AliasError."""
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
        local = _quote(_unquote(local)) if local.startswith('"') else local
        return parse_mailbox(f"{local}@{domain}") if at else parse_mailbox(f"{local}@domain").removesuffix("@domain")
    except SyntaxFault:
        raise AliasError(f"line {line}: {text!r} is no address") from None


def _is_name(name: str) -> bool:
    local, at, domain = split_address(name)
    try:
        parse_mailbox(f"{_quote(local) if local else 'any'}@{domain if at else 'domain'}")
    except SyntaxFault:
        return False
    return bool(name)


def _unquote(local: str) -> str:
    if len(local) < 2 or not (local.startswith('"') and local.endswith('"')):
        return local
    return re.sub(r"\\(.)", r"\1", local[1:-1])


def _quote(local: str) -> str:
    """The local part, quoted only if necessary."""
    if _ATOMS.fullmatch(local):
        return local
    return '"' + re.sub(r'(["\\])', r"\\\1", local) + '"'
