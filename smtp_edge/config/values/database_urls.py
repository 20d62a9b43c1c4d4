"""Detects passwords in database URLs, which would otherwise appear in error messages, logs and stored files."""

import re
from urllib.parse import unquote

_QUERY = re.compile(r"\?(?=\w+=)")
_SECRET_PARAMETER = re.compile(r"[?&\s]\w*(?:password|secret)\s*=", re.IGNORECASE)


def has_password(url: str) -> bool:
    """Return True if a database URL contains a password, after the user name or as a parameter.

    `urlsplit` is not used, because it overlooks a password that contains an unescaped `#`, `/` or `?`.
    """
    address = _QUERY.split(url.partition("://")[2])[0]
    return ":" in address.rpartition("@")[0] or _SECRET_PARAMETER.search(unquote(url)) is not None
