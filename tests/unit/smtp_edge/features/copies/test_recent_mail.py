"""Mail that is not in doubt is loaded in the usual turns, at a cost that does not depend on the backlog."""

import asyncio
import random
import sqlite3
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path

import pytest

from router.priority import Priority
from smtp_edge.core.queue.entry import NewEntry
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.writing.changes import Call, Claiming
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from smtp_edge.features.copies.id_set import IdSet
from smtp_edge.features.copies.recent_mail import claim_recent, forget_recent
from tests.unit.smtp_edge.core.queue.builders import AT, build_new
from tests.unit.smtp_edge.core.queue.sqlite.stores import build_store


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[SQLiteStore]:
    store = build_store(tmp_path / "queue")
    await store.open()
    yield store
    await store.close()


async def put(store: SQLiteStore, *entries: NewEntry) -> list[str]:
    await asyncio.gather(*(store.put(new, claim=False) for new in entries))
    return [new.entry.queue_id for new in entries]


async def load(store: SQLiteStore, first_id: str, limit: int) -> list[str]:
    claims = await store._commit(Claiming(claim_recent, first_id, limit, AT, None, store._claimant, store._marks))
    return [claim.entry.queue_id for claim in claims]


async def test_urgent_mail_passes_a_campaign_and_older_mail_stays(store: SQLiteStore) -> None:
    (old,) = await put(store, build_new("resets", priority=Priority.HIGH))
    campaign = await put(store, *(build_new() for _ in range(5)))
    assert await load(store, campaign[0], 1) == campaign[:1]
    reset = await put(store, build_new("resets", priority=Priority.HIGH))
    assert await load(store, campaign[0], 2) == [*reset, campaign[1]]
    assert await load(store, campaign[3], 9) == campaign[3:]
    assert await load(store, old, 9) == [old, campaign[2]]


@pytest.mark.parametrize("is_forgotten", [False, True])
async def test_mail_that_is_deferred_again_is_loaded_when_it_is_due(store: SQLiteStore, is_forgotten: bool) -> None:
    def defer(connection: Connection, totals: TotalsChanges) -> None:
        connection.execute("UPDATE delivery SET state = 'deferred', due_at = 1")

    _, new = await put(store, build_new(), build_new())
    assert await load(store, new, 9) == [new]
    if is_forgotten:
        await store._commit(Call(forget_recent))
    await store._commit(Call(defer))
    assert await load(store, new, 9) == [new]


@pytest.mark.slow
async def test_the_cost_of_a_search_does_not_grow_with_the_backlog(store: SQLiteStore) -> None:
    steps: list[None] = []

    def count_steps(connection: Connection, totals: TotalsChanges) -> None:
        assert isinstance(connection, sqlite3.Connection)
        connection.set_progress_handler(lambda: steps.append(None), 10)

    await store._commit(Call(count_steps))
    costs = []
    for count in (20, 500):
        await put(store, *(build_new(received_at=AT - timedelta(hours=1)) for _ in range(count)))
        first, *_ = await put(store, *(build_new() for _ in range(count)))
        await load(store, first, 5)
        steps.clear()
        assert len(await load(store, first, 5)) == 5
        costs.append(len(steps))
    assert costs[1] < 1.2 * costs[0]


def test_a_set_of_ids_knows_its_lowest_one() -> None:
    rng = random.Random(1)
    ids = IdSet()
    model: set[str] = set()
    for _ in range(2000):
        added, *removed = (str(rng.randrange(30)) for _ in range(rng.randrange(1, 6)))
        ids.add(added)
        ids.discard_all(removed)
        model = (model | {added}).difference(removed)
        assert (ids.find_lowest(), len(ids)) == (min(model, default=""), len(model))
