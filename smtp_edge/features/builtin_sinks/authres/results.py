"""Builds and inspects Authentication-Results headers (RFC 8601). This module does no I/O.

Values that a sender controls (domains, addresses, selectors) are written as tokens or quoted strings, so they cannot
inject other results.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from router.addresses import canonical_domain
from smtp_edge.base.smtp.headers.mailboxes import strip_comments

FIELD = "Authentication-Results"
VALUE_MAX = 255
PASS = "pass"
"""The check has succeeded. This and the following results are those of RFC 8601 section 2.7."""
FAIL = "fail"
"""The check was made, and the message did not pass it."""
NONE = "none"
"""There was nothing to check, such as no signature or no record."""
NEUTRAL = "neutral"
"""The check says nothing, for example because a signature cannot be read."""
POLICY = "policy"
"""This node does not accept such a signature, even if it is valid."""
TEMPERROR = "temperror"
"""The check could not be completed now, usually because of the DNS."""
PERMERROR = "permerror"
"""The check can never be completed, for example because a record is invalid."""
TOO_MANY_AUTHORS = "too many authors"
"""The reason given in the DMARC result when the From header names too many domains."""
_TOKEN = r"[A-Za-z0-9!#$%&'*+.^_`{|}~-]+"
_PLAIN = re.compile(rf"(?:{_TOKEN})?@?{_TOKEN}")
_VERSION = re.compile(r'["\s](\d+)$')
_UNSEEN = re.compile(r"[^ -~]")


@dataclass(frozen=True, slots=True)
class MethodResult:
    """The result of one authentication method, such as SPF or DKIM."""

    method: str
    result: str
    properties: tuple[tuple[str, str], ...] = ()
    """Pairs of a property name, such as `smtp.mailfrom` or `header.d`, and its value."""
    reason: str = ""
    """A comment for human readers. It must not contain parentheses or text from the message."""
    domain: str = ""
    """The domain that was checked, in lower case."""


def quote(value: str) -> str:
    """Make text safe as a property value in Authentication-Results (RFC 8601 section 2.2, pvalue)."""
    value = _UNSEEN.sub("?", value[:VALUE_MAX])
    if _PLAIN.fullmatch(value):
        return value
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'


def build_value(authserv_id: str, results: Sequence[MethodResult]) -> str:
    """Build the value of an Authentication-Results header, with each result on its own line."""
    lines = [quote(authserv_id)]
    for result in results:
        words = [f"{result.method}={result.result}"]
        if result.reason:
            words.append(f"({result.reason})")
        words += [f"{name}={quote(value)}" for name, value in result.properties if value]
        lines.append("\r\n\t\t".join(words) if len(" ".join(words)) > 900 else " ".join(words))
    return ";\r\n\t".join(lines)


def claims(value: str, *authserv_ids: str) -> bool:
    """Return True if an Authentication-Results value claims to come from one of these names, or might do so."""
    ours = set(map(canonical_domain, authserv_ids))
    stripped = strip_comments(value)
    if stripped is None:
        return any(name in value.lower() for name in ours)
    claimed = stripped.partition(";")[0].strip()
    if claimed.startswith('"'):
        claimed = re.sub(r"\\(.)", r"\1", claimed[1:].partition('"')[0]).strip()
    return bool(claimed) and canonical_domain(claimed.split()[0]) in ours


def is_foreign_version(value: str) -> bool:
    """Return True if an Authentication-Results value has a version other than 1.

    RFC 8601 section 5 asks for such headers to be removed.
    """
    first_part = (strip_comments(value) or "").partition(";")[0].strip()
    version = _VERSION.search(first_part)
    return version is not None and version[1].lstrip("0") != "1"
