"""What is decided about a message that moves between queues, from its rows alone."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from router.priority import NORMAL, Priority
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.sql.writing.adoption import PAGE_BYTES, decode_data, list_transfers, split_pages
from smtp_edge.core.queue.sql.writing.custody import read_custody, set_adoptions
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from tests.unit.smtp_edge.core.queue.builders import build_end, build_new, build_note
from tests.unit.smtp_edge.core.queue.sqlite.stores import open_local


@pytest.fixture
async def stores(tmp_path: Path) -> AsyncIterator[list[SQLiteStore]]:
    opened = [await open_local(tmp_path / name) for name in ("owner", "heir")]
    yield opened
    for store in opened:
        await store.close()


@pytest.mark.parametrize(
    ("sizes", "counts"),
    [
        ([1] * 7, [3, 3, 1]),
        ([PAGE_BYTES - 1, 1, PAGE_BYTES - 1, 1, 1], [2, 2, 1]),
        ([PAGE_BYTES + 1, PAGE_BYTES, 1], [1, 1, 1]),
    ],
)
def test_a_page_ends_at_its_count_or_at_its_bytes(sizes: list[int], counts: list[int]) -> None:
    messages = [{"entry": {"size_bytes": size}} for size in sizes]
    assert [len(page) for page in split_pages(messages, 3)] == counts


async def test_only_open_deliveries_with_a_token_may_have_been_received_by_a_peer(stores: list[SQLiteStore]) -> None:
    owner, heir = stores
    failed, _, _ = (await owner.put(build_new("failed", "open", "tokenless"))).claims
    (before,) = await owner.read_messages("", 1)
    await owner.settle([build_end(failed, DeliveryState.FAILED)])
    (message,) = await owner.read_messages("", 1)
    message["delivery"][2]["transfer_token"] = ""
    keys = list(list_transfers(before))
    assert list_transfers(message) == {keys[1]: 2}
    await heir.adopt([(message, decode_data(message))], build_note("adopted"), dict.fromkeys(keys, "Q by peer"))
    page = await heir.find(Selection(states=tuple(DeliveryState)), 10)
    assert [claim.delivery.state.value for claim in page.found] == ["failed", "relayed", "queued"]


@pytest.mark.parametrize(
    ("given", "stored"),
    [({"priority": int(Priority.HIGH), "lane": 7}, (Priority.HIGH, 7)), ({"priority": 99, "lane": -1}, (NORMAL, 0))],
)
async def test_a_delivery_keeps_its_turn_unless_that_is_impossible(stores: list[SQLiteStore], given, stored) -> None:
    owner, heir = stores
    await owner.put(build_new())
    (message,) = await owner.read_messages("", 1)
    message["delivery"][0] |= given
    await heir.add_message(message, build_note("moved"))
    (claim,) = await heir.list()
    assert (claim.delivery.priority, claim.delivery.lane) == stored


async def test_mail_that_has_been_delivered_is_not_given_up(stores: list[SQLiteStore]) -> None:
    owner, _ = stores
    (claim,) = (await owner.put(build_new())).claims
    await owner.settle([build_end(claim)])
    assert await owner.give_up({claim.entry.queue_id: 1}, build_note("moved")) == set()


async def test_a_takeover_is_known_by_its_number_or_a_later_one(stores: list[SQLiteStore]) -> None:
    owner, heir = stores
    queue_id = (await owner.put(build_new())).claims[0].entry.queue_id
    (message,) = await owner.read_messages("", 1)
    await heir.add_message(message, build_note("adopted"))
    found = [await heir.find_adopted({queue_id: count, "unknown": 0}) for count in range(3)]
    assert found == [{queue_id: 0}, {queue_id: 1}, {}]


@pytest.mark.parametrize("document", ["{", "[]", "7", "[" * 100_000], ids=["cut", "list", "number", "nested"])
def test_a_damaged_document_has_the_lowest_custody_and_stays_as_it_is(document: str) -> None:
    assert (read_custody(document), set_adoptions(document, 3)) == ((0, 0), document)


def test_a_delivery_with_damaged_recipients_has_no_transfer() -> None:
    delivery = {"transfer_token": "token", "state": "queued", "recipients": "{"}
    assert list_transfers({"entry": {"document": "{}"}, "delivery": [delivery]}) == {}
