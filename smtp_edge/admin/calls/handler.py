"""Declares the handlers of admin calls.

A handler is a function that is named after its call in `admin.proto`: `forget_node` answers `ForgetNode`. It must be
declared with `reads`, `changes` or `shows_mail`, or no node starts. It runs on the node's event loop, and takes the
time from `node.context`, so that it also works in a simulation. To refuse a call, it raises an error that `table.CODES`
lists, or a `CallError` with one of the codes below.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from smtp_edge.node.node import Node

# The names of gRPC's status codes. `smtp_edge.admin.client.cluster.FAILURES` says what commands conclude from them.
ABORTED = "ABORTED"
DATA_LOSS = "DATA_LOSS"
FAILED_PRECONDITION = "FAILED_PRECONDITION"
INVALID_ARGUMENT = "INVALID_ARGUMENT"
NOT_FOUND = "NOT_FOUND"
OUT_OF_RANGE = "OUT_OF_RANGE"
PERMISSION_DENIED = "PERMISSION_DENIED"
RESOURCE_EXHAUSTED = "RESOURCE_EXHAUSTED"


@dataclass(frozen=True, slots=True)
class Handler:
    """The function that answers an admin call, and whether only an operator may make the call."""

    function: Callable[..., Awaitable[Any]]
    needs_operator: bool
    needs_mail_reader: bool = False


def reads(function: Callable[[Node, Any], Awaitable[object]]) -> Handler:
    """Declare a handler that changes nothing. It gets the node and the request."""
    return Handler(function, needs_operator=False)


def changes(function: Callable[[Node, Any, str], Awaitable[object]]) -> Handler:
    """Declare a handler that runs only for an operator. It gets the node, the request and the operator's name."""
    return Handler(function, needs_operator=True)


def shows_mail(function: Callable[[Node, Any, str], Awaitable[object]]) -> Handler:
    """Declare a handler that runs only for an operator who may read mail. It gets the arguments of `changes`."""
    return Handler(function, needs_operator=True, needs_mail_reader=True)
