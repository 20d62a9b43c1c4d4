"""What every DatabaseStore backend must do: a backend's test class inherits `StoreContract` and gives `make_store`."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any
from unittest import mock

import pytest
from msgspec import structs

from router.policy import RoutePolicy, TlsLevel
from router.priority import Priority
from router.reading import About, Reading, Stage
from router.waiting import WaitReason
from smtp_edge.base.storage.errors import StoreError, StoreFull
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.core.queue.classify import plan_split
from smtp_edge.core.queue.entry import (
    Claim,
    ClassBacklog,
    ClassGroup,
    DeliveryState,
    EarlyMark,
    KnownRequest,
    NewEntry,
    NoteFacts,
    OperatorDecision,
    Reclassification,
    Settlement,
)
from smtp_edge.core.queue.event_entries import enclose_events
from smtp_edge.core.queue.search.selection import FIRST, Selection
from smtp_edge.core.queue.sql import entry_reader
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.sql.writing.requests import build_token
from smtp_edge.core.queue.statistics.age_histogram import ShapeBy
from smtp_edge.core.queue.wait import BY_OPERATOR, Hold, Holder, RefusalNote, Stuck, Wait
from smtp_edge.core.queue.waking import Lane, LaneTurn, WakeUp
from smtp_edge.envelope import MailData, Original, Recipient
from tests.unit.smtp_edge.core.queue.builders import (
    AT,
    FULL_WAIT,
    HEADER,
    IDS,
    build_deferral,
    build_end,
    build_new,
    build_note,
    build_post,
    hold,
    read_data,
    release,
)

ENTRIES_MAX = 8
HISTORY = timedelta(hours=1)
MakeStore = Callable[[], Awaitable[DatabaseStore]]


class StoreContract:
    """The clock of a store under test stands at AT, it keeps history for HISTORY and at most ENTRIES_MAX entries."""

    @pytest.fixture
    async def store(self, make_store: MakeStore) -> AsyncIterator[DatabaseStore]:
        store = await make_store()
        yield store
        await store.close()

    # -- put and claim -------------------------------------------------------------------------------------------------

    async def test_urgent_mail_is_claimed_first_and_then_senders_take_turns(self, store: DatabaseStore) -> None:
        bulk, rare = 0xFFFFFFFF, 5
        for minute, lane in enumerate((bulk, bulk, bulk, rare, rare)):
            await store.put(build_new(lane=lane, received_at=AT + timedelta(minutes=minute)), claim=False)
        await store.put(build_new(priority=Priority.HIGH, lane=1, received_at=AT + timedelta(hours=1)), claim=False)
        claimed = [claim.delivery for claim in await store.claim(5, AT)]
        assert [item.lane for item in claimed] == [1, bulk, rare, bulk, rare]
        assert claimed[0].priority is Priority.HIGH

    async def test_fresh_mail_is_born_claimed(self, store: DatabaseStore) -> None:
        new = build_new("one", "two")
        stored = await store.put(new)
        assert [claim.entry for claim in stored.claims] == [new.entry, new.entry]
        assert [claim.delivery for claim in stored.claims] == [
            delivery.but(state=DeliveryState.CLAIMED) for delivery in new.deliveries
        ]
        assert await store.claim(10, AT) == []

    async def test_unclaimed_mail_comes_back_whole(self, store: DatabaseStore) -> None:
        new = build_new(addresses=("ä@exämple.org", "b@example.org"))
        assert (await store.put(new, claim=False)).claims == ()
        (claim,) = await store.claim(10, AT)
        assert claim.entry == new.entry
        assert claim.delivery == new.deliveries[0].but(state=DeliveryState.CLAIMED)

    async def test_no_delivery_is_claimed_twice(self, store: DatabaseStore) -> None:
        for _ in range(6):
            await store.put(build_new(), claim=False)
        batches = await asyncio.gather(*(store.claim(2, AT) for _ in range(5)))
        ids = [claim.delivery.queue_id for batch in batches for claim in batch]
        assert len(ids) == len(set(ids)) == 6

    async def test_claims_come_oldest_first(self, store: DatabaseStore) -> None:
        late = build_new(received_at=AT - timedelta(minutes=1))
        early = build_new(received_at=AT - timedelta(minutes=2))
        await store.put(late, claim=False)
        await store.put(early, claim=False)
        claims = await store.claim(10, AT)
        assert [claim.entry.queue_id for claim in claims] == [early.entry.queue_id, late.entry.queue_id]

    async def test_deferred_mail_waits_until_it_is_due(self, store: DatabaseStore) -> None:
        stored = await store.put(build_new())
        await store.settle([build_deferral(stored.claims[0], 10)])
        assert await store.next_due_at() == AT + timedelta(minutes=10)
        assert await store.claim(10, AT + timedelta(minutes=9)) == []
        (claim,) = await store.claim(10, AT + timedelta(minutes=10))
        assert claim.token > stored.claims[0].token
        assert (claim.delivery.attempts, claim.delivery.last_hop, claim.delivery.wait.summary) == (
            1,
            "host:a",
            "451 later",
        )
        assert await store.next_due_at() is None

    async def test_stuck_mail_is_counted_by_its_cause(self, store: DatabaseStore) -> None:
        first, second, held, usual = (await store.put(build_new("a", "b", "c", "d"))).claims
        failed = Wait(WaitReason.SINK_FAILED, "451 no", sink_failures=1)
        await store.settle([build_deferral(first, 1, wait=failed), build_deferral(second, 9, wait=failed)])
        await store.settle([build_end(held, DeliveryState.HELD, wait=failed.hold([BY_OPERATOR]))])
        await store.settle([build_deferral(usual, 9)])
        assert len(await store.claim(10, AT + timedelta(minutes=1))) == 1
        ((stuck, _, count, example),) = await store.count_stuck()
        assert (stuck, count, example.wait) == (Stuck.SINK_FAILED, 2, failed)

    async def test_mail_with_many_attempts_is_counted_apart_from_that_for_mx_hosts(self, store: DatabaseStore) -> None:
        *tried, untried = (await store.put(build_new("a", "b", "mx:dead.test", "c"))).claims
        await store.settle([build_deferral(claim, 9) for claim in tried])
        await store.settle([build_deferral(untried, 9, attempted=False)])
        counts = await store.count_repeated(1)
        assert sorted((mail.total, mail.example.class_id.startswith("mx:")) for mail in counts) == [
            (1, True),
            (2, False),
        ]
        assert not await store.count_repeated(2)

    async def test_refused_mail_is_told_from_the_other_mail_of_its_class(self, store: DatabaseStore) -> None:
        first, second = (await store.put(build_new("a", "b"))).claims
        refused = Wait(WaitReason.EXITS_REFUSE, "550 no")
        await store.settle([build_deferral(first, 9, wait=refused), build_deferral(second, 9)])
        received_at = first.entry.received_at
        (found,) = await store.list_refused(10)
        assert (found.class_id, found.received_at, found.wait) == ("a", received_at, refused)
        assert found.sender == first.entry.envelope.sender
        assert [await store.find_oldest_unrefused(name) for name in "ab"] == [None, received_at]

    async def test_deferred_recipients_are_told_from_the_other_mail_of_their_class(self, store: DatabaseStore) -> None:
        first, second = (await store.put(build_new("a", "b"))).claims
        note = RefusalNote(Reading(About.RECIPIENT, Stage.RCPT), is_singled_out=True)
        full = Wait(WaitReason.DEFERRED, "452 full", refusal=note)
        await store.settle([build_deferral(first, 9, wait=full), build_deferral(second, 9)])
        assert await store.list_classes_with_deferred_recipients(10) == ["a"]
        assert [await store.find_oldest_unrefused(name) for name in "ab"] == [None, second.entry.received_at]

    async def test_all_that_a_delivery_remembers_is_stored(self, store: DatabaseStore) -> None:
        new = build_new()
        entry = replace(new.entry, original=Original("Sue@x.test", (("all@x.test", ("ann@x.test",)),), "node/Q1"))
        policy = RoutePolicy(("eu",), tls_min=TlsLevel.VERIFIED, transit=False)
        (claim,) = (await store.put(NewEntry(entry, (new.deliveries[0].but(policy=policy),)))).claims
        await store.settle([build_end(claim, DeliveryState.HELD, wait=FULL_WAIT)])
        (found,) = (await store.find(Selection(hold=FULL_WAIT.holds[0]), 10)).found
        assert (found.delivery.wait, found.delivery.policy, found.entry.original) == (FULL_WAIT, policy, entry.original)
        assert await store.count_held() == {FULL_WAIT.holds: 1}
        assert not (await store.find(Selection(hold=Hold(Holder.STOP, "user:an")), 10)).found

    async def test_repeated_transfer_stores_nothing(self, store: DatabaseStore) -> None:
        first = build_new()
        await store.put(first, accept_token="n/q/0")
        again = await store.put(build_new(), accept_token="n/q/0")
        assert again.duplicate_of == first.entry.queue_id
        assert again.claims == ()
        assert store.backlog_counts() == {"default": 1}

    async def test_simultaneous_repeats_store_one(self, store: DatabaseStore) -> None:
        answers = await asyncio.gather(*(store.put(build_new(), accept_token="n/q/0") for _ in range(5)))
        assert sorted(bool(answer.duplicate_of) for answer in answers) == [False, True, True, True, True]

    async def test_repeat_is_known_after_delivery_until_history_is_over(self, store: DatabaseStore) -> None:
        first = build_new()
        stored = await store.put(first, accept_token="n/q/0")
        await store.settle([build_end(stored.claims[0])])
        await store.prune(AT + HISTORY / 2)
        assert (await store.put(build_new(), accept_token="n/q/0")).duplicate_of == first.entry.queue_id
        await store.prune(AT + HISTORY * 2)
        assert (await store.put(build_new(), accept_token="n/q/0")).duplicate_of == ""

    async def test_the_key_of_a_request_outlasts_the_history_for_a_day(self, store: DatabaseStore) -> None:
        first, other, token = build_new(), build_new(), build_token("aa", "ab")
        for stored in (await store.put(first, accept_token=token), await store.put(other)):
            await store.settle([build_end(stored.claims[0])])
        await store.prune(AT + timedelta(hours=23))
        assert await store.history(other.entry.queue_id) is None
        assert await store.find_request("aa") == KnownRequest(token, first.entry.queue_id)
        assert await store.find_request("ab") is None
        await store.prune(AT + timedelta(hours=25))
        assert await store.find_request("aa") is None

    async def test_same_token_with_other_recipients_is_another_transfer(self, store: DatabaseStore) -> None:
        await store.put(build_new(addresses=("a@example.org",)), accept_token="n/q/0")
        other = await store.put(build_new(addresses=("b@example.org",)), accept_token="n/q/0")
        assert other.duplicate_of == ""
        assert store.backlog_counts() == {"default": 2}

    async def test_queue_id_that_is_taken_is_refused_and_spoils_no_neighbour(self, store: DatabaseStore) -> None:
        taken = build_new()
        await store.put(taken)
        answers = await asyncio.gather(store.put(taken), store.put(build_new()), return_exceptions=True)
        assert isinstance(answers[0], StoreError)
        assert not isinstance(answers[1], BaseException)
        assert store.backlog_counts() == {"default": 2}

    async def test_full_queue_refuses_until_something_is_delivered(self, store: DatabaseStore) -> None:
        stored = [await store.put(build_new()) for _ in range(ENTRIES_MAX)]
        with pytest.raises(StoreFull):
            await store.put(build_new())
        await store.settle([build_end(stored[0].claims[0])])
        await store.put(build_new())

    async def test_delivery_events_take_no_room_from_mail_and_are_not_in_its_totals(self, store: DatabaseStore) -> None:
        stored = [await store.put(build_new(EVENTS_CLASS)) for _ in range(ENTRIES_MAX + 1)]
        await store.settle([build_end(stored[0].claims[0])])
        await store.put(build_new())
        assert (store.entries_count, store.count_event_entries()) == (1, ENTRIES_MAX)
        assert (await store.summary()).relayed == 0

    async def test_cancelled_put_leaves_mail_that_can_be_claimed(self, store: DatabaseStore) -> None:
        task = asyncio.create_task(store.put(build_new()))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await store.put(build_new("marker"), claim=False)  # commits after whatever the cancelled one did
        await hold(store, "marker")
        claims = await store.claim(10, AT)
        stuck = await store.list(states=[DeliveryState.CLAIMED])
        assert len(stuck) == len(claims)

    # -- settlements ---------------------------------------------------------------------------------------------------

    async def test_second_settlement_of_a_claim_changes_nothing(self, store: DatabaseStore) -> None:
        claim = (await store.put(build_new())).claims[0]
        await store.settle([build_end(claim), build_deferral(claim, 1)])
        await store.settle([build_end(claim, DeliveryState.FAILED)])
        summary = await store.summary()
        assert (summary.relayed, summary.failed, summary.classes) == (1, 0, ())

    async def test_recipients_that_remain_are_kept(self, store: DatabaseStore) -> None:
        claim = (await store.put(build_new(addresses=("a@example.org", "b@example.org")))).claims[0]
        left = (Recipient("b@example.org"),)
        await store.settle([build_deferral(claim, 1, recipients=left, in_doubt_hop="peer:x", delay_notified=True)])
        (again,) = await store.claim(10, AT + timedelta(minutes=1))
        assert again.delivery.recipients == left
        assert again.delivery.in_doubt_hop == "peer:x"
        assert again.delivery.delay_notified
        assert (again.entry.envelope.recipients, again.entry.other_recipients) == (left, 1)
        assert (await store.history(claim.entry.queue_id)).entry.envelope == claim.entry.envelope

    async def test_a_post_is_decoded_once_and_a_claim_has_only_its_member(self, store: DatabaseStore) -> None:
        new = build_post(30)
        await store.put(new, claim=False)
        with mock.patch.object(entry_reader, "decode_entry", wraps=entry_reader.decode_entry) as decode:
            first, second = [(await store.claim(1, AT))[0].entry for _ in range(2)]
            assert len((await store.find(Selection(senders=("@sender.example",)), 100)).found) == 30
        assert decode.call_count == 1
        assert first.as_given.trace_back() == {"m0@example.org": ["list@example.org", "m0@example.org"]}
        assert second.as_given.trace_back() == {"m1@example.org": ["list@example.org"]}
        assert second.envelope.recipients == (Recipient("m1@example.org"),)
        assert (second.envelope.sender, second.data) == ("a+m1=example.org@sender.example", new.entry.data)

    async def test_claim_given_back_is_untouched(self, store: DatabaseStore) -> None:
        claim = (await store.put(build_new())).claims[0]
        await store.settle([build_end(claim, DeliveryState.QUEUED)])
        (again,) = await store.claim(10, AT)
        assert again.delivery == claim.delivery

    # -- before the time -----------------------------------------------------------------------------------------------

    async def _defer(self, store: DatabaseStore, minutes: float, class_id: str = "default") -> str:
        claim = (await store.put(build_new(class_id))).claims[0]
        await store.settle([build_deferral(claim, minutes, delay_notified=True)])
        return claim.delivery.queue_id

    async def test_early_claims_follow_the_order_of_retry_times(self, store: DatabaseStore) -> None:
        late, soon, due = [await self._defer(store, minutes) for minutes in (9, 3, -1)]
        await self._defer(store, 3, "other")
        first = await store.claim_early("default", 1, AT)
        assert [claim.delivery.queue_id for claim in first] == [soon]
        assert first[0].delivery.next_attempt_at == AT + timedelta(minutes=3)
        assert first[0].delivery.attempts == 1
        second = await store.claim_early("default", 5, AT, after=EarlyMark.of(first[0]))
        assert [claim.delivery.queue_id for claim in second] == [late]
        assert await store.claim_early("default", 5, AT, after=EarlyMark.of(second[0])) == []
        assert [claim.delivery.queue_id for claim in await store.claim(5, AT)] == [due]

    async def test_a_mark_parts_deliveries_of_one_time(self, store: DatabaseStore) -> None:
        ids = sorted([await self._defer(store, 3) for _ in range(3)])
        found, mark = [], None
        while claims := await store.claim_early("default", 1, AT, after=mark):
            found.append(claims[0].delivery.queue_id)
            mark = EarlyMark.of(claims[0])
        assert found == ids

    async def test_an_early_claim_given_back_is_deferred_as_it_was(self, store: DatabaseStore) -> None:
        await self._defer(store, 3)
        before = await store.list()
        (claim,) = await store.claim_early("default", 5, AT)
        assert (await store.summary()).classes == (ClassBacklog("default", 1, 0, AT),)
        await store.settle([build_end(claim, DeliveryState.QUEUED, notes=(build_note("attempt"),))])
        assert await store.list() == before
        assert (await store.summary()).classes == (ClassBacklog("default", 1, 1, AT),)
        assert await store.next_due_at() == AT + timedelta(minutes=3)
        assert await store.claim(5, AT) == []

    async def test_an_early_claim_of_a_dead_incarnation_is_deferred_as_it_was(self, make_store: MakeStore) -> None:
        store = await make_store()
        await self._defer(store, 3)
        before, summary = await store.list(), await store.summary()
        await store.claim_early("default", 5, AT)
        await store.close()
        store = await make_store()
        assert (await store.list(), await store.summary()) == (before, summary)
        await store.close()

    async def test_mail_that_arrives_deferred_waits_for_its_time(self, store: DatabaseStore) -> None:
        new = build_new()
        due_at = AT + timedelta(minutes=5)
        state = {"state": DeliveryState.DEFERRED, "next_attempt_at": due_at, "attempts": 4, "delay_notified": True}
        deferred = replace(new, deliveries=(new.deliveries[0].but(**state),))
        assert (await store.put(deferred, claim=False)).claims == ()
        assert await store.claim(5, AT) == []
        assert await store.next_due_at() == due_at
        (claim,) = await store.claim(5, due_at)
        assert (claim.delivery.attempts, claim.delivery.delay_notified) == (4, True)

    async def test_a_transfer_that_is_here_is_found_without_storing_anything(self, store: DatabaseStore) -> None:
        new = build_new()
        assert await store.find_accepted(new, "n/q/0") == ""
        await store.put(new, accept_token="n/q/0")
        again = build_new()
        assert await store.find_accepted(again, "n/q/0") == new.entry.queue_id
        assert await store.find_accepted(build_new(addresses=("other@example.org",)), "n/q/0") == ""
        assert len(await store.list()) == 1

    @pytest.mark.parametrize("count", [1, 5])
    async def test_reports_can_be_stored_as_claimed(self, store: DatabaseStore, count: int) -> None:
        ends = [build_end((await store.put(build_new())).claims[0], reports=(build_new(),)) for _ in range(count + 1)]
        claims = (await store.settle([*ends[1:], replace(ends[0], token=9)], claim_reports=True)).claims
        assert [claim.entry for claim in claims] == [end.reports[0].entry for end in ends[1:]]
        assert await store.claim(10, AT) == []
        await store.settle([ends[0], *map(build_end, claims)])
        assert [claim.entry for claim in await store.claim(10, AT)] == [ends[0].reports[0].entry]
        assert len(await store.list()) == 1

    async def test_the_events_of_current_outcomes_share_entries_and_count_singly(self, store: DatabaseStore) -> None:
        ends = []
        for number, (line, count) in enumerate([(b"stale", 1), (b"a", 1), (b"b", 48), (b"c", 2), (b"d", 1)]):
            events = enclose_events([line] * count, f"event{number}", f"n/{number}", AT + timedelta(seconds=number), AT)
            ends.append(build_end((await store.put(build_new())).claims[0], reports=(events,)))
        await store.settle([replace(ends[0], token=9), *ends[1:]])
        first, second = await store.claim(10, AT)
        assert first.entry.data.inline.splitlines()[2:] == [b"a"] + [b"b"] * 48
        assert second.entry.data.inline.splitlines()[2:] == [b"c", b"c", b"d"]
        assert [item.address for item in second.delivery.recipients] == ["0@events.0", "1@events.0", "2@events.0"]
        assert store.count_event_entries() == 4
        await store.settle([build_end(first), build_deferral(second, 60)])
        assert (store.entries_count, store.count_event_entries()) == (1, 2)

    async def test_settling_what_is_unknown_is_harmless(self, store: DatabaseStore) -> None:
        await store.settle([Settlement("unknown", 0, 1, DeliveryState.RELAYED)])

    async def test_mail_data_lasts_until_the_last_delivery(self, store: DatabaseStore) -> None:
        new = build_new("one", "two")
        one, two = (await store.put(new)).claims
        await store.settle([build_end(one)])
        assert await read_data(store, new.entry.queue_id) == new.entry.data
        await store.settle([build_end(two)])
        assert await read_data(store, new.entry.queue_id) is None

    # -- operators -----------------------------------------------------------------------------------------------------

    async def test_wake_makes_deferred_mail_of_a_class_due(self, store: DatabaseStore) -> None:
        for class_id in ("one", "two"):
            claim = (await store.put(build_new(class_id))).claims[0]
            await store.settle([build_deferral(claim, 60)])
        assert await store.wake(["one", "unknown"], AT) == 1
        (claim,) = await store.claim(10, AT)
        assert claim.delivery.class_id == "one"

    async def test_a_hop_wakes_only_the_mail_that_it_can_help(
        self, store: DatabaseStore, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("smtp_edge.core.queue.sql.store.STEP_COUNT_MAX", 2)
        for reason in (*[WaitReason.SINK_FAILED] * 3, WaitReason.OWN_FAULT, WaitReason.NO_PATH):
            claim = (await store.put(build_new())).claims[0]
            await store.settle([replace(build_deferral(claim, 60), hop="host:a", wait=Wait(reason))])
        assert await store.wake(["default"], AT, ["peer:b"]) == 1
        assert [claim.delivery.wait.reason for claim in await store.claim(10, AT)] == [WaitReason.NO_PATH]
        assert await store.wake(["default"], AT, ["host:a"]) == 3
        assert await store.wake(["default"], AT) == 1

    async def test_lanes_with_deferred_mail_are_listed_in_order(self, store: DatabaseStore) -> None:
        for lane in (1 << 40, 7, 7, 3):
            claim = (await store.put(build_new(lane=lane))).claims[0]
            await store.settle([build_deferral(claim, 60)])
        await store.put(build_new(lane=5), claim=False)
        assert await store.list_lanes("default", Priority.NORMAL, range(1 << 50), 9) == [3, 7, 1 << 40]
        assert await store.list_lanes("default", Priority.NORMAL, range(1 << 50), 1) == [3]
        assert await store.list_lanes("default", Priority.NORMAL, range(4, 1 << 40), 9) == [7]
        assert await store.list_lanes("default", Priority.HIGH, range(1 << 50), 9) == []

    async def test_a_lane_is_listed_whose_deferral_is_still_being_written(self, store: DatabaseStore) -> None:
        claim = (await store.put(build_new(lane=7))).claims[0]
        settling = store.settle([build_deferral(claim, 60)])
        _, lanes = await asyncio.gather(settling, store.list_lanes("default", Priority.NORMAL, range(9), 9))
        assert lanes == [7]

    async def test_a_lanes_turn_wakes_its_oldest_mail_that_can_be_helped(self, store: DatabaseStore) -> None:
        keys = []
        for number, lane in enumerate((2, 1, 1, 1, 1, 1)):
            claim = (await store.put(build_new(lane=lane))).claims[0]
            reason = WaitReason.OWN_FAULT if number == 1 else WaitReason.NO_PATH
            await store.settle([replace(build_deferral(claim, 60 - number), wait=Wait(reason))])
            keys.append(claim.key)
        wake_up = WakeUp("default", frozenset({"host:a"}), in_route=True)
        lane_one = Lane(Priority.NORMAL, 1)
        (step,) = await store.wake_lanes(wake_up, [LaneTurn(lane_one, 2, ("", 0))], {keys[2]}, AT)
        assert {claim.key for claim in await store.claim(10, AT)} == {keys[3], keys[4]}
        assert step.woken_count == 2
        assert step.after is not None
        steps = await store.wake_lanes(wake_up, [LaneTurn(lane_one, 2, step.after)], set(), AT)
        assert steps == [(lane_one, 1, None)]
        assert [claim.key for claim in await store.claim(10, AT)] == [keys[5]]

    async def test_held_mail_rests_until_it_is_released(self, store: DatabaseStore) -> None:
        new = build_new()
        await store.put(new, claim=False)
        assert await hold(store, new.entry.queue_id) == 1
        assert await hold(store, new.entry.queue_id) == 0
        assert await store.claim(10, AT + timedelta(days=9)) == []
        assert await store.wake(["default"], AT) == 0
        assert (await store.summary()).held == 1
        assert store.backlog_counts() == {}
        assert await release(store, new.entry.queue_id) == 1
        assert len(await store.claim(10, AT)) == 1

    async def test_a_decision_counts_only_for_what_is_still_as_it_was_found(self, store: DatabaseStore) -> None:
        await store.put(build_new(), claim=False)
        (found,) = (await store.find(Selection(), 10)).found
        ended = OperatorDecision(DeliveryState.QUEUED, build_end(found, DeliveryState.FAILED))
        (claim,) = await store.claim(10, AT)
        assert await store.change([ended]) == [False]
        (found,) = (await store.find(Selection(), 10)).found
        assert found.delivery.state is DeliveryState.CLAIMED
        assert await store.change(
            [OperatorDecision(DeliveryState.CLAIMED, build_end(found, DeliveryState.FAILED))]
        ) == [True]
        await store.settle([build_end(claim)])
        summary = await store.summary()
        assert (summary.failed, summary.relayed) == (1, 0)

    async def test_a_selection_finds_the_matching_deliveries(self, store: DatabaseStore) -> None:
        old = build_new("one", addresses=("a@x.example",), received_at=AT - timedelta(hours=2))
        other = build_new("two", addresses=("b@Y.example", "c@z.example"))
        report = build_new(EVENTS_CLASS, addresses=("d@y.example.org",))
        null = replace(
            report, entry=replace(report.entry, envelope=replace(report.entry.envelope, sender=""), has_events=True)
        )
        for new in (old, other, null):
            await store.put(new, claim=False)
        names = {old.entry.queue_id: "old", other.entry.queue_id: "other", null.entry.queue_id: "null"}

        async def find(**criteria: Any) -> list[str]:
            page = await store.find(Selection(**criteria), 10)
            listed = await store.list_selected(Selection(**criteria))
            assert sorted(listed.keys) == [(one.entry.queue_id, one.delivery.copy) for one in page.found]
            return [names[claim.delivery.queue_id] for claim in page.found]

        assert await find() == ["old", "other", "null"]
        assert await find(end_id=null.entry.queue_id) == ["old", "other"]
        assert await find(only_mail=True) == ["old", "other"]
        assert await find(queue_ids=(old.entry.queue_id, other.entry.global_id)) == ["old", "other"]
        assert await find(class_ids=("two",)) == ["other"]
        assert await find(domains=("y.example",)) == ["other"]
        assert await find(domains=("x.example", "z.example")) == ["old", "other"]
        assert await find(senders=("A@sender.EXAMPLE",)) == ["old", "other"]
        assert await find(senders=("@sender.example",), class_ids=("one",)) == ["old"]
        assert await find(senders=("<>",)) == ["null"]
        assert await find(senders=("<>", "a@sender.example")) == ["old", "other", "null"]
        assert await find(recipients=("b@y.example", "@x.example")) == ["old", "other"]
        assert await find(recipients=("y.example",)) == []
        assert await find(before_at=AT - timedelta(hours=1)) == ["old"]
        assert await find(after_at=AT - timedelta(hours=1)) == ["other", "null"]
        assert await find(states=(DeliveryState.HELD,)) == []

    async def test_a_delivered_message_is_found_by_its_message_id(self, store: DatabaseStore) -> None:
        header = b"Subject: x\r\nMessage-Id: <a_b%1@x.example>\r\n\r\n"
        new = build_new("one", data=MailData(len(header), header, header=header))
        await store.put(new, claim=False)
        (claim,) = await store.claim(10, AT)
        await store.settle([build_end(claim)])

        async def find(message_id: str) -> int:
            chosen = Selection(states=(DeliveryState.RELAYED,), message_ids=(message_id,))
            return len((await store.find(chosen, 10)).found)

        found = [await find(name) for name in ("<a_b%1@x.example>", "<aXb%1@x.example>", "<a_b@x.example>")]
        assert found == [1, 0, 0]

    async def test_pages_go_on_where_the_last_one_ended(self, store: DatabaseStore) -> None:
        for _ in range(5):
            await store.put(build_new("one", "two"), claim=False)
        found, after = [], FIRST
        while True:
            page = await store.find(Selection(class_ids=("two",)), 2, after=after)
            found += [claim.delivery.queue_id for claim in page.found]
            if page.after is None:
                break
            after = page.after
        assert len(found) == len(set(found)) == 5

    async def test_mail_data_is_found_only_if_asked_for(self, store: DatabaseStore) -> None:
        new = build_new()
        await store.put(new, claim=False)
        (bare,) = (await store.find(Selection(), 10)).found
        (whole,) = (await store.find(Selection(), 10, with_data=True)).found
        assert (bare.entry.data.inline, bare.entry.data.size_bytes) == (b"", new.entry.data.size_bytes)
        assert whole.entry == new.entry

    async def test_the_shape_counts_domains_by_age(self, store: DatabaseStore) -> None:
        for minutes, addresses in [
            (1, ("a@x.example",)),
            (7, ("b@x.example", "c@Y.example")),
            (3000, ("d@y.example",)),
        ]:
            await store.put(build_new(addresses=addresses, received_at=AT - timedelta(minutes=minutes)), claim=False)
        shape = await store.shape(ShapeBy.RECIPIENT, (), AT)
        assert [(row.name, row.counts) for row in shape.rows(10)] == [
            ("x.example", (1, 1, 0, 0, 0, 0, 0, 0, 0, 0)),
            ("y.example", (0, 1, 0, 0, 0, 0, 0, 0, 0, 1)),
        ]
        assert shape.all.counts == (1, 1, 0, 0, 0, 0, 0, 0, 0, 1)
        by_sender = await store.shape(ShapeBy.SENDER, (), AT)
        assert [(row.name, row.total) for row in by_sender.rows(10)] == [("sender.example", 3)]
        by_class = await store.shape(ShapeBy.CLASS, (DeliveryState.QUEUED,), AT)
        assert [(row.name, row.total) for row in by_class.rows(10)] == [("default", 3)]

    async def test_the_shape_reads_addresses_of_every_form(self, store: DatabaseStore) -> None:
        for address in (
            "A@X.example",
            '"a@b"@x.example',
            "ä@x.example",
            "a@bü.example",
            "a@[192.0.2.1]",
            "a@b@x.example",
        ):
            new = build_new(addresses=(address,))
            envelope = replace(new.entry.envelope, sender=address)
            await store.put(replace(new, entry=replace(new.entry, envelope=envelope)), claim=False)
        for by in (ShapeBy.RECIPIENT, ShapeBy.SENDER):
            rows = (await store.shape(by, (), AT)).rows(10)
            assert {row.name: row.total for row in rows} == {"x.example": 4, "bü.example": 1, "[192.0.2.1]": 1}

    async def test_a_value_with_the_separator_of_bulk_reads_stays_whole(self, store: DatabaseStore) -> None:
        await store.put(build_new("one\x1etwo"), claim=False)
        assert [row.name for row in (await store.shape(ShapeBy.CLASS, (), AT)).rows(10)] == ["one\x1etwo"]

    async def test_list_filters_and_leaves_out_finished_mail(self, store: DatabaseStore) -> None:
        done, waits, other = build_new("one"), build_new("one"), build_new("two")
        claim = (await store.put(done)).claims[0]
        await store.settle([build_end(claim)])
        await store.put(waits, claim=False)
        await store.put(other)
        assert await self._listed(store) == [waits.entry.queue_id, other.entry.queue_id]
        assert await self._listed(store, class_id="two") == [other.entry.queue_id]
        assert await self._listed(store, states=[DeliveryState.RELAYED]) == [done.entry.queue_id]
        assert await self._listed(store, states=[DeliveryState.QUEUED], class_id="two") == []
        assert await self._listed(store, limit=1) == [waits.entry.queue_id]

    async def _listed(self, store: DatabaseStore, **filters: object) -> list[str]:
        return [claim.delivery.queue_id for claim in await store.list(**filters)]  # type: ignore[arg-type]

    # -- history and totals --------------------------------------------------------------------------------------------

    async def test_history_is_found_by_queue_id_and_by_origin(self, store: DatabaseStore) -> None:
        new = build_new()
        claim = (await store.put(new)).claims[0]
        await store.settle([build_end(claim, notes=(build_note("attempt", 1), build_note("relayed", 2)))])
        found = await store.history(new.entry.queue_id)
        assert found is not None
        assert found == await store.history(new.entry.global_id)
        assert [note.event for note in found.notes] == ["received", "attempt", "relayed"]
        assert found.notes[1] == replace(build_note("attempt", 1), facts=NoteFacts(copy=0))
        assert found.deliveries[0].state is DeliveryState.RELAYED
        assert found.entry.envelope == new.entry.envelope
        assert await store.history("unknown") is None

    async def test_prune_forgets_what_is_finished_and_old_only(self, store: DatabaseStore) -> None:
        done, waits = build_new(), build_new()
        claim = (await store.put(done)).claims[0]
        await store.settle([build_end(claim, notes=(build_note("relayed"),))])
        await store.put(waits, claim=False)
        assert await store.prune(AT + HISTORY / 2) == 0
        assert await store.prune(AT + HISTORY * 2) == 3  # entry, delivery, note
        assert await store.history(done.entry.queue_id) is None
        assert await store.history(waits.entry.queue_id) is not None
        assert (await store.summary()).relayed == 0

    async def test_large_rows_share_a_budget_that_outlasts_a_restart(self, make_store: MakeStore) -> None:
        async def start() -> DatabaseStore:
            store = await make_store()
            store.configure(structs.replace(store._settings, active_max=30))  # a budget of 480 KiB
            await store.summary()
            return store

        async def put(kib: int) -> Claim:
            content = HEADER.ljust(kib * 1024, b"x")
            return (await store.put(build_new(data=MailData(len(content), content, header=HEADER)))).claims[0]

        store = await start()
        first = await asyncio.gather(put(200), put(200), put(200))
        assert [claim.entry.data.path is None for claim in first] == [True, True, False]
        assert (await put(100)).entry.data.path is None, "small mail needs no budget"
        await store.settle([build_end(first[0])])
        assert (await put(256)).entry.data.path is None
        await store.close()
        store = await start()
        assert (await put(101)).entry.data.path is not None
        await store.close()

    async def test_holds_change_in_bulk_except_those_of_claimed_mail(self, store: DatabaseStore) -> None:
        deferred, claimed = (await store.put(build_new("one", "two"))).claims
        await store.settle([build_deferral(deferred, 60)])
        queued = build_new()
        await store.put(queued, claim=False)
        first = await store.change_holds(lambda wait: wait.hold([BY_OPERATOR]), build_note("held"), FIRST, 2)
        assert (first.changed, first.left) == ([deferred.key], [claimed.key])
        last = await store.change_holds(lambda wait: wait.hold([BY_OPERATOR]), build_note("held"), first.after, 2)
        assert (last.changed, last.left, last.after) == ([(queued.entry.queue_id, 0)], [], None)
        assert ((await store.summary()).held, store.backlog_counts()) == (2, {"two": 1})
        assert await store.claim(9, AT + timedelta(days=1)) == []
        await store.change_holds(lambda wait: wait.release(BY_OPERATOR), build_note("released"), FIRST, 9)
        assert len(await store.claim(9, AT)) == 2

    async def test_summary_counts_by_class(self, store: DatabaseStore) -> None:
        old = AT - timedelta(minutes=5)
        first = await store.put(build_new("one", received_at=old))
        await store.put(build_new("one", "two"), claim=False)
        await store.settle([build_deferral(first.claims[0], 60)])
        summary = await store.summary()
        assert summary.classes == (ClassBacklog("one", 2, 1, old), ClassBacklog("two", 1, 0, AT))
        assert summary.bytes_stored == 2 * build_new().entry.data.size_bytes
        assert store.backlog_counts() == {"one": 2, "two": 1}
        assert store.moving() == {"one": 1, "two": 1}, "what is deferred waits for its time"
        (again,) = [claim for claim in await store.claim(9, AT + timedelta(days=1)) if claim.delivery.attempts]
        await store.settle([build_end(again)])
        assert (await store.summary()).classes[0] == ClassBacklog("one", 1, 0, AT)
        assert store.moving() == {"one": 1, "two": 1}

    # -- life ----------------------------------------------------------------------------------------------------------

    async def test_everything_survives_a_restart_and_claims_are_voided(self, make_store: MakeStore) -> None:
        store = await make_store()
        new = build_new()
        old = (await store.put(new, accept_token="n/q/0")).claims[0]
        deferred = (await store.put(build_new("two"))).claims[0]
        await store.settle([build_deferral(deferred, 60)])
        before = await store.summary()
        await store.close()
        store = await make_store()
        assert await store.summary() == before
        await store.settle([build_end(old)])  # by a late finisher of the earlier incarnation
        (claim,) = await store.claim(10, AT)
        assert claim.entry == new.entry
        assert claim.token > old.token
        await store.settle([build_end(old)])
        assert (await store.put(build_new(), accept_token="n/q/0")).duplicate_of == new.entry.queue_id
        await store.settle([build_end(claim)])
        await store.close()

    async def test_a_transfer_that_was_open_when_the_process_died_is_in_doubt(self, make_store: MakeStore) -> None:
        store = await make_store()
        claims = [(await store.put(build_new(name))).claims[0] for name in ("one", "two", "three", "four")]
        offered, refused, taken, never = [claim.delivery.queue_id for claim in claims]
        for queue_id in (offered, refused, taken):
            store.note_offer(queue_id, 0, "peer:b")
        store.withdraw_offer(refused, 0)
        await store.settle([build_end(claims[2])])
        await store.close()
        store = await make_store()
        doubts = {claim.delivery.queue_id: claim.delivery.in_doubt_hop for claim in await store.claim(10, AT)}
        assert doubts == {offered: "peer:b", refused: "", never: ""}
        await store.close()

    async def test_closed_store_refuses(self, store: DatabaseStore) -> None:
        await store.close()
        with pytest.raises(StoreError):
            await store.put(build_new(queue_id=IDS.new(AT)))
        with pytest.raises(StoreError):
            await store.next_due_at()

    # -- other classes -------------------------------------------------------------------------------------------------

    async def test_pages_show_all_that_waits_unclaimed_once(self, store: DatabaseStore) -> None:
        for _ in range(4):
            await store.put(build_new("one", "two"), claim=False)
        await store.claim(1, AT)
        after, seen = ("", -1), []
        while page := await store.page(after, 3):
            after = (page[-1].delivery.queue_id, page[-1].delivery.copy)
            seen += [(claim.delivery.queue_id, claim.delivery.copy, claim.token) for claim in page]
        assert len(seen) == len(set(seen)) == 7
        assert seen == sorted(seen)
        assert {token for *_, token in seen} == {0}

    async def test_a_delivery_that_waits_gets_another_class_and_is_due_at_once(self, store: DatabaseStore) -> None:
        (claim,) = (await store.put(build_new("old"))).claims
        await store.settle([build_deferral(claim, 30)])
        (waiting,) = await store.page(("", -1), 10)
        assert await store.regroup([build_regrouping(waiting, "new")]) == 1
        assert store.backlog_counts() == {"new": 1}
        (again,) = await store.claim(10, AT)
        assert again.delivery.class_id == "new"
        assert again.delivery.transfer_token == claim.delivery.transfer_token
        assert (again.delivery.attempts, again.delivery.wait.summary) == (1, "451 later")
        history = await store.history(claim.delivery.queue_id)
        assert history is not None
        assert [(note.event, note.detail) for note in history.notes][-1] == ("rerouted", "old -> new")

    async def test_a_delivery_is_parted_with_tokens_and_rows_of_their_own(self, store: DatabaseStore) -> None:
        await store.put(build_new("old", "kept", addresses=("a@a.test", "b@b.test", "c@a.test")), claim=False)
        waiting = (await store.page(("", -1), 10))[0]
        assert await store.regroup([build_regrouping(waiting, "x", "y")]) == 1
        found = [claim.delivery for claim in await store.list()]
        parts = [(item.copy, item.class_id, [r.address for r in item.recipients]) for item in found]
        assert parts == [
            (0, "x", ["a@a.test", "c@a.test"]),
            (1, "kept", ["a@a.test", "b@b.test", "c@a.test"]),
            (2, "y", ["b@b.test"]),
        ]
        assert [item.transfer_token for item in found if item.class_id != "kept"] == ["t/x", "t/y"]
        assert store.backlog_counts() == {"x": 1, "kept": 1, "y": 1}
        assert store.entries_count == 1

    async def test_a_claim_ends_with_its_regrouping_and_only_the_current_one(self, store: DatabaseStore) -> None:
        (claim,) = (await store.put(build_new("old"))).claims
        assert await store.regroup([replace(build_regrouping(claim, "new"), token=claim.token + 1)]) == 0
        assert await store.regroup([replace(build_regrouping(claim, "new"), token=0)]) == 0
        assert await store.regroup([build_regrouping(claim, "new")]) == 1
        await store.settle([build_end(claim)])  # too late
        assert store.backlog_counts() == {"new": 1}

    @pytest.mark.parametrize("is_current", [True, False])
    async def test_the_outcome_of_a_part_never_ends_the_rest(self, store: DatabaseStore, is_current: bool) -> None:
        (claim,) = (await store.put(build_new("old"))).claims
        rest = (Recipient("rest@example.org"),)
        division = plan_split(claim, [claim.delivery.recipients, rest])
        for _ in range(2):  # as after a commit whose result was lost
            await store.divide(division if is_current else replace(division, token=claim.token + 5))
        await store.settle([build_end(replace(claim, token=claim.token + 1))])
        (waiting,) = await store.list()
        assert waiting.delivery.recipients == (rest if is_current else claim.delivery.recipients)
        assert store.backlog_counts() == {"old": 1}

    async def test_the_rest_begins_with_the_record_of_its_division(self, store: DatabaseStore) -> None:
        (claim,) = (await store.put(build_new(addresses=("part@example.org", "rest@example.org")))).claims
        wait = replace(FULL_WAIT, holds=())
        division = plan_split(claim, [(recipient,) for recipient in claim.delivery.recipients])
        await store.divide(replace(division, wait=wait))
        assert [item.delivery.wait for item in await store.list()] == [wait, wait]

    async def test_a_reply_is_recorded_whatever_characters_it_has(self, store: DatabaseStore) -> None:
        (claim,) = (await store.put(build_new())).claims
        await store.settle([build_end(claim, DeliveryState.DEFERRED, reply='451 \0 \udcfc ü " \\ %s')])
        (waiting,) = await store.list()
        assert waiting.delivery.wait.summary == '451 ? ? ü " \\ %s'


def build_regrouping(claim: Claim, *class_ids: str) -> Reclassification:
    """Every recipient to one class, or each domain to one of several."""
    recipients = claim.delivery.recipients
    if len(class_ids) == 1:
        groups = (ClassGroup(class_ids[0], recipients, claim.delivery.transfer_token),)
    else:
        domains = sorted({recipient.domain for recipient in recipients})
        groups = tuple(
            ClassGroup(name, tuple(item for item in recipients if item.domain == domain), f"t/{name}")
            for name, domain in zip(class_ids, domains, strict=True)
        )
    return Reclassification(claim.delivery.queue_id, claim.delivery.copy, claim.token, recipients, groups)
