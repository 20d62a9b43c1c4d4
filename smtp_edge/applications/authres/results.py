"""Results of authentication methods and their header field (RFC 8601). Pure.

Values chosen by others (domains, addresses, selectors) are tokens or quoted strings: they cannot end a value.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from smtp_edge.sinks.message.mailboxes import strip_comments
from smtp_edge.smtp.address import to_dns_name

FIELD = "Authentication-Results"
VALUE_MAX = 255
PASS, FAIL, NONE, NEUTRAL, POLICY = "pass", "fail", "none", "neutral", "policy"
TEMPERROR, PERMERROR = "temperror", "permerror"
TOO_MANY_AUTHORS = "too many authors"
"""The reason of a result."""
_TOKEN = r"[A-Za-z0-9!#$%&'*+.^_`{|}~-]+"
_PLAIN = re.compile(rf"(?:{_TOKEN})?@?{_TOKEN}")
_VERSION = re.compile(r'["\s](\d+)$')
_UNSEEN = re.compile(r"[^ -~]")


@dataclass(frozen=True, slots=True)
class MethodResult:
    """The result of a method."""

    method: str
    result: str
    properties: tuple[tuple[str, str], ...] = ()
    """`smtp.mailfrom`, `header.d`, ... and their values."""
    reason: str = ""
    """For people: without parentheses, and nothing from the message."""
    domain: str = ""
    """The domain that was checked, in lower case."""


def quote(value: str) -> str:
    """A text as a value of the field (RFC 8601 section 2.2, pvalue)."""
    value = _UNSEEN.sub("?", value[:VALUE_MAX])
    if _PLAIN.fullmatch(value):
        return value
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'


def build_value(authserv_id: str, results: Sequence[MethodResult]) -> str:
    """The value of the field, with each result on a line."""
    lines = [quote(authserv_id)]
    for result in results:
        words = [f"{result.method}={result.result}"]
        words += [f"({result.reason})"] if result.reason else []
        words += [f"{name}={quote(value)}" for name, value in result.properties if value]
        lines.append("\r\n\t\t".join(words) if len(" ".join(words)) > 900 else " ".join(words))
    return ";\r\n\t".join(lines)


def claims(value: str, authserv_id: str) -> bool:
    """The field claims this authserv-id; true in doubt."""
    ours = to_dns_name(authserv_id)
    stripped = strip_comments(value)
    if stripped is None:
        return ours in value.lower()
    said = stripped.partition(";")[0].strip()
    if said.startswith('"'):
        said = re.sub(r"\\(.)", r"\1", said[1:].partition('"')[0]).strip()
    return bool(said) and to_dns_name(said.split()[0]) == ours


def is_foreign_version(value: str) -> bool:
    """The field has another version of the syntax than 1, which section 5 wants removed."""
    said = (strip_comments(value) or "").partition(";")[0].strip()
    version = _VERSION.search(said)
    return version is not None and version[1].lstrip("0") != "1"
