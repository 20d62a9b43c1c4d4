"""Holds the queued mail of stopped senders, and releases, removes and counts what stops and limits have held.

A held delivery has its reason in place of a last reply, and the reason names the sender. That is how `sender resume`
tells its own mail from what an operator or a sink has held, also after a restart or a takeover.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Collection, Sequence
from dataclasses import dataclass, field

from smtp_edge.config.values.sender_names import Sender, SenderNames, identify
from smtp_edge.control.queue_commands import PAGE, QueueCommands, QueueOrder
from smtp_edge.control.queue_transitions import OrderAction
from smtp_edge.core.queue.entry import Claim, DeliveryState, QueueEntry
from smtp_edge.core.queue.selection import FIRST, SearchPosition, Selection
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.features.senders.stops import Stops

STOPPED, ABOVE_LIMIT = "the sender {} is stopped", "the sender {} was above its limit"
"""The reasons for which mail is held. They are stored in the queue, so they must not change."""
WAITING = Selection(states=(DeliveryState.QUEUED, DeliveryState.DEFERRED, DeliveryState.CLAIMED))
_STOPPED, _ABOVE_LIMIT = re.compile(STOPPED.format("(.+)")), re.compile(ABOVE_LIMIT.format("(.+)"))


@dataclass(slots=True)
class MailCounts:
    """Numbers of deliveries. The held ones are counted by the name of the stop or of the sender."""

    stopped: Counter[str] = field(default_factory=Counter)
    above_limit: Counter[str] = field(default_factory=Counter)
    waiting: int = 0
    """The deliveries of one sender that are not held, if they were asked for."""
    freed: int = 0
    """The deliveries that would leave if some stops ended, if they were asked for."""


def identify_entry(entry: QueueEntry) -> Sender:
    """Return who has sent a queued message, also if another relay took it from the client.

    A delivery event has the empty address of bounces, but is not mail, so no name covers it.
    """
    if entry.has_events:
        return Sender()
    address, _, user = entry.submitter.partition(" ")
    return identify(user, entry.envelope.sender, address)


class HeldMail:
    """Brings the queue of one relay in line with the stops. All methods that wait may raise StoreError."""

    def __init__(self, store: DatabaseStore, commands: QueueCommands, stops: Stops) -> None:
        self._store, self._commands, self._stops = store, commands, stops
        self._changing = asyncio.Lock()

    def find_reason(self, entry: QueueEntry) -> str:
        """Return why a message must be held, or an empty string if its sender is not stopped."""
        name = self._stops.names.find(identify_entry(entry)) if self._stops.names else ""
        return name and STOPPED.format(name)

    async def count(self, waiting_of: str = "", resuming: Collection[str] = ()) -> MailCounts:
        """Count the held mail, the other mail of the sender `waiting_of`, and what only the stops `resuming` hold."""
        counts = MailCounts()
        for reason, count in (await self._store.count_held()).items():
            for pattern, counter in ((_STOPPED, counts.stopped), (_ABOVE_LIMIT, counts.above_limit)):
                if found := pattern.fullmatch(reason):
                    counter[found[1]] = count
        if waiting_of:
            names = SenderNames([waiting_of])
            async for page in self._read(WAITING):
                counts.waiting += sum(bool(names.find(identify_entry(claim.entry))) for claim in page)
        for name in counts.stopped.keys() & resuming:
            counts.freed += max(0, counts.stopped[name] - await self.count_stopped(STOPPED.format(name), resuming))
        return counts

    async def count_stopped(self, held_because: str, resuming: Collection[str] = ()) -> int:
        """Count the deliveries that are held for one reason and that a stop other than `resuming` also covers."""
        names, count = SenderNames(order.name for order in self._stops.active if order.name not in resuming), 0
        if names:
            async for page in self._read(_select_held(held_because)):
                count += sum(bool(names.find(identify_entry(claim.entry))) for claim in page)
        return count

    async def hold_stopped(self) -> int:
        """Hold the waiting mail of all stopped senders. Return the number of deliveries that were under way."""
        under_way = 0
        async with self._changing:
            async for page in self._read(WAITING):
                by_name: dict[str, list[Claim]] = {}
                for claim in page:
                    if name := self._stops.names.find(identify_entry(claim.entry)):
                        by_name.setdefault(name, []).append(claim)
                for name, claims in by_name.items():
                    reason = STOPPED.format(name)
                    order = QueueOrder(OrderAction.HOLD, WAITING, self._stops.orders[name].by, reason, reply=reason)
                    under_way += (await self._commands.apply(order, claims)).under_way
        return under_way

    async def release_resumed(self) -> None:
        """Release the mail that is held by stops which have ended."""
        for name in (await self.count()).stopped:
            order = self._stops.orders.get(name)
            if order is not None and not order.stopped:
                await self.change(OrderAction.RELEASE, STOPPED.format(name), order.by, f"{name} is resumed")

    async def change(
        self, action: OrderAction, held_because: str, by: str, reason: str, *, skip_stopped: bool = False
    ) -> int:
        """Release or remove the deliveries that are held for one reason, and return their number.

        Without `skip_stopped`, the dispatcher holds released mail of a stopped sender again, in the name of that stop.
        """
        selection = _select_held(held_because)
        order, count = QueueOrder(action, selection, by, reason, reply=""), 0
        async with self._changing:
            async for page in self._read(selection):
                if claims := [claim for claim in page if not (skip_stopped and self.find_reason(claim.entry))]:
                    count += len((await self._commands.apply(order, claims)).changed)
        return count

    async def _read(self, selection: Selection) -> AsyncIterator[Sequence[Claim]]:
        after: SearchPosition | None = FIRST
        while after is not None:
            page = await self._store.find(selection, PAGE, after=after)
            if page.found:
                yield page.found
            after = page.after


def _select_held(held_because: str) -> Selection:
    return Selection(states=(DeliveryState.HELD,), last_reply=held_because)
