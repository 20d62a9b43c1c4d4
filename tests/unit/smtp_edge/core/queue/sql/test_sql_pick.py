"""Which mail on disk is next: classes and senders take turns within their shares, however many there are."""

from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from router.priority import NORMAL, Priority
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.fair_share import FairShare, find_lane
from smtp_edge.core.queue.sql import pick as sql_pick
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from tests.unit.smtp_edge.core.queue.builders import AT, build_deferral, build_end, build_new
from tests.unit.smtp_edge.core.queue.sqlite.stores import build_store


@pytest.fixture
async def store(tmp_path: Path) -> Any:
    store = build_store(tmp_path / "queue")
    await store.open()
    yield store
    await store.close()


async def put(store: SQLiteStore, class_id: str, minutes: float = 0) -> None:
    await store.put(build_new(class_id, received_at=AT + timedelta(minutes=minutes)), claim=False)


def in_memory(class_id: str, count: int) -> dict[Any, int]:
    return {(class_id, NORMAL): count, (class_id, NORMAL, 0): count}


async def claim(store: SQLiteStore, limit: int, shares: FairShare | None = None) -> list[str]:
    return [claim.delivery.class_id for claim in await store.claim(limit, AT, shares=shares)]


@pytest.mark.parametrize(
    ("free", "taken", "room"),
    [(10, 0, 5), (10, 4, 3), (10, 9, 1), (10, 10, 0), (10, 50, 0), (1, 0, 1), (0, 0, 0), (2000, 0, 1000)],
)
def test_the_only_sender_of_a_class_may_have_as_many_places_as_it_leaves_free(free: int, taken: int, room: int) -> None:
    assert FairShare(free, {}).count_allowed(taken, taken) == room


def test_a_new_class_gets_a_slot_while_any_is_free() -> None:
    assert FairShare(1, {}).count_allowed(0, 0) == 1


def test_a_new_sender_gets_slots_in_a_class_that_one_sender_has_filled() -> None:
    assert FairShare(1000, {}).count_allowed(1000, 1000) == 0
    assert FairShare(1000, {}).count_allowed(1000, 0) == 250


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ("news@example.org", "accounts@example.org", False),
        ("news@example.org", "news@example.com", False),
        ("app1@example.org", "app2@example.org", False),
        ("no-reply@example.org", "no-news@example.org", False),
        ("news-1234@example.org", "accounts-1234@example.org", False),
        ("news@example.org", "News@EXAMPLE.org", True),
        ("news+ann=a.test@example.org", "news+bob=b.test@example.org", True),
        ("list-return-ann=a.test@example.org", "list-return-bob=b.test@example.org", True),
        ("bounce-10293@example.org", "bounce-88412@example.org", True),
        ("a81f03c9e2@example.org", "0b77d1f4aa@example.org", True),
    ],
)
def test_addresses_count_as_one_sender_only_if_they_differ_by_recipient(one: str, other: str, same: bool) -> None:
    assert (find_lane(one) == find_lane(other)) is same


def test_logins_are_different_senders_even_with_one_address() -> None:
    assert find_lane("app@example.org", "ann") != find_lane("app@example.org", "bob")


async def test_a_long_queue_of_one_class_does_not_stand_before_another(store: SQLiteStore) -> None:
    for number in range(30):
        await put(store, "long", minutes=number - 60)
    await put(store, "short")
    assert await claim(store, 20, FairShare(12, in_memory("long", 8))) == ["short", "long", "long"]


async def test_due_and_queued_mail_of_a_class_share_its_slots(store: SQLiteStore) -> None:
    for _ in range(4):
        (found,) = (await store.put(build_new("one"))).claims
        await store.settle([build_deferral(found, -1)])
        await put(store, "one")
    assert len(await claim(store, 20, FairShare(9, {}))) == 5


async def test_those_that_could_go_longest_come_first_whatever_their_class(store: SQLiteStore) -> None:
    for minutes, class_id in [(-1, "b"), (-5, "c"), (-3, "a"), (-4, "b")]:
        await put(store, class_id, minutes)
    assert await claim(store, 3) == ["c", "b", "a"]


async def test_with_more_classes_than_one_pick_asks_all_get_their_turn(
    store: SQLiteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sql_pick, "CLASSES_MAX", 3)
    classes = [f"mx:d{number}.example" for number in range(8)]
    for class_id in classes * 2:
        await put(store, class_id)
    found = [await claim(store, 3) for _ in range(6)]
    assert sorted({class_id for batch in found for class_id in batch}) == classes
    assert sum(map(len, found)) == 16


@pytest.mark.slow
async def test_mail_that_lacked_a_way_is_found_among_any_number_of_retries(
    store: SQLiteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sql_pick, "PASSED_MAX", 10)
    for number in range(60):
        (found,) = (await store.put(build_new("one"))).claims
        reply = "hold: no path" if number in (25, 26, 52) else "451 4.7.1 later"
        end = build_end(found, DeliveryState.DEFERRED, next_attempt_at=AT + timedelta(minutes=number - 60), reply=reply)
        await store.settle([end])
    full = FairShare(20, {}, in_memory("one", 20))
    replies = []
    for _ in range(8):
        replies += [claim.delivery.wait.summary for claim in await store.claim(20, AT, shares=full)]
    assert replies == ["hold: no path"] * 3


async def test_urgent_mail_is_found_before_older_mail_of_more_classes_than_one_pick_asks(
    store: SQLiteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sql_pick, "CLASSES_MAX", 3)
    for number in range(8):
        await put(store, f"mx:d{number}.example", minutes=-1)
    await store.put(build_new("mx:z.example", priority=Priority.HIGH), claim=False)
    assert await claim(store, 1) == ["mx:z.example"]


async def test_with_more_senders_than_one_pick_asks_all_get_their_turn(store: SQLiteStore) -> None:
    for lane in [*range(9)] * 4:
        await store.put(build_new(lane=lane), claim=False)
    lanes = [claim.delivery.lane for _ in range(6) for claim in await store.claim(3, AT)]
    assert set(lanes) == set(range(9))


async def test_due_mail_is_not_kept_waiting_by_the_queued_mail_of_another_sender(store: SQLiteStore) -> None:
    for _ in range(10):
        await store.put(build_new(lane=1, received_at=AT - timedelta(hours=1)), claim=False)
    (found,) = (await store.put(build_new(lane=2))).claims
    await store.settle([build_deferral(found, -1)])
    assert [claim.delivery.lane for claim in await store.claim(3, AT)] == [1, 2, 1]


async def test_named_routes_do_not_wait_for_a_round_through_all_domains(
    store: SQLiteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sql_pick, "CLASSES_MAX", 2)
    for number in range(12):
        await put(store, f"mx:d{number}.example")
    await claim(store, 2)
    for class_id in ("accounts", "resets"):
        await put(store, class_id)
    assert {"accounts", "resets"} < set(await claim(store, 10))
