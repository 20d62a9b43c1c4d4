"""Delays the start of a node until its listen addresses exist and its queue can be opened.

An address or the database may appear only after the node during a boot, and a disk may be full beyond the queue's
reserve. Exiting instead would look like a configuration error, after which a service manager does not start the node
again.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

import structlog

from smtp_edge.base.runtime.service_manager import notify
from smtp_edge.base.storage.errors import StoreAway, StoreFull
from smtp_edge.config.settings import Settings
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.receive.listeners.listen_address import is_missing

log = structlog.get_logger()

PAUSE_FIRST_S = 0.1
"""The pause after the first failed try. It doubles after each further one."""
PAUSE_MAX_S = 2.0
"""The longest pause between two tries."""
TRIES_PER_LINE = 30
"""While the start waits for an unchanged reason, one in this many tries is logged: about one a minute."""


async def wait_for_start(
    settings: Settings, store: DatabaseStore, stop: asyncio.Event, show: Callable[[str], Awaitable[None]]
) -> bool:
    """Wait until every listen address exists, then open the store. Return False if `stop` is set first.

    `show` is called with the reason after each failed try. Raises StoreError if waiting would not help.
    """
    pause_s = PAUSE_FIRST_S
    logged = ""
    tries = 0
    while reason := await asyncio.to_thread(_find_missing_address, settings) or await _try_to_open(store):
        if reason != logged or tries % TRIES_PER_LINE == 0:
            # Event node.waiting: The node has not started yet, because its database or a listen address is missing.
            log.warning("node.waiting", reason=reason)
        notify(f"STATUS=waiting: {reason}")
        await show(f"waiting: {reason}")
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), pause_s)
            return False
        pause_s = min(2 * pause_s, PAUSE_MAX_S)
        logged = reason
        tries += 1
    return True


def _find_missing_address(settings: Settings) -> str:
    """Return a sentence about a listen address that this machine does not have yet, or "" if it has all. Blocks."""
    addresses = {f"listener {listener.name}": listener.listen for listener in settings.listener} | {
        "mesh.listen": settings.mesh.listen,
        "gossip.listen": settings.gossip.listen,
        "admin.listen": settings.admin.listen,
        "metrics.listen": settings.metrics.listen,
    }
    for key, listen in addresses.items():
        if listen and not listen.startswith("unix:") and is_missing(listen):
            return f"{key}: this machine does not have the address {listen}"
    return ""


async def _try_to_open(store: DatabaseStore) -> str:
    """Open the store. Return the reason if its database is unreachable or its disk full, and "" if it is open."""
    try:
        await store.open()
    except (StoreAway, StoreFull) as error:
        return str(error)
    return ""
