"""The custody rule on a real store: the test class of a backend inherits `CustodyContract` and gives `make_store`."""

import asyncio
from dataclasses import replace
from datetime import timedelta

import pytest

from smtp_edge.core.queue.entry import DeliveryState, HistoryNote
from smtp_edge.core.queue.sql.read import count_everything
from smtp_edge.core.queue.sql.schema.totals import Totals
from smtp_edge.core.queue.sql.writing.adoption import count_adoptions, decode_data
from tests.unit.smtp_edge.core.queue.builders import AT, build_end, build_new

ADOPTED = HistoryNote(AT, "adopted", detail="from other")
MOVED = HistoryNote(AT, "moved", detail="taken over by other")


def build_transfer(relays):
    """Build the entry for a transfer that came with a trace of this length."""
    new = build_new()
    return replace(new, entry=replace(new.entry, trace=tuple(f"node-{number}" for number in range(relays))))


async def put_and_copy(store, **options):
    """Store a message, and return its id and the copy that a keeper would have."""
    new = build_new()
    await store.put(new, claim=False, **options)
    return new.entry.queue_id, (await store.read_messages("", 10))[-1]


async def adopt(store, *copies):
    return await store.adopt([(copy, decode_data(copy)) for copy in copies], ADOPTED)


class CustodyContract:
    @pytest.mark.parametrize("finished", [False, True])
    @pytest.mark.parametrize(("relays", "is_repeat"), [(1, True), (2, True), (3, False)])
    async def test_a_transfer_is_a_repeat_only_if_its_trace_is_no_longer(self, store, finished, relays, is_repeat):
        first, again = build_transfer(2), build_transfer(relays)
        (claim,) = (await store.put(first, accept_token="t")).claims
        if finished:
            await store.settle([build_end(claim)])
        expected = first.entry.queue_id if is_repeat else ""
        assert await store.find_accepted(again, "t") == expected
        assert (await store.put(again, accept_token="t")).duplicate_of == expected

    async def test_a_repeat_of_mail_that_came_back_is_recognised(self, store):
        back = build_transfer(3)
        await store.put(build_transfer(1), accept_token="t")
        await store.put(back, accept_token="t")
        assert (await store.put(build_transfer(3), accept_token="t")).duplicate_of == back.entry.queue_id

    async def test_mail_that_was_given_up_is_stored_when_its_heir_sends_it_back(self, store):
        first = build_transfer(1)
        await store.put(first, accept_token="t", claim=False)
        await store.give_up({first.entry.queue_id: 1}, MOVED)
        assert not (await store.put(build_transfer(2), accept_token="t")).duplicate_of
        assert store.entries_count == 1

    async def test_transfers_in_one_commit_follow_the_same_rule(self, store):
        transfers = [build_transfer(relays) for relays in (1, 1, 2, 2, 1, 3)]
        stored = await asyncio.gather(*(store.put(new, accept_token="t") for new in transfers))
        assert [bool(item.duplicate_of) for item in stored] == [False, True, False, True, True, False]

    async def test_mail_is_given_up_only_to_a_higher_number(self, store):
        queue_id, _ = await put_and_copy(store)
        assert await store.give_up({queue_id: 0, "unknown": 1}, MOVED) == set()
        assert store.entries_count == 1
        assert await store.give_up({queue_id: 1}, MOVED) == {queue_id}
        assert store.entries_count == 0

    async def test_mail_that_was_given_up_counts_only_as_moved_as_long_as_it_is_remembered(self, store):
        async def count():
            summary = await store.summary()
            return summary.failed, summary.moved

        await store.settle([build_end(claim, DeliveryState.FAILED) for claim in (await store.put(build_new())).claims])
        bounced, _ = (await store.put(build_new("one", "other"))).claims
        await store.settle([build_end(bounced, DeliveryState.FAILED)])
        (copy,) = await store.read_messages("", 10)
        await store.give_up({bounced.entry.queue_id: 1}, MOVED)
        assert await count() == (1, 2)
        recounted = Totals()
        recounted.begin(await store._ask(count_everything))
        assert recounted.summary() == await store.summary()
        await adopt(store, copy)
        assert await count() == (2, 0)

    async def test_a_relay_that_took_its_mail_back_does_not_give_it_up_to_the_first_heir(self, store):
        queue_id, copy = await put_and_copy(store)
        assert await adopt(store, copy) == 0
        (raised,) = await store.read_messages("", 10)
        assert count_adoptions(raised) == 1
        assert await store.give_up({queue_id: 1}, MOVED) == set()
        assert await store.give_up({queue_id: 2}, MOVED) == {queue_id}

    @pytest.mark.parametrize("clock_error", [timedelta(minutes=-10), timedelta(minutes=10)])
    async def test_mail_that_was_given_up_is_inherited_whatever_the_clock_said(self, store, clock_error):
        queue_id, copy = await put_and_copy(store)
        await store.give_up({queue_id: 1}, MOVED)
        await adopt(store, copy)
        await store.give_up({queue_id: 2}, replace(MOVED, at=AT + clock_error))
        assert await adopt(store, copy) == 1
        assert len(await store.claim(10, AT)) == 1

    async def test_a_takeover_that_is_repeated_after_the_delivery_adds_nothing(self, store):
        queue_id, copy = await put_and_copy(store)
        await store.give_up({queue_id: 1}, MOVED)
        assert await adopt(store, copy) == 1
        await store.settle([build_end(claim) for claim in await store.claim(10, AT)])
        assert await adopt(store, copy) == 0
        assert store.entries_count == 0

    async def test_a_finished_entry_does_not_answer_for_a_higher_number(self, store):
        """A restore ends mail as relayed that may only have been taken over."""
        _, copy = await put_and_copy(store)
        await store.settle([build_end(claim) for claim in await store.claim(10, AT)])
        assert await adopt(store, copy) == 1

    async def test_two_copies_with_one_transfer_key_are_both_adopted(self, store):
        first_id, first = await put_and_copy(store, accept_token="t")
        back = build_transfer(4)
        await store.put(back, accept_token="t", claim=False)
        second = (await store.read_messages(first_id, 10))[0]
        await store.give_up({first_id: 1, back.entry.queue_id: 1}, MOVED)
        assert await adopt(store, first, second) == 2

    @pytest.mark.parametrize(("own", "adopted"), [(1, 3), (3, 1)])
    async def test_an_heir_that_had_the_mail_too_answers_for_the_later_transfer(self, store, own, adopted):
        transfers = {relays: build_transfer(relays) for relays in (adopted, own)}
        await store.put(transfers[adopted], accept_token="t", claim=False)
        (copy,) = await store.read_messages("", 10)
        await store.give_up({transfers[adopted].entry.queue_id: 1}, MOVED)
        await store.prune(AT + timedelta(days=365))
        assert not (await store.put(transfers[own], accept_token="t")).duplicate_of
        assert await adopt(store, copy) == 1
        assert await store.find_accepted(build_transfer(3), "t") == transfers[3].entry.queue_id
