"""The steps in steps.md are those of the code: each is tried in every state."""

import itertools
import re
from collections.abc import Awaitable, Callable
from datetime import timedelta
from pathlib import Path

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.control.queue_transitions import TRANSITIONS, OrderAction, QueueOrder, decide
from smtp_edge.control.recovery.restored_queue import KeptMemo
from smtp_edge.control.recovery.restored_queue import decide as decide_restored
from smtp_edge.core.dispatch.dsn import Reporter, Reporting
from smtp_edge.core.hooks import Hooks
from smtp_edge.core.queue.entry import Claim, ClassGroup, DeliveryState, OperatorDecision, Reclassification
from smtp_edge.core.queue.retry_schedule import RetryPolicy
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.sql.queue_memo import QueueMemo, Run, WaitingList
from smtp_edge.core.queue.sql.schema.rows import CORRUPT
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from tests.sqlite_files import connect_sqlite
from tests.unit.smtp_edge.core.queue.builders import (
    AT,
    IDS,
    build_deferral,
    build_end,
    build_new,
    build_note,
    hold,
)
from tests.unit.smtp_edge.core.queue.sqlite.stores import build_store

PAGE = Path(__file__).with_name("steps.md")
ROW = re.compile(r"^\| (?!before)([a-z, -]+) \| ([a-z ]+) \| ([a-z, -]+) \|[^|]*\|$", re.MULTILINE)
NONE = "-"
EARLY = "claimed early"
"""Claimed before its time: given back, it waits for that again."""
STATES = [NONE, EARLY, *(state.value for state in DeliveryState), CORRUPT]
REPORTING = Reporting(
    policy=RetryPolicy.from_settings(QueueSettings()),
    reporter=Reporter(
        hostname="relay.example",
        node_id="relay",
        new_queue_id=IDS.new,
        lifetime=timedelta(days=5),
    ),
)
LATER = AT + timedelta(days=4)

Line = tuple[str, str, str]
"""State before, step, state after."""


def read_table() -> set[Line]:
    """The table of steps; a cell may name several states."""
    rows = re.findall(r"^\| ([a-z, -]+) \| ([a-z ]+) \| ([a-z, -]+) \|[^|]*\|$", PAGE.read_text("utf-8"), re.MULTILINE)
    rows = [row for row in rows if row[1] != "step"]
    lines = set()
    for before, step, after in rows:
        lines |= set(itertools.product(before.split(", "), [step], after.split(", ")))
    return lines


class World:
    """A queue with one message, in some state."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.store: SQLiteStore = build_store(folder)
        self.new = build_new(queue_id=IDS.new(AT))
        self.claim: Claim | None = None
        """As it was claimed last; perhaps no more."""

    @property
    def name(self) -> str:
        return self.new.entry.queue_id

    async def bring_to(self, state: str) -> None:
        """Begin again with a new message. Emptying the queue is much quicker than creating one."""
        self.execute("DELETE FROM note; DELETE FROM delivery; DELETE FROM body; DELETE FROM entry")
        self.new = build_new(queue_id=IDS.new(AT))
        self.claim = None
        if state == NONE:
            return
        (self.claim,) = (await self.store.put(self.new)).claims
        match state:
            case "claimed":
                pass
            case "claimed early":
                await self.store.settle([build_deferral(self.claim, 60)])
                (self.claim,) = await self.store.claim_early("default", 1, AT)
            case "held":
                await self.store.settle([build_end(self.claim, DeliveryState.QUEUED)])
                await hold(self.store, self.name)
            case "deferred":
                await self.store.settle([build_deferral(self.claim, 60)])
            case "corrupt":
                await self.store.settle([build_end(self.claim, DeliveryState.QUEUED)])
                self.execute("UPDATE entry SET document = '{'")
                await self.store.claim(1, AT)
            case _:
                await self.store.settle([build_end(self.claim, DeliveryState(state))])
        assert self.state() == state.partition(" ")[0]

    def state(self) -> str:
        """On disk."""
        with connect_sqlite(self.folder / "queue.db") as connection:
            row = connection.execute("SELECT state FROM delivery WHERE queue_id = ?", (self.name,)).fetchone()
        connection.close()
        return NONE if row is None else str(row[0])

    def execute(self, statement: str) -> None:
        """What a damaged disk does."""
        with connect_sqlite(self.folder / "queue.db") as connection:
            connection.executescript(f"PRAGMA synchronous = OFF; {statement}")
        connection.close()

    async def find(self) -> list[Claim]:
        """As an order finds it: what is claimed waits in memory."""
        if self.state() == "claimed":
            assert self.claim is not None
            return [self.claim]
        return list((await self.store.find(Selection((self.name,), states=tuple(DeliveryState)), 10)).found)

    async def restart(self) -> None:
        """The process has ended, another one begins."""
        await self.store.close()
        self.store = build_store(self.folder)
        await self.store.open()


Step = Callable[[World], Awaitable[object]]


async def put(world: World) -> None:
    await world.store.put(world.new)


async def put_unclaimed(world: World) -> None:
    await world.store.put(world.new, claim=False)


async def put_deferred(world: World) -> None:
    (delivery,) = world.new.deliveries
    later = delivery.but(state=DeliveryState.DEFERRED, next_attempt_at=LATER)
    await world.store.put(type(world.new)(world.new.entry, (later,)), claim=False)


async def claim(world: World) -> None:
    await world.store.claim(1, LATER)


async def claim_these(world: World) -> None:
    await world.store.claim_these([(world.name, 0)], AT)


async def claim_early(world: World) -> None:
    await world.store.claim_early("default", 1, AT)


async def claim_damaged(world: World) -> None:
    world.execute("DELETE FROM body")
    await world.store.claim(1, LATER)


def settle(after: DeliveryState) -> Step:
    async def step(world: World) -> None:
        if world.claim is not None:
            await world.store.settle([build_end(world.claim, after)])

    return step


def order(action: OrderAction) -> Step:
    async def step(world: World) -> None:
        ruling = QueueOrder(action, Selection(), "sue", class_id="two" if action is OrderAction.MOVE else "")
        decided = [decide(ruling, item, AT, REPORTING, Hooks()) for item in await world.find()]
        await world.store.change([one for one in decided if one is not None])

    return step


def force(after: DeliveryState) -> Step:
    """An order that nobody's rules allow, for what is over."""

    async def step(world: World) -> None:
        for item in await world.find():
            if item.delivery.state.final:
                await world.store.change([OperatorDecision(item.delivery.state, build_end(item, after))])

    return step


async def reroute(world: World) -> None:
    (delivery,) = world.new.deliveries
    token = world.claim.token if world.claim is not None and world.state() == "claimed" else 0
    groups = (ClassGroup("two", delivery.recipients, "token"),)
    await world.store.regroup([Reclassification(world.name, 0, token, delivery.recipients, groups)])


async def retry_corrupt(world: World) -> None:
    await world.store.retry_corrupt([world.name], build_note("retried"))


async def discard_corrupt(world: World) -> None:
    await world.store.discard_corrupt([world.name], build_note("removed"))


async def wake(world: World) -> None:
    await world.store.wake(["default"], AT)


async def prune(world: World) -> None:
    await world.store.prune(LATER)


def restore(*memos: KeptMemo) -> Step:
    """The queue turns out to be a backup."""

    async def step(world: World) -> None:
        await world.restart()
        decided = [decide_restored(item, memos, AT, hold=True)[1] for item in await world.find()]
        await world.store.change([one for one in decided if one is not None])

    return step


NOTHING_WAITED = KeptMemo("mx2", QueueMemo((Run(IDS.run),), WaitingList({})))
STEPS: dict[str, list[Step]] = {
    "put": [put, put_unclaimed, put_deferred],
    "claim": [claim, claim_these, claim_early],
    "set aside": [claim_damaged],
    "settle": [settle(state) for state in DeliveryState if state is not DeliveryState.CLAIMED],
    "start": [World.restart],
    **{action.value: [order(action)] for action in TRANSITIONS},
    "reroute": [reroute],
    "restore": [restore(), restore(NOTHING_WAITED)],
    "damaged retry": [retry_corrupt],
    "damaged remove": [discard_corrupt],
    "prune": [prune],
    "none": [wake, *(force(state) for state in DeliveryState)],
}


def test_the_table_knows_every_state_and_every_step() -> None:
    lines = read_table()
    assert {state for before, _, after in lines for state in (before, after)} == {*STATES} - {EARLY}
    assert {step for _, step, _ in lines} == {*STEPS} - {"none"}


@pytest.mark.slow
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.rfc("5321 6.1a")
async def test_every_step_in_every_state_does_what_the_table_says(tmp_path: Path, step: str) -> None:
    seen: set[Line] = set()
    states = [NONE] if step == "put" else STATES[1:]
    world = World(tmp_path / "queue")
    await world.store.open()
    for before, act in itertools.product(states, STEPS[step]):
        await world.bring_to(before)
        found = world.state()
        await act(world)
        if world.state() != found:
            seen.add((found, step, world.state()))
    await world.store.close()
    assert seen == {line for line in read_table() if line[1] == step}
