"""Provides uvloop's event loop, guarded against closing a file descriptor twice. Importing this module needs uvloop.

uvloop takes over the descriptor of a socket that it is given. But if the connection breaks while it is being set up,
as when the peer resets it before the first TLS message, uvloop 0.23 closes the descriptor without telling the socket
object. That object later closes the same number again, which by then belongs to another connection or file.

The guard is in the loop, because libraries such as aiosmtplib and aiohttp pass such sockets too.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable
from typing import Any

import uvloop

Connection = tuple[Any, Any]
"""A transport and its protocol. uvloop's annotations give the transport a wrong type."""


class FastLoop(uvloop.Loop):
    """An event loop that detaches a given socket from its descriptor unless an open connection results."""

    async def create_connection(self, *arguments: Any, **options: Any) -> Connection:
        return await _hand_over(options.get("sock"), super().create_connection(*arguments, **options))

    async def create_unix_connection(self, *arguments: Any, **options: Any) -> Connection:
        return await _hand_over(options.get("sock"), super().create_unix_connection(*arguments, **options))


async def _hand_over(given: socket.socket | None, opening: Awaitable[Connection]) -> Connection:
    """Return the connection that is being opened, and detach the given socket if that has failed or is closing."""
    is_open = False
    try:
        transport, protocol = await opening
        is_open = not transport.is_closing()
        return transport, protocol
    finally:
        if given is not None and not is_open:
            given.detach()
