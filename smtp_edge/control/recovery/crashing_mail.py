"""Puts a message on hold if processing it repeatedly crashes or hangs the node, so that other mail can be delivered.

`runtime.breadcrumbs` tells which message the previous process was computing for when it ended. Once may be chance, so
such ends are counted in a file. From `CRASHES_MAX` on, the dispatcher holds the message instead of delivering it, and
`smtpmesh health` names it. Only the operator's release resets the count. The count outlives the message's stay in the
queue, because nodes that take over each other's mail would otherwise pass the message around forever.
"""

import asyncio
from collections.abc import Collection
from pathlib import Path

import msgspec
import structlog

from gossip.durable_file import replace_file
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.runtime.breadcrumbs import Breadcrumbs, find_culprit
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.queue.entry import DeliveryState, QueueEntry
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.wait import Hold, Holder

log = structlog.get_logger()

FILE = "crashes.json"
CRASHES_MAX = 3
COUNTED_MAX = 100
"""Most messages for which crashes of the node are counted. Beyond that, the least recent one is forgotten."""
REASON = f"the node crashed or hung {CRASHES_MAX} times while it worked on this message"
CHECK_S = 1.0
"""The time between two checks whether the queue holds messages that have crashed the node."""


class CrashingMail:
    """Counts how often each message has crashed the node, so that it can be held. `folder` is the data directory."""

    def __init__(self, folder: Path, context: Context) -> None:
        self._folder = folder
        self._store = context.store
        self._problems = context.problems
        self._hooks = context.hooks
        self._counts: dict[str, int] = {}
        """The number of crashes for each queue id. The message that crashed the node most recently comes last."""

    def begin(self) -> None:
        """Count a crash for the message that the previous process died on, if any, and start recording for this one.

        Call this when the queue is open, because its lock shows that the previous process has ended.
        """
        self._counts = _load(self._folder / FILE)
        culprit, traceback = find_culprit(self._folder)
        if culprit:
            self._counts[culprit] = self._counts.pop(culprit, 0) + 1
            self._counts = dict(list(self._counts.items())[-COUNTED_MAX:])
            self._save()
        self._attach()
        if culprit or traceback:
            # Event node.crashed: The previous process ended while it worked on a message, or by a fatal signal.
            log.warning("node.crashed", queue_id=culprit, count=self._counts.get(culprit, 0), traceback=traceback)
        try:
            Breadcrumbs(self._folder).install()
        except (OSError, ValueError) as error:  # a node with a full disk must start, to deliver its mail
            # Event node.no_breadcrumbs: The node cannot record which message it works on, so a crash cannot be traced
            #   to one.
            log.warning("node.no_breadcrumbs", reason=str(error))

    def _attach(self) -> None:
        """Have deliveries checked only while there is a message that must be held."""
        self._hooks.hold.attach(self._find_hold, when=any(map(self._is_crashing, self._counts)))
        self._hooks.released.attach(self._forget)

    def _is_crashing(self, queue_id: str) -> bool:
        return self._counts.get(queue_id, 0) >= CRASHES_MAX

    def _find_hold(self, entry: QueueEntry) -> Hold | None:
        return Hold(Holder.CRASHES, words=REASON) if self._is_crashing(entry.queue_id) else None

    def _forget(self, queue_ids: Collection[str]) -> None:
        """Reset the counts of messages that the operator releases."""
        counted = self._counts.keys() & queue_ids
        for queue_id in counted:
            del self._counts[queue_id]
        if counted:
            self._attach()
            self._save()

    async def run(self) -> None:
        """Keep the report in `health` about messages that crash the node up to date. Runs until cancelled."""
        while True:
            try:
                await self.check()
            except StoreError as error:  # `health` shows the store's trouble already
                # Event queue.crashes_not_checked: The queue could not be searched for mail that crashes the node.
                log.debug("queue.crashes_not_checked", reason=str(error))
            await asyncio.sleep(CHECK_S)

    async def check(self) -> None:
        """Report the crashing messages that are in the queue, or clear the problem if there are none."""
        crashing = tuple(filter(self._is_crashing, self._counts))
        held: list[str] = []
        if crashing:
            waiting = tuple(state for state in DeliveryState if not state.final)
            page = await self._store.find(Selection(queue_ids=crashing, states=waiting), COUNTED_MAX)
            held = sorted({claim.delivery.queue_id for claim in page.found})
        if held:
            more = f" (and {len(held) - 1} more)" if len(held) > 1 else ""
            self._problems.show(
                Cause.CRASHING_MAIL, "", f"{held[0]}{more} is held: {REASON} (`smtpmesh why {held[0]}`)"
            )
        else:
            self._problems.clear(Cause.CRASHING_MAIL)

    def _save(self) -> None:
        try:
            replace_file(self._folder / FILE, msgspec.json.encode(self._counts), mode=0o600)
        except OSError as error:
            # Event node.crashes_not_saved: The counts of crashes for each message could not be saved.
            log.error("node.crashes_not_saved", reason=str(error))


def _load(path: Path) -> dict[str, int]:
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, int])
    except OSError, ValueError, msgspec.DecodeError:
        return {}
