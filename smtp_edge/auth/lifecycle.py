"""Starts and stops the password backends (authenticators) that a node's [[auth]] sections configure."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

import structlog

from smtp_edge.auth.api import Authenticator, AuthError
from smtp_edge.auth.backends import load_authenticator
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.config.sections.listeners import AuthSettings

log = structlog.get_logger()

STOP_S = 5.0
"""The longest wait for an authenticator to stop."""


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


async def _start(section: AuthSettings) -> Authenticator:
    try:
        authenticator = await asyncio.to_thread(load_authenticator, section)
        async with asyncio.timeout(section.timeout_s):
            await authenticator.start()
    except AuthError as error:
        raise AuthError(f"auth {section.name}: {error}") from error
    except Exception as error:  # a user's class may raise anything
        reason = describe_error(error)
        raise AuthError(f"auth {section.name}: {section.use} does not start: {reason}") from error
    return authenticator


async def stop_authenticators(authenticators: Mapping[str, Authenticator]) -> None:
    """Stop all authenticators. Errors are logged."""
    for name, authenticator in authenticators.items():
        try:
            async with asyncio.timeout(STOP_S):
                await authenticator.stop()
        except Exception:
            log.exception("auth.stop_failed", auth=name)
