"""Converts the errors that keep a node from starting into a NodeError that names the configuration key at fault."""

from collections.abc import Awaitable, Callable

from gossip.pki.identity import IdentityError
from gossip.pki.revocation import RevocationError
from gossip.transport.listener import GossipError
from smtp_edge.auth.api import AuthError
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.control.overrides_file import OrdersError
from smtp_edge.core.receive.listeners.listen_address import ListenerError
from smtp_edge.features.feedback.webhook import WebhookFileError
from smtp_edge.features.notify.urls import UrlsFileError
from smtp_edge.sinks.engine.chain import SinkError

START_ERRORS = (
    AuthError,
    IdentityError,
    RevocationError,
    GossipError,
    ListenerError,
    StoreError,
    SinkError,
    OrdersError,
    WebhookFileError,
    UrlsFileError,
    OSError,
)
"""The exceptions that the parts of a node raise at the start when a file, an address or a setting does not work."""


class NodeError(Exception):
    """The node cannot start. `str()` names the configuration key at fault and says how to fix it."""


def blame[T](key: str, build: Callable[[], T]) -> T:
    """Call `build`, and turn its `START_ERRORS` into a NodeError about this configuration key."""
    try:
        return build()
    except START_ERRORS as error:
        raise NodeError(f"{key}: {describe(error)}") from error


async def blame_async[T](key: str, work: Awaitable[T]) -> T:
    """Await `work`, and turn its `START_ERRORS` into a NodeError about this configuration key."""
    try:
        return await work
    except START_ERRORS as error:
        raise NodeError(f"{key}: {describe(error)}") from error


def describe(error: Exception) -> str:
    """Describe an error in words, with the file's name if the operating system reports one."""
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return str(error)
