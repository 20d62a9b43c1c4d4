"""Routes and senders take turns at a next hop, urgent mail goes first, and nothing starves."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest

from router.policy import RouteRule, RouteTable
from router.priority import Priority
from smtp_edge.core.dispatch import subqueues
from smtp_edge.core.dispatch.schedule import blocked_queues, sweeper
from smtp_edge.core.queue.entry import NewEntry
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message, refused
from tests.unit.smtp_edge.core.queue.builders import build_new
from tests.waiting import until

HIGH, NORMAL, LOW = Priority


async def send_all(bench: Bench, mail: Sequence[NewEntry]) -> list[NewEntry]:
    """Let the mail wait in memory behind one attempt, and return it in the order in which it is then sent."""
    bench.client.gate = asyncio.Event()
    for stored in await asyncio.gather(*map(bench.store.put, mail)):
        bench.dispatcher.submit(stored.claims)
    await until(lambda: len(bench.client.attempts) == 1)
    bench.client.gate.set()
    await until(lambda: bench.counters.relayed == len(mail))
    by_id = {new.entry.queue_id: new for new in mail}
    return [by_id[job.queue_id] for _, job in bench.client.attempts]


async def test_routes_that_share_an_exit_take_turns(tmp_path: Path) -> None:
    mail = [build_new(name) for name in ["default"] * 12 + ["other"] * 3]
    async with Bench(tmp_path, Ordered("host:h"), connections_max=1) as bench:
        sent = [new.deliveries[0].class_id for new in await send_all(bench, mail)]
    assert sent[:7].count("other") == 3
    assert sent[:7].count("default") == 4


async def test_routes_take_turns_although_too_many_wait_to_ask_them_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocked_queues, "FEW_QUEUES", 2)
    monkeypatch.setattr(blocked_queues, "PER_QUEUE_S", 1.0)
    names = ["a", "b", "c", "d"]
    async with Bench(tmp_path, Ordered("host:h"), connections_max=1) as bench:
        bench.reload(RouteTable([RouteRule(name, (f"{name}.test",), ("h",)) for name in names]))
        sent = await send_all(bench, [build_new(name) for name in names for _ in range(5)])
    assert {new.deliveries[0].class_id for new in sent[:6]} == set(names)


async def test_senders_within_a_route_take_turns_and_keep_their_own_order(tmp_path: Path) -> None:
    mail = [build_new(lane=lane) for lane in [1] * 6 + [2] * 2 + [3]]
    async with Bench(tmp_path, Ordered("host:h"), connections_max=1) as bench:
        sent = await send_all(bench, mail)
    assert [mail.index(new) for new in sent] == [0, 6, 8, 1, 7, 2, 3, 4, 5]


async def test_urgent_mail_gets_the_next_free_connection(tmp_path: Path) -> None:
    mail = [*(build_new(name) for name in ("default", "other") * 3), build_new(priority=HIGH)]
    async with Bench(tmp_path, Ordered("host:h"), connections_max=1) as bench:
        assert (await send_all(bench, mail))[1] is mail[-1]


@pytest.mark.slow
async def test_no_priority_starves_while_all_have_mail(tmp_path: Path) -> None:
    mail = [build_new(priority=priority) for priority in [LOW] * 5 + [NORMAL] * 12 + [HIGH] * 40]
    async with Bench(tmp_path, Ordered("host:h"), connections_max=1) as bench:
        sent = [new.deliveries[0].priority for new in await send_all(bench, mail)]
    assert Counter(sent[:42]) == {HIGH: 32, NORMAL: 8, LOW: 2}


@pytest.mark.slow
async def test_a_new_sender_passes_the_mail_of_another_that_waits_on_disk(tmp_path: Path) -> None:
    async with Bench(tmp_path, Ordered("host:h"), connections_max=1, active_max=10) as bench:
        bench.client.gate = asyncio.Event()
        for number in range(30):
            await bench.acceptor.accept(message(sender=f"news+{number}@example.net"))
        await bench.acceptor.accept(message(sender="accounts@example.net"))
        assert len(bench.dispatcher._active) == 6
        bench.client.gate.set()
        await until(lambda: bench.counters.relayed == 31)
    assert bench.client.attempts[2][1].envelope.sender == "accounts@example.net"


async def test_mail_that_waits_for_its_turn_counts_as_moving(tmp_path: Path) -> None:
    async with Bench(tmp_path, Ordered("host:h"), connections_max=1) as bench:
        bench.client.gate = asyncio.Event()
        for priority in (HIGH, HIGH, HIGH, LOW):
            bench.dispatcher.submit((await bench.store.put(build_new(priority=priority))).claims)
        await until(lambda: len(bench.client.attempts) == 1)
        gate, bench.client.gate = bench.client.gate, asyncio.Event()
        gate.set()
        await until(lambda: len(bench.client.attempts) == 2)
        low = bench.dispatcher._queues.of_class("default")[-1]
        (subqueue,) = low.subqueues.values()
        bench.dispatcher._sweeper._note_shared_progress(later := bench.now() + 100)
        assert (low.key.priority, subqueue.progress_at) == (LOW, later)
        bench.client.gate.set()


async def test_a_client_does_not_wait_for_a_hop_that_has_refused_the_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smtp_edge.core.queue.cut_through.PASS_S", 3600)
    monkeypatch.setattr("smtp_edge.core.queue.cut_through.PASS_MAX_S", 3600)
    monkeypatch.setattr(sweeper, "SWEEP_S", 3600)
    async with Bench(tmp_path, Ordered("host:h"), cut_through=True) as bench:
        bench.client.answer = refused
        async with asyncio.timeout(30):
            assert (await bench.acceptor.accept(message())).code == 250
        assert (len(bench.client.attempts), bench.store.entries_count) == (1, 1)


async def test_mail_for_a_busy_hop_that_a_sink_has_chosen_waits_for_its_slot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subqueues, "STALLED_S", 0)
    async with Bench(tmp_path, Ordered("host:h"), connections_max=1) as bench:
        bench.client.gate = asyncio.Event()
        for new in (build_new(), second := build_new()):
            bench.dispatcher.submit((await bench.store.put(new)).claims)
        await until(lambda: any(queue.has_waited for queue in bench.dispatcher._queues.all()))
        bench.dispatcher._sweeper._sweep(bench.now())
        assert bench.dispatcher.find_position(second.entry.queue_id, 0).reason == "hold: no slot"
        bench.client.gate.set()
        await until(lambda: bench.counters.relayed == 2)
        assert bench.counters.deferred == 0
