"""The header field that records a message's `Origin` in a file, such as one of the `archive` sink or of `queue cat`.

    X-smtpmesh-Origin: sender=ann@example.org user=shop routes=bulk,tagged requiretls=yes

It counts only as the first field of a file's message. It tells `smtpmesh send` how the message was routed, and is
removed before the message is sent. A node never believes it; see stranger_mark.py for what a node does believe.
"""

import re
from urllib.parse import quote, unquote

from router.selector import Selector
from router.value import replace
from smtp_edge.envelope import Origin

_FIELD = re.compile(rb"X-smtpmesh-Origin:([ -~]*)\r?\n")


def build_origin_field(origin: Origin) -> bytes:
    """Format the field, with its line end. It leaves out whether a stranger has written From or chosen the sender."""
    words = [f"sender={_quote(origin.sender)}"]
    if origin.user:
        words.append(f"user={_quote(origin.user)}")
    if origin.selected:
        words.append(f"routes={','.join(map(_quote, origin.selected))}")
    if origin.stranger:
        words.append("stranger=yes")
    if origin.requiretls:
        words.append("requiretls=yes")
    if origin.selectors:
        words.append(f"selectors={','.join(map(_write_selector, origin.selectors))}")
    return f"X-smtpmesh-Origin: {' '.join(words)}\r\n".encode()


def record_origin(origin: Origin, sender: str) -> bytes:
    """Return the field for a message with this envelope sender, or nothing if the sender alone decides its route."""
    is_needed = any((origin.user, origin.selected, origin.requiretls, origin.sender != sender))
    return build_origin_field(origin) if is_needed else b""


def split_origin(content: bytes) -> tuple[Origin | None, bytes]:
    """Return the origin with which a message begins, if it has one, and the message without that field."""
    field = _FIELD.match(content)
    if field is None:
        return None, content
    values = dict(word.partition("=")[::2] for word in field[1].decode().split())
    origin = Origin(
        sender=_unquote(values.get("sender", "")),
        user=_unquote(values.get("user", "")),
        selected=tuple(_unquote(name) for name in values.get("routes", "").split(",") if name),
        stranger="stranger" in values,
        selectors=tuple(_read_selector(word) for word in values.get("selectors", "").split(",") if word),
        requiretls="requiretls" in values,
    )
    origin = replace(origin, selectors=tuple(replace(item, stranger=origin.stranger) for item in origin.selectors))
    return origin, content[field.end() :]


def _write_selector(selector: Selector) -> str:
    return ":".join(map(_quote, (selector.route, selector.headers, *selector.listeners)))


def _read_selector(word: str) -> Selector:
    route, _, rest = word.partition(":")
    headers, *listeners = map(_unquote, rest.split(":"))
    return Selector(_unquote(route), tuple(listeners), headers)


def _quote(text: str) -> str:
    return quote(text, safe="@+", errors="surrogateescape")


def _unquote(text: str) -> str:
    return unquote(text, errors="surrogateescape")
