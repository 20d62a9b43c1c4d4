"""Creates, starts and stops the password backends (authenticators) that the [[auth]] sections and listeners name.

`file` and `dovecot` are built in; others are named by an entry point or as `module:Class`.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

import structlog

from smtp_edge.auth.api import ENTRY_POINTS, Authenticator, AuthError
from smtp_edge.auth.dovecot import Dovecot
from smtp_edge.auth.users import UsersFile
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.runtime.async_methods import check_async
from smtp_edge.base.runtime.late_import import import_named
from smtp_edge.config.sections.listeners import AuthSettings, ListenerSettings
from smtp_edge.config.values.arguments import keep_written, parse_arguments

log = structlog.get_logger()

STOP_S = 5.0
"""The longest wait for an authenticator to stop."""
BUILT_IN: Mapping[str, type[Authenticator]] = {"file": UsersFile, "dovecot": Dovecot}


def load_authenticator(section: AuthSettings) -> Authenticator:
    """Build the authenticator of an [[auth]] section. Raises AuthError."""
    factory = _load_class(section.use)
    path = {"path": section.path} if section.path is not None else {}
    given: dict[str, Any] = {**section.with_, **{key: str(value) for key, value in path.items()}}
    parsed, problems = parse_arguments(factory, given)
    if problems:
        raise AuthError("; ".join(str(item) if item.key == "path" else f"with.{item}" for item in problems))
    arguments = keep_written(factory, given, parsed) | path
    try:
        return factory(**arguments)
    except AuthError:
        raise
    except (Exception, SystemExit) as error:  # a user's class may raise anything
        raise AuthError(describe_error(error)) from error


async def start_authenticators(sections: Sequence[AuthSettings]) -> dict[str, Authenticator]:
    """Build and start all authenticators. Raises AuthError with the name of the section, and then none is running."""
    started: dict[str, Authenticator] = {}
    try:
        for section in sections:
            started[section.name] = await _start(section)
    except BaseException:
        await stop_authenticators(started)
        raise
    return started


async def stop_authenticators(authenticators: Mapping[str, Authenticator]) -> None:
    """Stop all authenticators. Errors are logged."""
    for name, authenticator in authenticators.items():
        try:
            async with asyncio.timeout(STOP_S):
                await authenticator.stop()
        except Exception, SystemExit:
            # Event auth.stop_failed: An authenticator raised an exception when it was stopped.
            log.exception("auth.stop_failed", auth=name)


def load_for(listener: ListenerSettings, named: Mapping[str, Authenticator]) -> Authenticator | None:
    """Return the authenticator of a listener, or None if it offers no AUTH. Raises AuthError."""
    if listener.auth:
        return named[listener.auth]
    return UsersFile(listener.auth_users) if listener.auth_users is not None else None


async def _start(section: AuthSettings) -> Authenticator:
    """Build and start one authenticator. Any failure becomes an AuthError that names the section."""
    try:
        authenticator = await asyncio.to_thread(load_authenticator, section)
        async with asyncio.timeout(section.timeout_s):
            await authenticator.start()
    except AuthError as error:
        raise AuthError(f"auth {section.name}: {error}") from error
    except (Exception, SystemExit) as error:  # a user's class may raise anything
        reason = describe_error(error)
        raise AuthError(f"auth {section.name}: {section.use} does not start: {reason}") from error
    return authenticator


def _load_class(use: str) -> type[Authenticator]:
    """Return the class that a section names with `use`: a built-in, an entry point or `module:Class`.

    Raises AuthError.
    """
    if use in BUILT_IN:
        return BUILT_IN[use]
    try:
        backend = import_named(use, ENTRY_POINTS)
    except (Exception, SystemExit) as error:  # the module's code may raise anything
        reason = describe_error(error)
        known = ", ".join(BUILT_IN)
        text = f"{use!r} is neither {known}, nor an entry point of {ENTRY_POINTS}, nor module:Class ({reason})"
        raise AuthError(text) from None
    if not (isinstance(backend, type) and issubclass(backend, Authenticator)):
        raise AuthError(f"{use!r} is not a class derived from smtp_edge.auth.api.Authenticator")
    try:
        check_async(backend, ("start", "stop", "verify"))
    except ValueError as error:
        raise AuthError(str(error)) from None
    return backend
