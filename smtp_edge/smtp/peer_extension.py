"""`XSMTPMESH`: what peers say to each other beside the envelope, in parameters of MAIL and in the final reply. Pure.

    250-XSMTPMESH STATE STREAM=BYTES
    MAIL FROM:<...> XTOKEN=ORIGIN/QUEUEID/COPY XTRACE=NODE,NODE XAGE=SECONDS XATTEMPTS=COUNT XDUE=SECONDS XDELAYED
    250 2.0.0 Ok: queued as QUEUEID; backlog CLASS=COUNT CLASS=COUNT

XATTEMPTS, XDUE and XDELAYED describe mail that was deferred before. Each is sent only if its value is not zero or
false, and only to a peer whose EHLO reply lists STATE. For STREAM see peer_stream.py.

The extension exists only on the mesh listener, where both ends have shown a certificate of the cluster.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from types import MappingProxyType

from smtp_edge.envelope import Transfer

KEYWORD, STATE = "XSMTPMESH", "STATE"
TRACE_MAX = 100
"""Most relays in a trace. The router stops passing a message on long before this limit."""
TOKEN_MAX = 200
NUMBER_MAX = 999_999_999
BACKLOGS_MAX = 16
NODE = r"[0-9a-f]{32}"
TOKEN = rf"{NODE}/[0-9A-Za-z]{{1,32}}/[0-9A-Za-z.]{{1,120}}"

NOTHING: Mapping[str, int] = MappingProxyType({})

_TOKEN = re.compile(TOKEN)
_MARK = re.compile(r"(?<!/)(?:\.h[0-9]+)+$")
_NODE = re.compile(NODE)
_NUMBER = re.compile(r"[0-9]{1,9}")
_BACKLOG = re.compile(r"; backlog ([^;]*)$")
_ITEM = re.compile(r"([^=\s]{1,260})=(\d{1,12})")


class TransferFault(ValueError):
    """A peer has sent malformed parameters for a transfer."""


def mark_token(transfer: Transfer) -> str:
    """Return the transfer token to send. From the second transfer on, it ends in `.h` and the length of the trace.

    The suffix is for peers of earlier releases, which treat every token that they have seen as a repeat, even if they
    have since passed the message on to this relay. With the suffix they recognise only true repeats (see
    `smtp_edge.queue.sql.custody`).
    """
    return transfer.token if len(transfer.trace) < 2 else f"{transfer.token}.h{len(transfer.trace)}"


def unmark_token(token: str) -> str:
    """Return a received token without the marks of `mark_token`."""
    return _MARK.sub("", token) if ".h" in token else token


def build_parameters(transfer: Transfer, features: str = "") -> list[str]:
    """Build the parameters of MAIL for a transfer. `features` is the text after XSMTPMESH in the peer's EHLO reply."""
    words = [f"XTOKEN={mark_token(transfer)}"]
    if transfer.trace:
        words.append(f"XTRACE={','.join(transfer.trace)}")
    words.append(f"XAGE={transfer.age_s}")
    if STATE in features.upper().split():
        words += [f"XATTEMPTS={transfer.attempts}"] if transfer.attempts else []
        words += [f"XDUE={transfer.due_s}"] if transfer.due_s else []
        words += ["XDELAYED"] if transfer.delay_notified else []
    return words


def parse_transfer(parameters: dict[str, str | None]) -> Transfer | None:
    """Remove the parameters of a transfer from `parameters` and return the transfer, or None without XTOKEN.

    Raises TransferFault if a value is malformed.
    """
    token = parameters.pop("XTOKEN", None)
    trace = parameters.pop("XTRACE", None) or ""
    age = _pop_number(parameters, "XAGE")
    attempts, due = _pop_number(parameters, "XATTEMPTS"), _pop_number(parameters, "XDUE")
    delayed = "XDELAYED" in parameters
    parameters.pop("XDELAYED", None)
    if token is None:
        return None
    nodes = tuple(trace.split(",")) if trace else ()
    if len(token) > TOKEN_MAX or not _TOKEN.fullmatch(token):
        raise TransferFault("bad XTOKEN")
    if len(nodes) > TRACE_MAX or not all(map(_NODE.fullmatch, nodes)):
        raise TransferFault("bad XTRACE")
    return Transfer(unmark_token(token), nodes, age, attempts, due, delayed)


def _pop_number(parameters: dict[str, str | None], name: str) -> int:
    value = parameters.pop(name, None)
    if not value:
        return 0
    if not _NUMBER.fullmatch(value):
        raise TransferFault(f"bad {name}")
    return int(value)


def parse_backlogs(text: str) -> Mapping[str, int]:
    """Return the number of stored messages in each class, as the text of a peer's final reply states them."""
    found = _BACKLOG.search(text)
    return _parse_items(found[1]) if found is not None else NOTHING


@lru_cache(maxsize=64)
def _parse_items(text: str) -> Mapping[str, int]:
    """Parse the `CLASS=COUNT` words of a reply. The result is cached, because a peer repeats them in each reply."""
    items = [_ITEM.fullmatch(word) for word in text.split()[:BACKLOGS_MAX]]
    return MappingProxyType({item[1]: int(item[2]) for item in items if item is not None})
