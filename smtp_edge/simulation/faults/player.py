"""Injects a schedule of faults into a running simulation, repairs them, and waits until all mail is delivered.

Each fault has a task that starts the fault, waits, and repairs it. Faults may overlap in any way. For example, a relay
is restarted only when the last fault that keeps it down has ended.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from typing import assert_never

from msgspec.structs import replace

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.control.queue_commands import QueueOrder, QueueOrderError
from smtp_edge.control.queue_transitions import OrderAction
from smtp_edge.core.queue.classify import ROUTES_FILE
from smtp_edge.core.queue.selection import Selection
from smtp_edge.core.queue.sql.export import export_mail, import_mail
from smtp_edge.features.copies.feed import ASK_MIN_S
from smtp_edge.features.copies.record import load_record
from smtp_edge.node.node import Node
from smtp_edge.simulation.faults.audit import MEMO_S, Audit
from smtp_edge.simulation.faults.injector import FaultInjector
from smtp_edge.simulation.faults.schedule import Fault, FaultKind
from smtp_edge.simulation.faults.stranding import STRANDED_S, StrandWatch
from smtp_edge.simulation.machine.disk import Backup, DiskFault
from smtp_edge.simulation.relay import SimulatedRelay
from smtp_edge.simulation.topology import Topology

CHECK_S = 2.0
"""The time between two checks of the invariants. They are also checked before and after each fault."""
POLL_S = 0.05
FLUSH_S = 14.0
"""The time between two flushes of the queues after the faults.

A flush restarts the seconds for which a delivery looks for a next hop before it is deferred. With frequent flushes,
mail that has visited all relays would never be deferred, and so would never be allowed to visit them again.
"""
PATIENCE_S = 90.0
"""After all faults have ended, mail counts as stuck if none has left the queues for this long."""
LOST_REPLIES_SHARE = 0.5
RESET_S = 1.0
"""During a fault that makes a relay lose replies, its connections for second copies are reset at this interval."""
RELEASE_S = 10.0
"""The longest time for which a relay runs with `copies = 1` before an export, so that its copies are discarded."""


class FaultPlayer:
    """Injects the faults of one schedule into a running mesh. `note` gets a line for the timeline when one begins."""

    def __init__(
        self,
        topology: Topology,
        relays: Mapping[str, SimulatedRelay],
        injector: FaultInjector,
        audit: Audit,
        *,
        now: Callable[[], float],
        note: Callable[[str], None],
    ) -> None:
        self._topology, self._relays, self._injector, self._audit = topology, relays, injector, audit
        self._now, self._note = now, note
        self._strands = StrandWatch(topology, relays, audit.ledger.by_host)
        self._active = Counter[tuple[object, ...]]()
        """For each condition, such as a certain relay being down, the number of overlapping faults that cause it."""
        self._originals: dict[tuple[object, ...], Callable[[], None]] = {}
        self._disk_users = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._clock_was_set = False
        self._drained = {name for name, relay in relays.items() if relay.draining}
        """The relays that the test itself has drained."""

    async def play(self, faults: Sequence[Fault], until: float) -> None:
        """Inject `faults` at their times, and return when all have ended and the time `until` has come.

        Raises InvariantError if mail is lost, duplicated or stranded meanwhile.
        """
        pending = tasks = [asyncio.create_task(self._play(fault)) for fault in faults]
        tasks.append(asyncio.create_task(asyncio.sleep(until - self._now())))
        try:
            while pending:
                await asyncio.wait(pending, timeout=CHECK_S, return_when=asyncio.FIRST_COMPLETED)
                pending = [task for task in tasks if not task.done() or task.result()]
                self._audit.check()
                self._strands.check(self._now())
        finally:
            for task in tasks:
                task.cancel()

    async def settle(self) -> None:
        """Wait until all mail is delivered, held, or deferred again by its host. Raises InvariantError."""
        audit, fewest, since = self._audit, float("inf"), self._now()
        flush_at = since + STRANDED_S + 2 * CHECK_S  # an earlier flush would hide stranded mail
        while waiting := audit.list_waiting():
            if len(waiting) < fewest:
                fewest, since = len(waiting), self._now()
            if self._now() - since >= PATIENCE_S:
                if stuck := [parcel for parcel in waiting if audit.deferred_at.get(parcel, -1.0) < since]:
                    raise audit.build_stuck_error(stuck)
                return
            if self._now() >= flush_at:
                flush_at = self._now() + FLUSH_S
                await self._retry_if_due_late()
            await asyncio.sleep(CHECK_S)
            audit.check()
            self._strands.check(self._now())

    async def _retry_if_due_late(self) -> None:
        """Flush a relay's queue if long retry pauses or a changed clock could make deferred mail look stuck."""
        for relay in self._relays.values():
            if self._clock_was_set or relay.settings.queue.retry_max_s > PATIENCE_S / 3:
                await self._order(relay, OrderAction.RETRY)

    async def _play(self, fault: Fault) -> None:
        backup = None
        if fault.kind is FaultKind.RESTORE:
            await asyncio.sleep(fault.at - fault.amount_s - self._now())
            backup = self._relays[fault.target].disk.back_up()
        await asyncio.sleep(fault.at - self._now())
        self._audit.check()
        self._audit.record_fault()
        self._note(str(fault))
        if fault.kind is FaultKind.HOST_DOWN:
            with self._hold((fault.kind, fault.target), lambda: self._injector.restart(fault.target)):
                self._injector.kill(fault.target)
                await asyncio.sleep(fault.for_s)
        else:
            await self._play_on_relay(fault, self._relays[fault.target], backup)

    async def _play_on_relay(self, fault: Fault, relay: SimulatedRelay, backup: Backup | None) -> None:
        match fault.kind:
            case FaultKind.KILL | FaultKind.POWER_CUT | FaultKind.STOP:
                async with self._down(relay, fault.kind):
                    await asyncio.sleep(fault.for_s)
            case FaultKind.FREEZE:
                self._injector.freeze(relay.name, fault.for_s)
                await asyncio.sleep(fault.for_s)
            case FaultKind.EMPTY_DISK | FaultKind.RESTORE:
                await self._replace_disk(fault, relay, backup)
            case FaultKind.FULL_DISK | FaultKind.FAILING_DISK:
                with self._change(relay.disk, "fault", DISK_FAULTS[fault.kind]):
                    await asyncio.sleep(fault.for_s)
            case FaultKind.SLOW_DISK:
                with self._change(relay.disk, "commit_s", fault.amount_s):
                    await asyncio.sleep(fault.for_s)
                    self._audit.record_fault()
            case FaultKind.CUT | FaultKind.ONE_WAY_CUT | FaultKind.ISOLATE:
                await self._cut(fault)
            case FaultKind.FIREWALL:
                await self._block_connections(relay, self._relays[fault.other], fault.for_s)
            case FaultKind.LOST_REPLIES:
                await self._lose_replies(relay, fault.for_s)
            case FaultKind.CLOCK_STEP:
                self._clock_was_set = True
                relay.wall_offset_s += fault.amount_s
                await asyncio.sleep(fault.for_s)
                relay.wall_offset_s -= fault.amount_s
            case FaultKind.DRAIN:
                await self._drain(relay, fault.for_s, restart=False)
            case FaultKind.UPGRADE:
                for each in sorted(self._relays.values(), key=lambda other: other.name < relay.name):
                    await self._drain(each, fault.for_s / len(self._relays), restart=True)
            case FaultKind.RELOAD:
                await self._rename_routes(relay, fault.for_s)
            case FaultKind.HOLD:
                await self._order(relay, OrderAction.HOLD)
                await asyncio.sleep(fault.for_s)
                await self._order(relay, OrderAction.RELEASE)
            case FaultKind.REMOVE:
                await self._remove(relay)
            case FaultKind.MOVE:
                await self._order(relay, OrderAction.MOVE, hop=self._topology.hop_id(fault.other))
            case FaultKind.EXPORT:
                await self._export(fault, relay, self._relays[fault.other])
            case FaultKind.HOST_DOWN:
                raise AssertionError("a host is no relay")
            case _:
                assert_never(fault.kind)

    # -- conditions that several faults may hold at once ---------------------------------------------------------------

    @contextlib.contextmanager
    def _hold(self, key: tuple[object, ...], undo: Callable[[], None]) -> Iterator[None]:
        """Keep the condition `key` in force during the block, which may overlap with other blocks for that key.

        When the last block ends, the `undo` of the first one is called.
        """
        self._active[key] += 1
        self._originals.setdefault(key, undo)
        yield
        self._active[key] -= 1
        if not self._active[key]:
            self._originals.pop(key)()

    @contextlib.contextmanager
    def _change(self, target: object, attribute: str, value: object) -> Iterator[None]:
        original = getattr(target, attribute)
        with self._hold((id(target), attribute), lambda: setattr(target, attribute, original)):
            setattr(target, attribute, value)
            yield

    @contextlib.asynccontextmanager
    async def _down(self, relay: SimulatedRelay, how: FaultKind) -> AsyncIterator[None]:
        with self._hold(("down", relay.name), lambda: self._injector.restart(relay.name)):
            end = {FaultKind.KILL: self._injector.kill, FaultKind.STOP: self._injector.stop}
            end.get(how, self._injector.silence)(relay.name)
            await _wait_until(lambda: not relay.running)
            yield

    # -- faults with several steps -------------------------------------------------------------------------------------

    async def _replace_disk(self, fault: Fault, relay: SimulatedRelay, backup: Backup | None) -> None:
        audit = self._audit
        async with self._down(relay, FaultKind.POWER_CUT):
            async with self._disk_users[relay.name]:
                memo, recent = relay.memo, audit.list_handed_on(relay, MEMO_S) if relay.can_leave_memos else None
                audit.record_lost_disk(relay)
                relay.replace_disk(backup)
                relay.drain(
                    relay.name in self._drained or self._active["drain", relay.name] > 0
                )  # a backup has its own
                audit.restored[fault] = {item.parcel for item in relay.read_queue()} | relay.read_copies()
                copies = relay.read_copies()
            await asyncio.sleep(fault.for_s)
        node, gossip = relay.node, relay.gossip
        await _wait_until(lambda: relay.alive or not relay.running or relay.node is not node)
        if recent is not None and relay.alive and memo in gossip.recalled and not relay.counters.ownership_lost:
            audit.restored[fault] &= recent | copies

    async def _cut(self, fault: Fault) -> None:
        here = fault.target
        others = [name for name in self._relays if name != here] if fault.kind is FaultKind.ISOLATE else [fault.other]
        pairs = [(here, other) for other in others]
        pairs += [(other, here) for other in others if fault.kind is not FaultKind.ONE_WAY_CUT]
        for pair in pairs:
            self._injector.cut(*pair)
        for name in (here, *others) if len(others) == 1 else (here,):
            self._audit.record_cut_off(self._relays[name])
        await asyncio.sleep(fault.for_s)
        for pair in pairs:
            self._injector.mend(*pair)

    async def _block_connections(self, here: SimulatedRelay, there: SimulatedRelay, for_s: float) -> None:
        def lift() -> None:
            here.firewalled.discard(there.node_id)
            self._injector.unblock(here.name, there.name)

        with self._hold(("firewall", here.name, there.name), lift):
            here.firewalled.add(there.node_id)
            self._injector.block(here.name, there.name)
            until = self._now() + for_s
            await asyncio.sleep(min(for_s, max(ASK_MIN_S, here.settings.queue.in_doubt_hold_s)))
            while (left_s := until - self._now()) > POLL_S:
                self._audit.record_unreachable_keeper(here, there)
                await asyncio.sleep(min(CHECK_S, left_s))

    async def _lose_replies(self, relay: SimulatedRelay, for_s: float) -> None:
        until = self._now() + for_s
        with contextlib.ExitStack() as stack:
            for there in (*relay.exits, *(name for name in self._relays if name != relay.name)):
                link = self._topology.link(relay.name, there)
                stack.enter_context(self._change(link, "lost_replies", LOST_REPLIES_SHARE))
            while (left_s := until - self._now()) > POLL_S:
                self._audit.record_fault()
                for channel in relay.channels:
                    channel.reset()
                await asyncio.sleep(min(RESET_S, left_s))

    async def _drain(self, relay: SimulatedRelay, for_s: float, *, restart: bool) -> None:
        with self._hold(("drain", relay.name), lambda: relay.drain(relay.name in self._drained)):
            relay.drain(True)
            await asyncio.sleep(for_s)
            if restart:
                async with self._down(relay, FaultKind.STOP):
                    await asyncio.sleep(POLL_S)

    async def _rename_routes(self, relay: SimulatedRelay, for_s: float) -> None:
        """Give all routes other names for a while, so that waiting mail has to change its class twice."""
        routes = relay.settings.route
        renamed = tuple(it if it.name == EVENTS_CLASS else replace(it, name=f"{it.name}-new") for it in routes)
        with self._hold(("routes", relay.name), lambda: relay.reload(replace(relay.settings, route=routes))):
            relay.reload(replace(relay.settings, route=renamed))
            await asyncio.sleep(for_s)

    async def _order(
        self, relay: SimulatedRelay, action: OrderAction, queue_ids: tuple[str, ...] = (), hop: str = ""
    ) -> set[tuple[str, int]]:
        """Run an operator's queue command at a relay, for some messages or all.

        Returns the deliveries that it changed.
        """
        order = QueueOrder(action, Selection(queue_ids=queue_ids), "simulation", hop=hop, all=not queue_ids)

        async def carry_out(node: Node) -> set[tuple[str, int]]:
            try:
                return set((await node.queue_commands.carry_out(order)).changed)
            except (StoreError, QueueOrderError):
                return set()

        return await relay.call(carry_out) or set()

    async def _remove(self, relay: SimulatedRelay) -> None:
        """Remove every third message from a relay's queue, as an operator would, and tell the audit.

        If the relay does not answer, the messages may or may not be gone.
        """
        stored = relay.read_queue()
        queue_ids = tuple(sorted({item.queue_id for item in stored})[::3])
        if queue_ids and relay.alive:
            self._audit.record_order([item.parcel for item in stored if item.queue_id in queue_ids])
            removed = await self._order(relay, OrderAction.REMOVE, queue_ids)
            left = {item.parcel for item in relay.read_queue()}
            gone = [item for item in stored if item.queue_id in queue_ids and item.parcel not in left]
            self._audit.record_removal(relay, [item.parcel for item in gone if (item.queue_id, item.copy) in removed])

    async def _export(self, fault: Fault, source: SimulatedRelay, target: SimulatedRelay) -> None:
        """Move the queue of one relay to another one, or to the same one, as the manual says."""
        path = source.disk.folder.with_name(f"export-{fault.number}")
        async with contextlib.AsyncExitStack() as stack:
            if source.settings.queue.copies > 1:
                await stack.enter_async_context(self._one_copy(source))
            await stack.enter_async_context(self._down(source, FaultKind.STOP))
            async with self._disk_users[source.name]:
                if _has_keepers(source):
                    return
                parcels = [item.parcel for item in source.read_queue()]
                self._audit.exported.update(parcels)
                try:
                    await source.use_queue(lambda store: export_mail(store, path, source.wall()))
                except StoreError:
                    self._audit.record_doubtful(parcels)
            await asyncio.sleep(fault.for_s / 2)
        while path.exists():
            async with self._down(target, FaultKind.STOP), self._disk_users[target.name]:
                with contextlib.suppress(StoreError):
                    await target.use_queue(lambda store: import_mail(store, path, target.wall()))
                    (target.disk.folder / ROUTES_FILE).unlink(missing_ok=True)
                    target.had_keeper = False
                    break
            await asyncio.sleep(CHECK_S)
        self._audit.exported.subtract(parcels)

    @contextlib.asynccontextmanager
    async def _one_copy(self, relay: SimulatedRelay) -> AsyncIterator[None]:
        """Restart a relay with `copies = 1`, so that other relays discard their copies of its mail."""
        queue = relay.settings.queue

        def configure(copies: int) -> None:
            relay.settings = replace(relay.settings, queue=replace(queue, copies=copies))

        with self._hold(("copies", relay.name), lambda: configure(queue.copies)):
            async with self._down(relay, FaultKind.STOP):
                configure(1)
            until = self._now() + RELEASE_S
            await _wait_until(lambda: not _has_keepers(relay) or self._now() >= until)
            yield


DISK_FAULTS = {FaultKind.FULL_DISK: DiskFault.FULL, FaultKind.FAILING_DISK: DiskFault.FAILING}


def _has_keepers(relay: SimulatedRelay) -> bool:
    record = load_record(relay.disk.folder / "queue")
    return record is not None and bool(record.keepers)


async def _wait_until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110  (nothing announces these conditions)
        await asyncio.sleep(POLL_S)
