"""Holds a message that crashes or hangs the node at each start, so that all other mail can be delivered.

`runtime.breadcrumbs` tells which message the previous process was computing for when it ended. Once may be chance, so
such ends are counted in a file. A message that is held for this reason is a problem in `smtpmesh health` until the
operator releases or removes it; then its count starts again.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
import structlog

from gossip.durable_file import replace_file
from smtp_edge.control.queue_commands import PAGE, QueueCommands, QueueOrder
from smtp_edge.control.queue_transitions import OrderAction
from smtp_edge.queue.entry import DeliveryState
from smtp_edge.queue.selection import Selection
from smtp_edge.queue.store import MessageStore, StoreError
from smtp_edge.runtime.breadcrumbs import Breadcrumbs, find_culprit
from smtp_edge.runtime.problems import Problems

log = structlog.get_logger()

FILE = "crashes.json"
CRASHES_MAX = 3
REASON = f"the node crashed or hung {CRASHES_MAX} times while it worked on this message"
CHECK_S = 1.0
"""Time between two checks whether the counted messages are still in the queue."""


class CrashingMail:
    """Counts the crashes of each message. `folder` is the node's data directory."""

    def __init__(self, folder: Path, store: MessageStore, commands: QueueCommands, problems: Problems) -> None:
        self._folder, self._store, self._commands, self._problems = folder, store, commands, problems
        self._counts: dict[str, int] = {}
        """By queue id."""
        self._culprit = ""

    def begin(self) -> None:
        """Count the end of the previous process, and leave breadcrumbs from now on.

        Call this when the queue is open, because its lock shows that the previous process has ended.
        """
        self._counts = _load(self._folder / FILE)
        self._culprit, traceback = find_culprit(self._folder)
        if self._culprit:
            self._counts[self._culprit] = self._counts.get(self._culprit, 0) + 1
            self._save()
        if self._culprit or traceback:
            log.warning("node.crashed", queue_id=self._culprit, traceback=traceback)
        try:
            Breadcrumbs(self._folder).install()
        except (OSError, ValueError) as error:  # a node with a full disk must start, to deliver its mail
            log.warning("node.no_breadcrumbs", reason=str(error))

    async def set_aside(self) -> None:
        """Hold the message that ended the previous process, if it did so too often. Call this before deliveries."""
        try:
            if self._counts.get(self._culprit, 0) >= CRASHES_MAX:
                selection = Selection(queue_ids=(self._culprit,))
                await self._commands.carry_out(QueueOrder(OrderAction.HOLD, selection, "smtpmesh", REASON))
            await self._check()
        except StoreError as error:
            log.error("queue.not_set_aside", queue_id=self._culprit, reason=str(error))

    async def run(self) -> None:
        """Keep the reported problems up to date, until cancelled."""
        while True:
            await asyncio.sleep(CHECK_S)
            try:
                await self._check()
            except StoreError as error:  # `health` shows the store's trouble already
                log.debug("queue.crashes_not_checked", reason=str(error))

    async def _check(self) -> None:
        for queue_id, count in list(self._counts.items()):
            page = await self._store.find(Selection(queue_ids=(queue_id,)), PAGE)
            states = {claim.delivery.state for claim in page.found if not claim.delivery.state.final}
            if count >= CRASHES_MAX and DeliveryState.HELD in states:
                text = f"{queue_id} is held: {REASON} (`smtpmesh why {queue_id}`)"
                self._problems.report(f"crashes:{queue_id}", text)
            elif count >= CRASHES_MAX or not states:
                self._problems.clear(f"crashes:{queue_id}")
                del self._counts[queue_id]
                await asyncio.to_thread(self._save)

    def _save(self) -> None:
        try:
            replace_file(self._folder / FILE, msgspec.json.encode(self._counts), mode=0o600)
        except OSError as error:
            log.error("node.crashes_not_saved", reason=str(error))


def _load(path: Path) -> dict[str, int]:
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, int])
    except (OSError, ValueError, msgspec.DecodeError):
        return {}
