"""Holds the queued mail of stopped senders, and releases, removes and counts what stops and limits have held.

The hold of a stop or a limit names the sender. That is how `sender resume` tells its own mail from what an operator or
a sink has held, also after a restart or a takeover.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Collection, Sequence
from dataclasses import dataclass, field

from router.value import replace
from smtp_edge.config.values.sender_names import SenderNames
from smtp_edge.control.queue_commands import PAGE, QueueCommands
from smtp_edge.control.queue_transitions import OrderAction, QueueOrder
from smtp_edge.core.queue.entry import Claim, DeliveryState, Key, QueuedDelivery, QueueEntry
from smtp_edge.core.queue.search.selection import FIRST, SearchPosition, Selection
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.wait import Hold, Holder, MissedByRemoval
from smtp_edge.features.senders.removals import Removals, find_name
from smtp_edge.features.senders.stops import Stops

UNFINISHED = Selection(states=tuple(state for state in DeliveryState if not state.final))


@dataclass(slots=True)
class MailCounts:
    """Numbers of deliveries. The held ones are counted by the name of the stop or of the sender."""

    stopped: Counter[str] = field(default_factory=Counter)
    above_limit: Counter[str] = field(default_factory=Counter)
    waiting: int = 0
    """The deliveries of one sender that no stop holds, if they were asked for."""
    freed: int = 0
    """The deliveries that would leave if some stops ended, if they were asked for."""


class HeldMail:
    """Brings the queue of one node in line with the stops. All methods that wait may raise StoreError."""

    def __init__(
        self, store: DatabaseStore, commands: QueueCommands, stops: Stops, removals: Removals | None = None
    ) -> None:
        self._store = store
        self._commands = commands
        self._stops = stops
        self._removals = Removals() if removals is None else removals
        self._changing = asyncio.Lock()
        self._left: dict[str, int] = {}
        """For each stop that has ended, the deliveries that stayed held because a removal had missed them."""

    def find_hold(self, entry: QueueEntry) -> Hold | None:
        """Return the hold that a message must get because its sender is stopped or a removal has missed it, or None."""
        name = find_name(self._stops.names, entry) or self._removals.find(entry)
        return Hold(Holder.STOP, name) if name else None

    def list_ended(self, counts: MailCounts) -> list[str]:
        """Return the stops that have ended, and still hold mail because their removal has missed it."""
        return list(filter(self._outlasts_stop, counts.stopped))

    def mark_missed(self, delivery: QueuedDelivery) -> QueuedDelivery:
        """Return a delivery for display, in which the holds of such stops do not claim that the sender is stopped."""
        holds = delivery.wait.holds
        ended = [hold for hold in holds if hold.holder is Holder.STOP and self._outlasts_stop(hold.name)]
        if not ended:
            return delivery
        marked = tuple(MissedByRemoval(hold.holder, hold.name) if hold in ended else hold for hold in holds)
        return replace(delivery, wait=replace(delivery.wait, holds=marked))

    async def count(self, waiting_of: str = "", resuming: Collection[str] = ()) -> MailCounts:
        """Count the held mail, the other mail of the sender `waiting_of`, and what only the stops `resuming` hold."""
        counts = MailCounts()
        for holds, count in (await self._store.count_held()).items():
            for hold in holds:
                if hold.is_of_sender:
                    by_name = counts.stopped if hold.holder is Holder.STOP else counts.above_limit
                    by_name[hold.name] += count
        if waiting_of:
            counts.waiting = await self._count_waiting(waiting_of)
        ending = [Hold(Holder.STOP, name) for name in resuming if name in counts.stopped]
        remaining = SenderNames(order.name for order in self._stops.active if order.name not in resuming)
        counts.freed = await self._count_freed(ending, remaining)
        return counts

    async def _count_waiting(self, name: str) -> int:
        """Count the deliveries of a sender that no stop holds yet. This reads the whole queue."""
        names = SenderNames([name])
        count = 0
        async for page in self._read(UNFINISHED):
            own = (claim.delivery.wait for claim in page if find_name(names, claim.entry))
            count += sum(all(hold.holder is not Holder.STOP for hold in wait.holds) for wait in own)
        return count

    async def _count_freed(self, ending: Sequence[Hold], remaining: SenderNames) -> int:
        """Count the deliveries that could be sent if these holds ended, while the `remaining` senders stay stopped."""
        count = 0
        for hold in ending:
            async for page in self._read(_select_held(hold)):
                # A delivery with several of the holds that end is counted for the first of them.
                own = [claim for claim in page if claim.delivery.wait.holds[0] == hold]
                count += sum(1 for claim in own if _is_freed(claim, ending, remaining) and not self._is_missed(claim))
        return count

    async def hold_stopped(self) -> int:
        """Hold the mail of all stopped senders. Return the number of deliveries that were under way."""
        under_way = 0
        async with self._changing:
            async for page in self._read(UNFINISHED):
                by_name: dict[str, list[Claim]] = {}
                for claim in page:
                    if hold := self.find_hold(claim.entry):
                        by_name.setdefault(hold.name, []).append(claim)
                for name, claims in by_name.items():
                    hold = Hold(Holder.STOP, name)
                    stop = self._stops.orders.get(name)
                    order = QueueOrder(
                        OrderAction.HOLD, UNFINISHED, stop.by if stop else "", hold.describe(), hold=hold
                    )
                    under_way += (await self._commands.apply(order, claims)).under_way
        return under_way

    async def release_resumed(self, *, again: bool = True) -> None:
        """Release the mail that is held by stops which have ended, unless a removal has missed it.

        Without `again`, the mail that has stayed is not read again as long as its number is the same.
        """
        left = {} if again else self._left
        self._left = {}
        for name, count in (await self.count()).stopped.items():
            order = self._stops.orders.get(name)
            if order is None or order.stopped:
                continue
            if left.get(name) != count:
                await self.change(OrderAction.RELEASE, Hold(Holder.STOP, name), order.by, f"{name} is resumed")
            if name in self._removals:
                self._left[name] = (await self.count()).stopped[name]

    async def list_missed(self, names: Sequence[str]) -> set[Key]:
        """Return the deliveries that only these stops hold, which have ended."""
        holds = [Hold(Holder.STOP, name) for name in names]
        keys: set[Key] = set()
        for hold in holds:
            async for page in self._read(_select_held(hold)):
                keys |= {claim.key for claim in page if _is_freed(claim, holds, self._stops.names)}
        return keys

    async def change(
        self, action: OrderAction, hold: Hold, by: str, reason: str, *, dry_run: bool = False
    ) -> tuple[set[Key], set[Key]]:
        """Release one hold, or remove the deliveries that have it. Return those that have left, and those that stay.

        Mail that somebody else holds too is not removed. Mail of a stopped sender keeps the hold of a limit.
        """
        order = QueueOrder(action, _select_held(hold), by, reason, hold=hold)
        left: set[Key] = set()
        stay: set[Key] = set()
        async with self._changing:
            async for page in self._read(order.selection):
                if action is OrderAction.REMOVE:
                    todo = [claim for claim in page if _is_held_only_for_sender(claim)]
                    free = todo
                else:
                    todo = [claim for claim in page if self._may_release(claim, hold)]
                    free = [claim for claim in todo if _is_freed(claim, [hold], self._stops.names)]
                keys = {claim.key for claim in free}
                stay |= {claim.key for claim in page} - keys
                if todo and not dry_run:
                    result = await self._commands.apply(order, todo)
                    keys &= set(result.changed)
                left |= keys
        return left, stay

    def _outlasts_stop(self, name: str) -> bool:
        order = self._stops.orders.get(name)
        return order is not None and not order.stopped and name in self._removals

    def _is_missed(self, claim: Claim) -> bool:
        return bool(self._removals.find(claim.entry))

    def _may_release(self, claim: Claim, hold: Hold) -> bool:
        """Return True if a hold may end. If the removal under another name has missed the mail, that holds it anew."""
        if hold.holder is Holder.STOP:
            return self._removals.find(claim.entry) != hold.name
        return not self.find_hold(claim.entry)

    async def _read(self, selection: Selection) -> AsyncIterator[Sequence[Claim]]:
        after: SearchPosition | None = FIRST
        while after is not None:
            page = await self._store.find(selection, PAGE, after=after)
            if page.found:
                yield page.found
            after = page.after


def _select_held(hold: Hold) -> Selection:
    return Selection(states=(DeliveryState.HELD,), hold=hold)


def _is_held_only_for_sender(claim: Claim) -> bool:
    """Return True if only stops and limits hold a delivery, and no operator or sink."""
    return all(hold.is_of_sender for hold in claim.delivery.wait.holds)


def _is_freed(claim: Claim, ending: Collection[Hold], stopped: SenderNames) -> bool:
    """Return True if a delivery can be sent once these holds have ended, while the senders `stopped` remain so."""
    others = any(hold not in ending for hold in claim.delivery.wait.holds)
    return not (others or find_name(stopped, claim.entry))
