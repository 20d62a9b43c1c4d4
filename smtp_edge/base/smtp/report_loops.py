"""Recognises the answer to one of our bounces, so that reports cannot go round in a circle.

A bounce usually has the empty sender, which nobody can answer (RFC 5321 section 4.5.5). Where a provider refuses that,
the bounce is sent from the address of its author, and a report on it can come back.
"""

import re

_FIELD = re.compile(rb"\n(to|from)[ \t]*+:((?:[^\n]|\n[ \t])*+)")
_SEPARATORS = re.compile(rb"[\s<>,;:()]+")


def is_answer_to(address: str, header: bytes) -> bool:
    """Return True if a message is to this address, and is not from it. Always False for an empty address."""
    wanted = address.lower().encode()
    fields = _FIELD.findall(b"\n" + header.lower()) if address else []
    return {name for name, value in fields if wanted in _SEPARATORS.split(value)} == {b"to"}
