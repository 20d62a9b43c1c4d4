"""Defines the place at which admin calls enter a cluster (`Entry`), and the results and errors of a call at a node.

This module imports no gRPC, so that commands that only print their help start quickly.
"""

import enum
import socket
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from smtp_edge.config.values.endpoints import UNIX, ClusterFiles


class UnreachableError(Exception):
    """The node's admin service does not answer. The exception's text tells the operator what to check."""


class NoLinkError(UnreachableError):
    """The node runs, but the one that forwards the call cannot connect to it."""


class CallError(Exception):
    """The node refused an admin call. The exception's text is the node's reason, and `code` names the gRPC status."""

    def __init__(self, text: str, code: str = "") -> None:
        super().__init__(text)
        self.code = code


@dataclass(frozen=True, slots=True)
class Entry:
    """An admin service to which the caller connects directly."""

    address: str
    files: ClusterFiles | None = None
    """The certificate files to connect with, or None if the address needs no certificate."""
    worker: str = ""
    """The node's name according to the caller's configuration. Empty if only the address is known."""
    local_socket: Path | None = None
    """The socket that the node has beside the port in `address`. Its callers may make changes."""

    def prefer_socket(self) -> Entry:
        """Return an entry for the local socket if this user can connect to it now, and otherwise this entry."""
        if self.local_socket is not None:
            with socket.socket(socket.AF_UNIX) as probe, suppress(OSError):
                probe.setblocking(False)
                probe.connect(str(self.local_socket))
                return Entry(f"{UNIX}{self.local_socket}", worker=self.worker)
        return self


class Failure(enum.Enum):
    """The ways in which an admin call at a node can fail."""

    SILENT = enum.auto()
    """The node is down, hangs or cannot be reached."""
    CLOSED = enum.auto()
    """The node does not allow this caller to make the call, or runs a release that lacks the call."""
    ABSENT = enum.auto()
    """The node does not have the requested item, such as a message or a smart host."""
    BUSY = enum.auto()
    """The node cannot read or write its queue now. The call may be retried."""
    REFUSED = enum.auto()
    """The node refused the request for another reason, such as an invalid argument."""


@dataclass(frozen=True, slots=True)
class NodeAnswer[T]:
    """One node's answer to an admin call, or the reason why the call failed."""

    node: str
    """The node's name. It is empty if the caller knows only the node's address."""
    value: T | None = None
    """The answer, or None if the call failed."""
    failure: Failure | None = None
    reason: str = ""
    """Why the call failed, in words for the operator and without the node's name."""
    local: bool = False
    """True if the caller connected to this node itself, and False if the call was forwarded to it."""
    worker: str = ""
    """The name that the caller's configuration gives to a local node. Empty if the caller chose it by address."""
    required: bool = True
    """False if the caller's purpose is served without this node, so that a failure only needs to be mentioned."""
    peer_rights: str = ""
    """The `admin.peers` that another node advertises. Empty if it is unknown."""
    has_left: bool = False
    """True if the node has stopped cleanly without mail. Any other silent node may be cut off, and go on sending."""
    is_running: bool = False
    """True if the node is silent only because there is no link to it, and gossip shows that it runs."""


def list_values[T](answers: Iterable[NodeAnswer[T]]) -> list[T]:
    """Return the answers of the nodes whose calls have succeeded."""
    return [answer.value for answer in answers if answer.value is not None]


def list_named_values[T](answers: Iterable[NodeAnswer[T]]) -> list[tuple[str, T]]:
    """Return the name and the answer of each node whose call has succeeded."""
    return [(answer.node, answer.value) for answer in answers if answer.value is not None]


def will_learn(answer: NodeAnswer[object], answers: Iterable[NodeAnswer[Any]]) -> bool:
    """Return True if a node that has not answered will learn an order from the nodes that have."""
    is_passed_on = any(getattr(value, "passed_on", False) for value in list_values(answers))
    is_obeying = answer.local or answer.peer_rights == "change"
    return answer.failure is Failure.SILENT and is_passed_on and is_obeying


def describe_missing(answers: Iterable[NodeAnswer[object]]) -> dict[str, str]:
    """Return the reason for each node that gave no answer, by name. "No such item" counts as an answer."""
    return {answer.node: answer.reason for answer in answers if answer.failure not in (None, Failure.ABSENT)}
