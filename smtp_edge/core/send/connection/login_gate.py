"""Lets one of many new connections try a password first, because providers lock an account after a few wrong ones.

The others wait just before AUTH, with their TLS handshakes done, so the test costs them only one round trip.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable

from smtp_edge.core.send.connection.handshake import HandshakeRefused

TRUSTED_S = 2.0
"""For this long after a successful login, further ones with the same secret need not wait for each other."""
DEFERRALS_MAX = 3
"""This many 4yz replies in a row count like a 5yz reply, because some hosts give them for a wrong password."""


class LoginGate:
    """The logins to one smart host."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._secret = ""
        self._ended_at = -math.inf
        self._failures = 0
        self._refusal: HandshakeRefused | None = None

    async def enter(self, log_in: Callable[[], Awaitable[None]], secret: str, began: float) -> None:
        """Call `log_in`, alone unless `secret` has just worked. Raises what it raises.

        If the host has refused the secret since the connection `began`, raise that refusal without another try.
        """
        async with self._lock:
            refusal = self._refusal
            is_same = secret == self._secret
            if refusal is not None and is_same and began < self._ended_at:
                is_firm = refusal.reply.permanent or self._failures >= DEFERRALS_MAX
                if is_firm:
                    raise HandshakeRefused(refusal.stage, refusal.reply)
            if refusal is not None or not is_same or time.monotonic() - self._ended_at > TRUSTED_S:
                await self._test(log_in, secret)
                return
        await log_in()

    async def _test(self, log_in: Callable[[], Awaitable[None]], secret: str) -> None:
        """Log in, and remember the outcome for the connections that wait."""
        try:
            await log_in()
        except HandshakeRefused as error:
            if not error.own:
                self._record(secret, error)
                self._failures += 1
            raise
        self._record(secret, None)
        self._failures = 0

    def _record(self, secret: str, refusal: HandshakeRefused | None) -> None:
        self._secret = secret
        self._ended_at = time.monotonic()
        self._refusal = refusal
