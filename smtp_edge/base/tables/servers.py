"""Asks the servers of one table in turn, and tells a key that fails from a server that is out.

A client chooses the key, so a failure proves nothing about the server. The server is out only if it also fails for the
last key that worked. `smtp_edge.base.runtime.outside_server` makes that test, and avoids a server that hangs.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from smtp_edge.base.runtime.outside_server import OutsideServer, ServerOut
from smtp_edge.base.tables.table import LookupFailed

SERVER_TIMEOUT_S = 4
"""How long a server may be silent, and how long it may take if there is another to try."""
LAST_TIMEOUT_S = 9
"""How long the last server may take. It is less than the limit of a look-up, which would not blame the server."""
PLAIN_KEY = "postmaster@a.b.c.d.e.f.g.example.invalid"
"""The key that tests a server until one has worked. It has all the parts that a query can need."""


class Servers[T]:
    """Servers with the same content. `ask` gets a server, its position in `names` and a key, and raises OSError."""

    def __init__(self, names: Sequence[str], ask: Callable[[OutsideServer, int, str], Awaitable[T]]) -> None:
        self._ask = ask
        self._good_key = PLAIN_KEY
        self._servers = [
            OutsideServer(f"table {name}", LAST_TIMEOUT_S, probe=partial(self._probe, position))
            for position, name in enumerate(names)
        ]

    async def ask(self, key: str) -> T:
        """Return the first answer. Servers that are out are asked last. Raises LookupFailed."""
        order = sorted(range(len(self._servers)), key=lambda position: bool(self._servers[position].fault))
        errors = []
        for position in order:
            server = self._servers[position]
            try:
                async with server.call(LAST_TIMEOUT_S if position == order[-1] else SERVER_TIMEOUT_S):
                    answer = await self._ask(server, position, key)
            except ServerOut as error:
                errors.append(error)
            else:
                self._good_key = key
                for other in self._servers:
                    other.keep_probing()
                return answer
        raise LookupFailed("; ".join(map(str, errors))) from errors[-1]

    def close(self) -> None:
        """Stop testing the servers and showing their outages."""
        for server in self._servers:
            server.close()

    async def _probe(self, position: int) -> None:
        await self._ask(self._servers[position], position, self._good_key)
