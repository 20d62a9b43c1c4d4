"""An order for a message with several pages of deliveries."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from smtp_edge.control import queue_commands
from smtp_edge.control.queue_transitions import OrderAction, QueueOrder
from smtp_edge.core.queue.selection import Selection
from smtp_edge.sinks.api import Mail, Recipient
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered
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
