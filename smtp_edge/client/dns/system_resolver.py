"""Addresses of smart hosts and peers as the machine finds them: hosts file, mDNS, DNS.

Such a lookup cannot be cancelled, and takes many seconds if name servers are silent. So each name has one lookup at a
time, in a thread of its own: the few threads of the event loop would all wait for the same name. While name servers are
silent or fail, a host keeps its last addresses (as in RFC 8767).
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import socket
import threading
from collections.abc import Callable

PATIENCE_S = 0.25
"""How long a host with known addresses waits for new ones."""
STALE_MAX_S = 3600.0
THREADS_MAX = 64

Answer = list[str] | OSError


class SystemResolver:
    """Belongs to one event loop."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._known: dict[str, tuple[list[str], float]] = {}
        """The last addresses of each name, and when they were found."""
        self._lookups: dict[str, asyncio.Task[Answer]] = {}
        self._threads = asyncio.Semaphore(THREADS_MAX)

    async def addresses(self, host: str) -> list[str]:
        """In the machine's order of preference. OSError if there are none."""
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
        try:
            async with self._threads:
                answer = await _ask_in_thread(host)
        finally:
            del self._lookups[host]
        if isinstance(answer, list):
            self._known[host] = answer, self._now()
        elif answer.errno != socket.EAI_AGAIN:
            self._known.pop(host, None)
        return answer


async def _ask_in_thread(host: str) -> Answer:
    """Not in an executor, whose threads the process would wait for at its end."""
    answer = concurrent.futures.Future[Answer]()
    answer.set_running_or_notify_cancel()
    try:
        threading.Thread(target=lambda: answer.set_result(_ask(host)), name=f"resolve {host}", daemon=True).start()
    except RuntimeError as error:  # the process may have no more threads
        return socket.gaierror(socket.EAI_AGAIN, str(error))
    return await asyncio.wrap_future(answer)


def _ask(host: str) -> Answer:
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError as error:
        return error
    except ValueError as error:  # it is no host name
        return socket.gaierror(socket.EAI_NONAME, str(error))
    return list(dict.fromkeys(str(entry[4][0]) for entry in found))
