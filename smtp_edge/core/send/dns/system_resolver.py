"""Looks up smart hosts and peers with the system's resolver (hosts file, mDNS, DNS).

Such a lookup cannot be cancelled, and takes many seconds if the name servers are silent. Each name therefore has at
most one lookup at a time, in its own thread. Otherwise the event loop's few threads could all wait for one name. While
the name servers fail, a host keeps its last known addresses (as in RFC 8767).
"""

import asyncio
import socket
from collections.abc import Callable

from smtp_edge.base.runtime.outside_server import start_thread

PATIENCE_S = 0.25
"""How long to wait for a lookup before the last known addresses of the host are used."""
STALE_MAX_S = 3600.0
"""For how long the last known addresses of a host are used while its lookups fail."""
THREADS_MAX = 64

Answer = list[str] | OSError


class SystemResolver:
    """Runs `getaddrinfo` in threads and remembers the results. An instance belongs to one event loop."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._known: dict[str, tuple[list[str], float]] = {}
        """The last addresses of each name, and when they were found."""
        self._lookups: dict[str, asyncio.Task[Answer]] = {}
        self._threads = asyncio.Semaphore(THREADS_MAX)

    async def addresses(self, host: str) -> list[str]:
        """Return the addresses of a host in the system's order of preference. Raises OSError if there are none."""
        if host not in self._lookups:
            self._lookups[host] = asyncio.create_task(self._look_up(host))
        lookup = self._lookups[host]
        await asyncio.wait([lookup], timeout=PATIENCE_S)
        known, found_at = self._known.get(host, ([], 0.0))
        if known and self._now() - found_at < STALE_MAX_S:
            return known
        answer = await asyncio.shield(lookup)
        if isinstance(answer, OSError):
            raise answer
        return answer

    async def _look_up(self, host: str) -> Answer:
        """Look up a host in a thread, and remember its addresses. Only a temporary failure keeps the earlier ones."""
        try:
            async with self._threads:
                answer = await start_thread(f"resolve {host}", lambda: _ask(host))
        except OSError as error:
            answer = socket.gaierror(socket.EAI_AGAIN, str(error))
        finally:
            del self._lookups[host]
        if isinstance(answer, list):
            self._known[host] = answer, self._now()
        elif answer.errno != socket.EAI_AGAIN:
            self._known.pop(host, None)
        return answer


def _ask(host: str) -> Answer:
    """Call `getaddrinfo`, which blocks. Return the distinct addresses of a host, or the error."""
    try:
        entries = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError as error:
        return error
    except ValueError as error:  # not a valid host name
        return socket.gaierror(socket.EAI_NONAME, str(error))
    return list(dict.fromkeys(str(socket_address[0]) for *_, socket_address in entries))
