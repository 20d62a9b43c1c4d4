"""Counting the crashes of a message over several starts, around a real store and dispatcher."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from smtp_edge.control.queue_commands import QueueCommands
from smtp_edge.control.queue_transitions import OrderAction, QueueOrder
from smtp_edge.control.recovery import crashing_mail
from smtp_edge.control.recovery.crashing_mail import REASON, CrashingMail
from smtp_edge.core.hooks import Hooks
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.search.selection import Selection
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered
from tests.unit.smtp_edge.core.queue.builders import build_new
from tests.waiting import until


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Return a function that begins a run after the previous one has ended while it worked on `culprit`."""
    monkeypatch.setattr(crashing_mail.Breadcrumbs, "install", lambda self: None)

    def start(culprit: str, context=None):
        monkeypatch.setattr(crashing_mail, "find_culprit", lambda _: (culprit, ""))
        context = context or SimpleNamespace(store=None, problems=None, hooks=Hooks())
        crashing = CrashingMail(tmp_path, context)
        crashing.begin()
        return crashing, lambda queue_id: "".join(
            map(str, context.hooks.find_holds(SimpleNamespace(queue_id=queue_id)))
        )

    return start


def test_third_crash_of_the_same_message_counts_and_other_ends_do_not(start) -> None:
    reasons = [start(culprit)[1]("A") for culprit in ("A", "", "B", "A", "", "A", "")]
    assert reasons == ["", "", "", "", "", REASON, REASON]


async def test_message_is_held_whenever_it_comes_and_is_delivered_after_its_release(tmp_path: Path, start) -> None:
    """The message is not in the queue at the start, as if another relay had taken it over and then died too."""
    new = build_new("default")
    queue_id = new.entry.queue_id
    async with Bench(tmp_path / "queue", Ordered("host:a")) as bench:
        start(queue_id), start(queue_id)
        crashing, problems = start(queue_id, bench.context)[0], bench.problems
        commands = QueueCommands(bench.context, bench.dispatcher)
        await crashing.check()
        assert problems.current() == []

        bench.dispatcher.submit((await bench.store.put(new)).claims)
        await until(lambda: len(bench.dispatcher._active) == 0)
        assert [claim.delivery.state for claim in await bench.store.list()] == [DeliveryState.HELD]
        assert not bench.client.attempts
        await crashing.check()
        assert [problem.text.partition(":")[0] for problem in problems.current()] == [f"{queue_id} is held"]

        await commands.carry_out(QueueOrder(OrderAction.RELEASE, Selection(queue_ids=(queue_id,)), "sue"))
        await until(lambda: bench.counters.relayed == 1)
        await crashing.check()
        assert problems.current() == []
        assert start("")[1](queue_id) == ""
