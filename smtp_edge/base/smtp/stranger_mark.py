"""The header field that says that a stranger has written a message, where no queue entry can say so.

A file of the `archive` sink has it, and so has the output of `queue cat`. Whoever submits such a message counts as a
stranger. The field can only take rights away, so nobody gains by forging it.
"""

from smtp_edge.config.provider_fields import ANY_PROVIDER

MARK = b"X-smtpmesh-Stranger: yes\r\n"
_AFTER_A_FIELD = b"\n" + MARK


def is_marked(header: bytes) -> bool:
    """Return True if a header has the mark."""
    return _AFTER_A_FIELD in header or header.startswith(MARK)


def mark_instructions(header: bytes) -> bytes:
    """Return what to put before a stranger's header that a sink sends on as its own, as a mailing list does.

    That is the mark if the header has fields that a provider would obey, and otherwise nothing.
    """
    return MARK if ANY_PROVIDER.search(header) else b""
