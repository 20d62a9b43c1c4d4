"""Creates the password backends (authenticators) that the [[auth]] sections and listeners name.

`file` and `dovecot` are built in; others are named by an entry point or as `module:Class`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from smtp_edge.auth.api import ENTRY_POINTS, Authenticator, AuthError
from smtp_edge.auth.dovecot import Dovecot
from smtp_edge.auth.users import UsersFile
from smtp_edge.base.runtime.async_methods import check_async
from smtp_edge.base.runtime.late_import import import_named
from smtp_edge.config.sections.listeners import AuthSettings, ListenerSettings

BUILT_IN: Mapping[str, type[Authenticator]] = {"file": UsersFile, "dovecot": Dovecot}


def load_authenticator(section: AuthSettings) -> Authenticator:
    """Build the authenticator of an [[auth]] section. Raises AuthError."""
    factory = _find(section.use)
    arguments: dict[str, Any] = dict(section.with_)
    if section.path is not None:
        arguments["path"] = section.path
    return _build(factory, arguments)


def load_users(path: Path) -> Authenticator:
    """Build the authenticator for a listener's `auth_users` file. Raises AuthError."""
    return UsersFile(path)


def load_for(listener: ListenerSettings, named: Mapping[str, Authenticator]) -> Authenticator | None:
    """Return the authenticator of a listener, or None if it offers no AUTH. Raises AuthError."""
    if listener.auth:
        return named[listener.auth]
    return load_users(listener.auth_users) if listener.auth_users is not None else None


def _build(factory: Callable[..., Authenticator], arguments: dict[str, Any]) -> Authenticator:
    try:
        return factory(**arguments)
    except TypeError as error:
        accepted = ", ".join(inspect.signature(factory).parameters) or "nothing"
        raise AuthError(f"the settings do not fit: {error}; it takes: {accepted}") from None


def _find(use: str) -> type[Authenticator]:
    if use in BUILT_IN:
        return BUILT_IN[use]
    try:
        found = import_named(use, ENTRY_POINTS)
    except (ImportError, AttributeError, ValueError) as error:
        known = ", ".join(BUILT_IN)
        text = f"{use!r} is neither {known}, nor an entry point of {ENTRY_POINTS}, nor module:Class ({error})"
        raise AuthError(text) from None
    if not (isinstance(found, type) and issubclass(found, Authenticator)):
        raise AuthError(f"{use!r} is not a class derived from smtp_edge.auth.api.Authenticator")
    try:
        check_async(found, ("start", "stop", "verify"))
    except ValueError as error:
        raise AuthError(str(error)) from None
    return found
