"""Searches the queue for new holds of sinks, and queues a notice about them.

The holds that have been reported are kept in a file, which is written after the notice is queued. A crash, a lost disk
or a takeover can therefore repeat a notice, but cannot suppress one.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path

import msgspec
import structlog

from gossip.durable_file import replace_file
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.control.health.stuck_mail import compute_pause
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.dsn import is_hold_notice
from smtp_edge.core.dispatch.originator import Originator
from smtp_edge.core.queue.entry import Claim, DeliveryState, EntryKind, Key
from smtp_edge.core.queue.search.selection import FIRST, SearchPosition, Selection
from smtp_edge.core.queue.wait import Hold, Holder
from smtp_edge.features.hold_notices.letter import build_notice
from smtp_edge.sinks.api import Mail

log = structlog.get_logger()

FILE = "hold-notices.json"
AUTHOR = "notice of held mail"
INTERVAL_S = 3600.0
"""The shortest time between two notices."""
LISTED_MAX = 100
"""Most messages that a notice describes. It only counts the others."""
HELD_BY_SINKS = Selection(states=(DeliveryState.HELD,), hold=Hold(Holder.SINK), only_mail=True)


class Reported(msgspec.Struct, frozen=True):
    """The Unix time of the last notice, and the held deliveries that need no further one."""

    at_s: float = 0.0
    keys: frozenset[tuple[str, int]] = frozenset()


class HoldNotifier:
    """Sends the notices of one queue to the present `address`. `submit` queues a message under an author's name."""

    def __init__(
        self,
        context: Context,
        data_dir: Path,
        address: Callable[[], str],
        submit: Callable[[Mail, str, EntryKind], Awaitable[str]],
    ) -> None:
        self._context = context
        self._store = context.store
        self._path = data_dir / FILE
        self._address = address
        self._submit = submit
        self._reported: Reported | None = None

    async def run(self) -> None:
        """Call `check` from time to time, until cancelled."""
        while True:
            began = self._context.now()
            try:
                await self.check()
            except (StoreError, OSError) as error:
                # Event hold_notice.failed: A notice about held mail could not be queued or recorded.
                log.error("hold_notice.failed", reason=str(error))
            await asyncio.sleep(compute_pause(self._context.now() - began, self._store.entries_count))

    async def check(self) -> None:
        """Send a notice if there are new holds and the last notice is old enough. Raises StoreError or OSError."""
        address = self._address()
        if not address:
            return
        if self._reported is None:
            self._reported = await asyncio.to_thread(_load, self._path)
        before = self._reported
        at = self._context.clock()
        if abs(at.timestamp() - before.at_s) < INTERVAL_S:  # a clock that is set far back must not stop the notices
            return
        held = await self._list_held()
        listed, count = await self._read(sorted(held - before.keys))
        if listed:
            reporter = self._context.configuration.reporting.reporter
            way = await Originator(self._context).foresee_notice(address, AUTHOR)
            queue_id = await self._submit(
                build_notice(listed, count, address, reporter, at, way), AUTHOR, EntryKind.HOLD_NOTICE
            )
            # Event hold_notice.queued: A notice about mail that sinks hold was queued for `queue.hold_notices_to`.
            log.info("hold_notice.queued", queue_id=queue_id, messages=count)
        if held != before.keys:
            self._reported = Reported(at.timestamp() if listed else before.at_s, held)
            await asyncio.to_thread(replace_file, self._path, msgspec.json.encode(self._reported), mode=0o600)

    async def _list_held(self) -> frozenset[Key]:
        keys: set[Key] = set()
        after = FIRST if (await self._store.summary()).held else None
        while after is not None:
            page = await self._store.list_selected(HELD_BY_SINKS, after)
            keys.update(page.keys)
            after = page.after
        return frozenset(keys)

    async def _read(self, keys: Sequence[Key]) -> tuple[list[Claim], int]:
        """Return a delivery of each of the first messages, and the number of all messages. Notices are left out."""
        copies = dict(keys)
        listed: list[Claim] = []
        unread_count = len(copies)
        for queue_id, copy in copies.items():
            if len(listed) == LISTED_MAX:
                break
            unread_count -= 1
            selection = replace(HELD_BY_SINKS, queue_ids=(queue_id,))
            page = await self._store.find(selection, 1, after=SearchPosition(queue_id, copy - 1), with_data=True)
            listed += [claim for claim in page.found if not is_hold_notice(claim.entry)]
        return listed, len(listed) + unread_count


def _load(path: Path) -> Reported:
    """Read the file. If it is missing or damaged, all holds count as new."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Reported)
    except OSError, ValueError, msgspec.DecodeError:
        return Reported()
