"""The header field that says that a stranger has written a message, once the message has left the cluster.

    X-smtpmesh-Stranger: yes             in a file of the `archive` sink, and in the output of `queue cat`
    X-smtpmesh-Stranger: from=ADDRESS    in incoming mail whose From address could pass for one of ours
    X-smtpmesh-Stranger: field=NAME      in incoming mail with a field that a provider would obey
    X-smtpmesh-Unproven: from=ADDRESS    in incoming mail whose own From address no provider may get

Whoever submits a message with the first form counts as a stranger. The second holds only while From has that address,
so that a list manager behind the node, which replaces From, gets its posts signed. The third concerns only the named
field, which a content filter or a mailbox's redirect would bring back. The mark can only take rights away, so nobody
gains by forging it.
"""

import re
from collections.abc import Callable, Iterable
from urllib.parse import quote

from router.addresses import canonical_address
from smtp_edge.base.smtp.headers.mailboxes import find_mailboxes
from smtp_edge.config.provider_fields import has_instructions, list_instructions
from smtp_edge.envelope import HEADER_KEPT_MAX

MARK = b"X-smtpmesh-Stranger: yes\r\n"
FIELD = b"field="
EVERY_FIELD = b"*"
FIELD_NAMES_BYTES_MAX = 900
"""If the names of a message's fields for providers are longer together, one mark stands for all such fields."""
AUTHORS_MAX = 10
"""A message with more From addresses gets `MARK` instead of a field for each."""
ADDRESS_CHARACTERS_MAX = 900
"""A longer address is cut, so that its field fits into a line."""
_MARKS = re.compile(rb"^X-smtpmesh-Stranger:\s*+(\S++)", re.IGNORECASE | re.MULTILINE)
"""Matches the field also after another server has folded it, or changed the case of its name."""
_UNPROVEN = re.compile(rb"^X-smtpmesh-Unproven:\s*+(\S++)", re.IGNORECASE | re.MULTILINE)
_FROM = re.compile(rb"^From[ \t]*+:(.*+(?:\n[ \t].*+)*+)", re.IGNORECASE | re.MULTILINE)


def is_marked(header: bytes) -> bool:
    """Return True if a message is a stranger's by its stored header, whichever client submits it."""
    if b"tranger:" not in header:
        return False
    marks = {mark for mark in _MARKS.findall(header) if not mark.startswith(FIELD)}
    if not marks:
        return False
    if b"yes" in marks or len(header) >= HEADER_KEPT_MAX:  # From may stand beyond the part that is kept
        return True
    return any(_name_author(author) in marks for author in list_authors(header))


def list_foreign_fields(header: bytes) -> set[bytes]:
    """Return the lower-case names of the fields for providers that are a stranger's, whichever client submits them.

    The result may have `EVERY_FIELD`.
    """
    if b"tranger:" not in header:
        return set()
    if is_marked(header):
        return {EVERY_FIELD}
    return {mark.removeprefix(FIELD) for mark in _MARKS.findall(header) if mark.startswith(FIELD)}


def is_among(names: Iterable[bytes], foreign: set[bytes]) -> bool:
    """Return True if a result of `list_foreign_fields` covers one of some fields."""
    return EVERY_FIELD in foreign or not foreign.isdisjoint(names)


def mark_fields(header: bytes) -> bytes:
    """Return what to put before the stored header of a stranger's message, if it may have fields for a provider."""
    names = list_instructions(header) if has_instructions(header) else set()
    if len(header) >= HEADER_KEPT_MAX or sum(map(len, names)) > FIELD_NAMES_BYTES_MAX:
        names = {EVERY_FIELD}
    return b"".join(b"X-smtpmesh-Stranger: %b%b\r\n" % (FIELD, name) for name in sorted(names))


def mark_authors(header: bytes, is_ours: Callable[[str], bool] = lambda _address: True) -> list[bytes]:
    """Return the fields to put before a stranger's header, for those From addresses that could pass for ours.

    A missing From, or an address without a whole domain, could too, because a server of ours would complete it.
    """
    authors = list_authors(header)
    is_complete = all("." in author.rpartition("@")[2].strip(".") for author in authors)
    if not is_complete or not 0 < len(authors) <= AUTHORS_MAX:
        return [MARK]
    return [b"X-smtpmesh-Stranger: %b\r\n" % _name_author(author) for author in authors if is_ours(author)]


def mark_unproven(author: str) -> bytes:
    """Return the field to put before a stranger's header whose From address is ours, and is proved by nothing."""
    return b"X-smtpmesh-Unproven: %b\r\n" % _name_author(author)


def may_be_unproven(header: bytes) -> bool:
    """Return False if the beginning of a header shows that `find_unproven` would find nothing."""
    return b"-Unproven:" in header


def find_unproven(header: bytes) -> str:
    """Return the From address that is marked as unproven, or an empty string."""
    marks = set(_UNPROVEN.findall(header))
    return next((author for author in list_authors(header) if _name_author(author) in marks), "")


def mark_instructions(header: bytes) -> bytes:
    """Return what to put before a stranger's header that a sink sends on as its own, as a mailing list does.

    That is the mark if the header has fields that a provider would obey, and otherwise nothing.
    """
    return MARK if has_instructions(header) else b""


def list_authors(header: bytes) -> list[str]:
    """Return the addresses in the From fields of a header."""
    values = (value.replace(b"\r", b"").replace(b"\n", b"") for value in _FROM.findall(header))
    return find_mailboxes(value.decode("utf-8", "surrogateescape") for value in values)


def _name_author(address: str) -> bytes:
    name = quote(canonical_address(address), safe="@+", errors="surrogateescape")
    return b"from=" + name[:ADDRESS_CHARACTERS_MAX].encode()
