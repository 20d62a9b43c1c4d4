"""An order for a message with several pages of deliveries."""

from dataclasses import replace
from pathlib import Path

import pytest

from router.waiting import WaitReason
from smtp_edge.control import queue_commands
from smtp_edge.control.queue_transitions import OrderAction, QueueOrder
from smtp_edge.core.queue.entry import DeliveryState, plan_state
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.wait import AFTER_RESTORE, BY_OPERATOR, Wait
from smtp_edge.sinks.api import Mail, Recipient
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered
from tests.unit.smtp_edge.core.queue.builders import build_new, build_note
from tests.waiting import until

POST = Mail("list@example.org", tuple(Recipient(f"m{n}@example.org") for n in range(60)), b"\r\nx\r\n", verp=True)
HOLD = QueueOrder(OrderAction.HOLD, Selection(), "sue", all=True)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_commands, "PAGE", 10)


async def test_no_mail_is_loaded_while_all_is_being_held(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_commands, "NEXT_PAGE_S", 3600)
    async with Bench(tmp_path, Ordered(), active_max=10) as bench:
        await bench.acceptor.originate(POST, "list")
        await until(lambda: bench.dispatcher.count_of("default") > 0)
        commands = queue_commands.QueueCommands(bench.context, bench.dispatcher)
        await commands.carry_out(HOLD, (await commands.carry_out(HOLD)).after)
        await bench.dispatcher.wait_fetched()
        assert bench.store.queued_count == 40
        assert await commands.carry_out_fully(HOLD) == 40
        await commands.carry_out_fully(replace(HOLD, action=OrderAction.RELEASE))
        await until(lambda: bench.dispatcher.count_of("default") > 0)


async def test_loading_goes_on_after_an_abandoned_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_commands, "NEXT_PAGE_S", 0.05)
    async with Bench(tmp_path, Ordered(), active_max=10) as bench:
        await bench.acceptor.originate(POST, "list")
        await queue_commands.QueueCommands(bench.context, bench.dispatcher).carry_out(HOLD)
        await until(lambda: bench.store.queued_count < 50)


async def test_a_late_copy_that_has_changed_meanwhile_is_found_again(tmp_path: Path) -> None:
    async with Bench(tmp_path, Ordered(), active_max=10) as bench:
        await bench.acceptor.originate(POST, "list")
        last = (await bench.store.find(Selection(), 60)).found[-1]
        done = await queue_commands.QueueCommands(bench.context, bench.dispatcher).apply(HOLD, [replace(last, token=9)])
        assert done.changed == (last.key,)


@pytest.mark.parametrize("action", [OrderAction.HOLD, OrderAction.RELEASE])
async def test_an_order_for_all_mail_does_in_bulk_what_it_does_one_by_one(tmp_path: Path, action: OrderAction) -> None:
    holds = [(), (BY_OPERATOR,), (AFTER_RESTORE,), (BY_OPERATOR, AFTER_RESTORE)]

    async def play(folder: Path, selection: Selection) -> object:
        async with Bench(folder, Ordered()) as bench:
            bench.dispatcher.pause_loading(3600)
            bench.dispatcher.pause_loading = lambda _duration_s: None
            store = bench.store
            for number, some in enumerate(holds * 3):
                new = build_new("default", "default", queue_id=f"message{number:09}")
                first, _ = (await store.put(new)).claims  # the second stays claimed
                wait = Wait(WaitReason.DEFERRED, f"451 try {number % 3}", some)
                await store.settle([plan_state(first, DeliveryState.DEFERRED, build_note("attempt"), wait)])
            commands = queue_commands.QueueCommands(bench.context, bench.dispatcher)
            order = QueueOrder(action, selection, "sue", all=True)
            pages = [await commands.carry_out(order)]
            while pages[-1].after is not None:
                pages.append(await commands.carry_out(order, pages[-1].after))
            claims = (await store.find(Selection(), 99)).found
            histories = [await store.history(claim.entry.queue_id) for claim in claims]
            return (
                [replace(page, changed=sorted(page.changed)) for page in pages],
                [(claim.token, claim.delivery.but(next_attempt_at=None)) for claim in claims],
                [[(note.event, note.detail) for note in history.notes] for history in histories],
                await store.summary(),
            )

    assert await play(tmp_path / "a", Selection()) == await play(tmp_path / "b", Selection(class_ids=("default",)))
