"""Plays the operator's queue and sender commands among random faults, and tells the audit what they have confirmed.

A command may fail, or its relay may die. The audit then expects nothing of it.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable

from router.policy import ANY_WAY, DestinationClass
from smtp_edge.admin.calls.table import Calls
from smtp_edge.admin.client.answers import CallError
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.control.queue_commands import QueueOrderError
from smtp_edge.control.queue_transitions import OrderAction, QueueOrder
from smtp_edge.core.queue.search.selection import FIRST, SearchPosition, Selection
from smtp_edge.core.queue.wait import Holder
from smtp_edge.node.node import Node
from smtp_edge.simulation.faults.audit import Audit
from smtp_edge.simulation.machine.contents import Content, StoredParcel
from smtp_edge.simulation.relay import OPERATOR, SimulatedRelay
from smtpmesh.admin.v1 import admin_pb2 as pb


class Operator:
    """Gives orders to the relays of one mesh, one at a time at each relay."""

    def __init__(self, relays: Collection[SimulatedRelay], audit: Audit, now: Callable[[], float]) -> None:
        self._relays = relays
        self._audit = audit
        self._rules = audit.rules
        self._now = now
        self._busy: dict[SimulatedRelay, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._held: set[str] = set()
        """The names of the messages that this operator has tried to hold."""
        self._stopped = ""
        """The sender that this operator stops and resumes, once it has chosen one."""
        self._stopping = asyncio.Lock()

    async def hold(self, relay: SimulatedRelay, for_s: float) -> None:
        """Hold the mail at a relay, and release it later wherever it is then."""
        async with self._busy[relay]:
            stored = relay.read_queue()
            names = {item.parcel.name for item in stored}
            self._held |= names
            changed = await self._change(relay, OrderAction.HOLD, stored)
            held = [item for item in relay.read_queue() if (item.queue_id, item.copy) in changed]
            self._audit.record_hold(relay, [item for item in held if item.content is Content.MAIL])
        await asyncio.sleep(for_s)
        await self._release(names)

    async def remove(self, relay: SimulatedRelay) -> None:
        """Remove every third message from a relay's queue."""
        async with self._busy[relay]:
            stored = relay.read_queue()
            chosen = sorted({item.queue_id for item in stored})[::3]
            stored = [item for item in stored if item.queue_id in chosen]
            with self._audit.removing(relay, stored) as confirmed:
                confirmed |= await self._change(relay, OrderAction.REMOVE, stored)

    async def remove_sender(self, relay: SimulatedRelay) -> None:
        """Run `sender remove`, which may delete only the mail that a stop or a limit holds, and nobody else."""
        async with self._busy[relay]:
            name = self._stopped or self._rules.find_busiest()
            stored = [
                item for item in relay.read_queue() if item.holds and set(item.holds) <= {Holder.STOP, Holder.LIMIT}
            ]
            with self._audit.removing(relay, stored):
                if stored:
                    await _call(relay, lambda node: node.senders.change_mail(OrderAction.REMOVE, name, OPERATOR, ""))

    async def move(self, relay: SimulatedRelay, peer: SimulatedRelay) -> None:
        """Move all mail of a relay to another one."""
        request = pb.ChangeQueueRequest(action="move", all=True, to_node=peer.node_id)
        while page := await _call(relay, lambda node: Calls(node).answer("ChangeQueue", request, lambda: OPERATOR)):
            if not page.after_id:
                return
            request.after_id = page.after_id
            request.after_copy = page.after_copy

    async def move_to_class(self, relay: SimulatedRelay) -> None:
        """Move the mail of a relay to the class of its first route that has no policy."""
        async with self._busy[relay]:
            wanted = _find_class_without_policy(relay)
            stored = [item for item in relay.read_queue() if item.content is Content.MAIL]
            if wanted is None or not relay.alive:
                return
            self._rules.redirected.update(item.parcel for item in stored)
            self._rules.forget_moves(relay)
            changed = await self._change(relay, OrderAction.MOVE, stored, wanted.class_id)
            moved = [item for item in stored if (item.queue_id, item.copy) in changed]
            self._rules.moved |= {(relay, item.queue_id, item.parcel): wanted for item in moved}

    async def stop_sender(self, relay: SimulatedRelay, for_s: float) -> None:
        """Stop the busiest sender for a while, unless it is stopped already."""
        self._stopped = self._stopped or self._rules.find_busiest()
        name = self._stopped
        if not name or self._stopping.locked():
            return
        async with self._stopping:
            if await _call(relay, lambda node: node.senders.stop_sender(name, OPERATOR, "")):
                self._rules.stops[name] = relay, self._now()
            await asyncio.sleep(for_s)
            self._rules.stops.pop(name, None)
            await self._resume(relay)

    async def forget(self, gone: SimulatedRelay, at: SimulatedRelay) -> bool:
        """Run `node forget` at a relay. Return False if it has failed, because the node is not known to be away."""
        request = pb.ForgetNodeRequest(name=gone.node_id)
        return bool(await _call(at, lambda node: Calls(node).answer("ForgetNode", request, lambda: OPERATOR)))

    async def flush(self, relay: SimulatedRelay, queue_ids: tuple[str, ...] = ()) -> None:
        """Make the deferred mail of a relay due, or only the messages with these ids."""
        order = QueueOrder(OrderAction.RETRY, Selection(queue_ids=queue_ids), OPERATOR, all=True)
        await _call(relay, lambda node: node.queue_commands.carry_out_fully(order))

    async def finish(self) -> bool:
        """End the holds and stops that a fault has preserved or brought back. Return True if there were any."""
        stopped = [relay for relay in self._relays if any(Holder.STOP in item.holds for item in relay.read_queue())]
        if self._stopped:
            for relay in stopped:
                await self._resume(relay)
        has_released = await self._release(self._held)
        return has_released or bool(stopped and self._stopped)

    async def _resume(self, relay: SimulatedRelay) -> None:
        await _call(relay, lambda node: node.senders.resume_sender(self._stopped, OPERATOR, ""))

    async def _release(self, names: Collection[str]) -> bool:
        """Release these messages, and return True if there were any.

        A message is skipped if `queue release` would remove another hold than the operator's.
        """
        has_released = False
        for relay in self._relays:
            async with self._busy[relay]:
                held = [item for item in relay.read_queue() if item.holds and item.parcel.name in names]
                others = {item.queue_id for item in held if item.holds[-1] not in (Holder.OPERATOR, Holder.STOP)}
                own = [item for item in held if item.queue_id not in others and Holder.OPERATOR in item.holds]
                self._audit.held -= {item.parcel for item in own}
                has_released |= bool(await self._change(relay, OrderAction.RELEASE, own))
        return has_released

    async def _change(
        self, relay: SimulatedRelay, action: OrderAction, items: Iterable[StoredParcel], class_id: str = ""
    ) -> set[tuple[str, int]]:
        """Run a queue command for some messages, and return the deliveries for which it has reported success."""
        selection = Selection(queue_ids=tuple(sorted({item.queue_id for item in items})))
        order = QueueOrder(action, selection, OPERATOR, class_id=class_id)
        changed: set[tuple[str, int]] = set()

        async def carry_out(node: Node) -> None:
            after: SearchPosition | None = FIRST
            while after is not None:
                page = await node.queue_commands.carry_out(order, after)
                changed.update(page.changed)
                after = page.after

        if selection.queue_ids:
            await _call(relay, carry_out)
        return changed.copy()  # a killed process may still add to it


def _find_class_without_policy(relay: SimulatedRelay) -> DestinationClass | None:
    classes = (relay.table.find_class(route.name) for route in relay.settings.route if route.name != EVENTS_CLASS)
    return next((wanted for wanted in classes if wanted is not None and wanted.policy == ANY_WAY), None)


async def _call[T](relay: SimulatedRelay, command: Callable[[Node], Awaitable[T]]) -> T | None:
    """Return the result of a command, or None if it fails or the relay does not answer."""

    async def run(node: Node) -> T | None:
        with contextlib.suppress(CallError, QueueOrderError, StoreError):
            return await command(node)
        return None

    return await relay.call(run)
