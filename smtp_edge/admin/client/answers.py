"""Defines `Entry`, the place at which admin calls enter a cluster, and `NodeAnswer`, the result of one at a node.

This module imports no gRPC, so that commands that only print their help start quickly.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from smtp_edge.config.values.endpoints import ClusterFiles


@dataclass(frozen=True, slots=True)
class Entry:
    """An admin service to which the caller connects directly."""

    address: str
    files: ClusterFiles | None = None
    """The certificate files to connect with, or None if the address needs no certificate."""
    worker: str = ""
    """The node's name according to the caller's configuration. Empty if only the address is known."""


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
class NodeAnswer:
    """One node's answer to an admin call, or the reason why the call failed."""

    node: str
    """The node's name. It is empty if the caller knows only the node's address."""
    value: Any = None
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


def describe_missing(answers: Iterable[NodeAnswer]) -> dict[str, str]:
    """Return the reason for each node that gave no answer, by name. "No such item" counts as an answer."""
    return {answer.node: answer.reason for answer in answers if answer.failure not in (None, Failure.ABSENT)}
