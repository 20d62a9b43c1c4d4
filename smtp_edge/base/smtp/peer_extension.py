"""Builds and parses `XSMTPMESH`, the SMTP extension that nodes of a cluster use among themselves.

It adds a message's identity, path and age to the MAIL command, and the receiver's credit to the final reply:

    250-XSMTPMESH STATE STRANGER PRIORITY REFUSAL SUBMITTER RECORD AGEMS STREAM=BYTES
    MAIL FROM:<...> XTOKEN=ORIGIN/QUEUEID/COPY XTRACE=NODE,NODE XAGE=SECONDS XATTEMPTS=COUNT XDUE=SECONDS XDELAYED
    250 2.0.0 Ok: queued as QUEUEID; backlog CLASS=COUNT room=COUNT,PAUSE,WAIT

The words after `backlog` are the fields of `router.decision.Credit`, with times in milliseconds. Releases before 0.2.0
ignore `room`, and send the backlogs of further classes in its place.

XATTEMPTS, XDUE and XDELAYED describe mail that was deferred before. Each is sent only if its value is not zero or
false, and only to a peer whose EHLO reply lists STATE. For STREAM see peer_stream.py.

XSTRANGER is sent to a peer that lists STRANGER if the first node's client was not allowed to relay. The peer then
knows that the sender must not choose the route.

A peer that lists PRIORITY gets `XPRIORITY=high` or `XPRIORITY=low` for such mail, and `XROUTE=NAME,NAME` with the
routes that the message has selected by its listener or header at the first node.

A peer that lists REFUSAL gets `XREFUSAL=NOTE`, percent-encoded, for mail that may be retried only at the smart host
that has refused it.

A peer that lists SUBMITTER gets `XSUBMITTER=ADDRESS%20LOGIN`, percent-encoded, which names the first node's client.

A peer that lists RECORD gets `XRECORD=BASE64` with what else a delivery remembers, such as the policy of its route.

A peer that lists AGEMS gets `XAGEMS=MILLISECONDS` with the rest of the age, so that short delays are measured too.

The extension exists only on the mesh listener, where both ends have shown a certificate of the cluster.
"""

from __future__ import annotations

import base64
import math
import re
from urllib.parse import quote, unquote

from router.decision import Credit
from router.priority import NORMAL, PRIORITIES, WORDS
from smtp_edge.config.values.types import NAME_PATTERN
from smtp_edge.envelope import Transfer

KEYWORD = "XSMTPMESH"
"""The name of the extension in the reply to EHLO. The following words may come after it."""
STATE = "STATE"
"""The peer accepts XATTEMPTS, XDUE and XDELAYED."""
STRANGER = "STRANGER"
"""The peer accepts XSTRANGER."""
PRIORITY = "PRIORITY"
"""The peer accepts XPRIORITY and XROUTE."""
REFUSAL = "REFUSAL"
"""The peer accepts XREFUSAL."""
SUBMITTER = "SUBMITTER"
"""The peer accepts XSUBMITTER."""
RECORD = "RECORD"
"""The peer accepts XRECORD."""
AGE_MS = "AGEMS"
"""The peer accepts XAGEMS."""
EXIT_REFUSED = "; refused=exit"
"""Ends a 5yz reply to a transfer that passes on the refusal of an exit, which is final.

Releases before 0.2.0 defer the message, as after any 5yz reply of a peer. Their next transfer is stored, and then
bounces.
"""
TRACE_MAX = 100
"""Most entries in the list of nodes that a message has visited. Routing stops forwarding it long before that."""
TOKEN_MAX = 200
NUMBER_MAX = 999_999_999
NODE = r"[0-9a-f]{32}"
TOKEN = rf"{NODE}/[0-9A-Za-z]{{1,32}}/[0-9A-Za-z.]{{1,120}}"

_TOKEN = re.compile(TOKEN)
_MARK = re.compile(r"(?<!/)(?:\.h[0-9]+)+$")
_NODE = re.compile(NODE)
_ROUTE = re.compile(NAME_PATTERN)
_NUMBER = re.compile(r"[0-9]{1,9}")
_CREDIT = re.compile(
    r"; backlog [^=\s]{1,260}=(?P<backlog>[0-9]{1,12})"
    r"(?: room=(?P<count>[0-9]{1,9}),(?P<pause_ms>[0-9]{1,9}),(?P<wait_ms>[0-9]{1,9}))?(?: |$)"
)


class TransferFault(ValueError):
    """Raised when another node sends a malformed XSMTPMESH parameter, such as XTOKEN or XTRACE, with MAIL."""


def mark_token(transfer: Transfer) -> str:
    """Return the token by which a peer recognises a repeated transfer of a message, as it is sent in XTOKEN.

    From the message's second transfer between nodes on, `.h` and the number of visited nodes are appended. This is
    for peers of early 0.1.0 builds, which take every token that they have seen for a repeat. Without the suffix, they
    would drop a message that they passed on and now get back (see `smtp_edge.core.queue.sql.custody`).
    """
    return transfer.token if len(transfer.trace) < 2 else f"{transfer.token}.h{len(transfer.trace)}"


def unmark_token(token: str) -> str:
    """Return a received XTOKEN value without the suffix (`.h` and a number) that is added for older peers."""
    return _MARK.sub("", token) if ".h" in token else token


def build_parameters(transfer: Transfer, features: str = "") -> list[str]:
    """Return the XSMTPMESH parameters of MAIL, such as XTOKEN, for a message that is sent to another node.

    `features` is the text after XSMTPMESH in that node's EHLO reply.
    """
    offered = features.upper().split()
    words = [f"XTOKEN={mark_token(transfer)}"]
    if transfer.trace:
        words.append(f"XTRACE={','.join(transfer.trace)}")
    words.append(f"XAGE={transfer.age_s}")
    if transfer.age_ms and AGE_MS in offered:
        words.append(f"XAGEMS={transfer.age_ms}")
    if STATE in offered:
        words += _build_state_parameters(transfer)
    if transfer.stranger and STRANGER in offered:
        words.append("XSTRANGER")
    if PRIORITY in offered:
        words += _build_priority_parameters(transfer)
    if transfer.refusal and REFUSAL in offered:
        words.append(f"XREFUSAL={quote(transfer.refusal)}")
    if transfer.submitter and SUBMITTER in offered:
        words.append(f"XSUBMITTER={quote(transfer.submitter)}")
    if transfer.record and RECORD in offered:
        words.append(f"XRECORD={base64.urlsafe_b64encode(transfer.record).decode().rstrip('=')}")
    return words


def _build_state_parameters(transfer: Transfer) -> list[str]:
    """Return the parameters that describe the earlier attempts for a message. New mail has none."""
    words = []
    if transfer.attempts:
        words.append(f"XATTEMPTS={transfer.attempts}")
    if transfer.due_s:
        words.append(f"XDUE={transfer.due_s}")
    if transfer.delay_notified:
        words.append("XDELAYED")
    return words


def _build_priority_parameters(transfer: Transfer) -> list[str]:
    """Return the parameters for a priority other than the normal one, and for the routes that a message selected."""
    words = []
    if transfer.priority is not NORMAL:
        words.append(f"XPRIORITY={WORDS[transfer.priority]}")
    if transfer.selected:
        words.append(f"XROUTE={','.join(transfer.selected)}")
    return words


def parse_transfer(parameters: dict[str, str | None]) -> Transfer | None:
    """Remove the parameters of a transfer from `parameters` and return the transfer, or None without XTOKEN.

    Raises TransferFault if a value is malformed.
    """
    token = parameters.pop("XTOKEN", None)
    trace = parameters.pop("XTRACE", None) or ""
    age = _pop_number(parameters, "XAGE")
    age_ms = _pop_number(parameters, "XAGEMS")
    attempts = _pop_number(parameters, "XATTEMPTS")
    due = _pop_number(parameters, "XDUE")
    delayed = "XDELAYED" in parameters
    parameters.pop("XDELAYED", None)
    stranger = "XSTRANGER" in parameters
    parameters.pop("XSTRANGER", None)
    priority = PRIORITIES.get((parameters.pop("XPRIORITY", None) or "normal").lower())
    routes = parameters.pop("XROUTE", None)
    refusal = unquote(parameters.pop("XREFUSAL", None) or "")
    submitter = unquote(parameters.pop("XSUBMITTER", None) or "")
    record = _pop_record(parameters) if "XRECORD" in parameters else b""
    if token is None:
        return None
    nodes = tuple(trace.split(",")) if trace else ()
    if len(token) > TOKEN_MAX or not _TOKEN.fullmatch(token):
        raise TransferFault("bad XTOKEN")
    if len(nodes) > TRACE_MAX or not all(map(_NODE.fullmatch, nodes)):
        raise TransferFault("bad XTRACE")
    if priority is None:
        raise TransferFault("bad XPRIORITY")
    selected = tuple(routes.split(",")) if routes else ()
    if not all(map(_ROUTE.fullmatch, selected)):
        raise TransferFault("bad XROUTE")
    return Transfer(
        unmark_token(token),
        nodes,
        age,
        attempts,
        due,
        delayed,
        stranger,
        priority,
        selected,
        refusal,
        submitter,
        record,
        min(age_ms, 999),
    )


def _pop_number(parameters: dict[str, str | None], name: str) -> int:
    value = parameters.pop(name, None)
    if not value:
        return 0
    if not _NUMBER.fullmatch(value):
        raise TransferFault(f"bad {name}")
    return int(value)


def _pop_record(parameters: dict[str, str | None]) -> bytes:
    """Remove XRECORD from the parameters, and decode its base64, which is sent without padding."""
    value = parameters.pop("XRECORD") or ""
    try:
        return base64.urlsafe_b64decode(f"{value}==")
    except ValueError:
        raise TransferFault("bad XRECORD") from None


def describe_credit(class_id: str, credit: Credit) -> str:
    """Return the end of the final reply to a transfer, which grants the other node credit for mail of its class."""
    pause_ms = min(NUMBER_MAX, math.ceil(1000 * credit.pause_s))
    wait_ms = min(NUMBER_MAX, math.ceil(1000 * credit.wait_s))
    return f"; backlog {class_id}={credit.backlog} room={credit.count},{pause_ms},{wait_ms}"


def parse_credit(text: str) -> Credit | None:
    """Return the credit in the text of another node's final reply, or None if it has none."""
    match = _CREDIT.search(text)
    if match is None:
        return None
    backlog = int(match["backlog"])
    if match["count"] is None:
        return Credit(backlog)
    return Credit(backlog, int(match["count"]), int(match["pause_ms"]) / 1000, int(match["wait_ms"]) / 1000)
