"""Describes exceptions in words for operators, without class names, error numbers or source lines of Python."""

from __future__ import annotations

import re

_PYTHON_PARTS = re.compile(r"\[Errno -?\d+\] |\[(?:SSL|X509)(?:: \w+)?\] (?=\S)| \(_ssl\.c:\d+\)|_ssl\.c:\d+: ")
"""Matches what Python adds to the texts of the operating system and of OpenSSL."""
_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z][a-z]+")


class ExplainedError(Exception):
    """A failure whose text is written for the operator. A command that it ends prints the text and exits with 1."""


def describe_error(error: BaseException) -> str:
    """Return the text of an exception. For one without a text, spell out its class: `connection reset`."""
    if isinstance(error, KeyError) and error.args:  # its text is only the key
        return f"{error} is missing"
    if text := tidy_error_text(str(error)):
        return text
    if isinstance(error, TimeoutError):
        return "no answer in time"
    words = [word if word.isupper() else word.lower() for word in _WORD.findall(type(error).__name__)]
    return " ".join(words[:-1] if len(words) > 2 and words[-1] == "error" else words) or "unknown error"


def tidy_error_text(text: str) -> str:
    """Remove parts such as `[Errno 2]` and `(_ssl.c:992)` from a text that quotes an exception."""
    return _PYTHON_PARTS.sub("", text)
