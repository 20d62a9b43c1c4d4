"""Messages that a host has deferred never delay other mail to it."""

import asyncio
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from router.decision import OutcomeKind
from router.priority import NORMAL
from smtp_edge.core.dispatch import subqueues
from smtp_edge.core.dispatch.class_queues import ClassQueue
from smtp_edge.core.dispatch.schedule import retries, sweeper
from smtp_edge.core.dispatch.schedule.retries import LIMIT_MAX, RetryLimits, RetryTurns
from smtp_edge.core.dispatch.tasks import Tasks
from smtp_edge.core.dispatch.waiting_delivery import QueueKey, QueueKind
from smtp_edge.core.queue.entry import DeliveryState, Settlement
from smtp_edge.core.queue.retry_schedule import RetryPolicy
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.core.send.readings import add_readings
from smtp_edge.reply import Reply
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, ScriptedClient, accepted, message
from tests.unit.smtp_edge.core.queue.builders import build_end, build_new
from tests.waiting import until

LATER = Reply(451, "later", "4.7.1")
DEFERRED = AttemptResult(OutcomeKind.MESSAGE_REFUSED, (LATER,), LATER)
TAKEN = AttemptResult(OutcomeKind.ACCEPTED)


def test_retries_widen_as_they_are_accepted_and_leave_a_connection_free() -> None:
    lanes = RetryLimits()
    assert lanes.admits("host:a", running=19, free=1)
    lanes.learn("host:a", DEFERRED, retry=False)
    assert lanes.admits("host:a", running=0, free=1)
    assert not lanes.admits("host:a", running=1, free=10)
    lanes.learn("host:a", TAKEN, retry=False)
    assert not lanes.admits("host:a", running=1, free=10)
    lanes.learn("host:a", TAKEN, retry=True)
    assert lanes.admits("host:a", running=1, free=10)
    assert not lanes.admits("host:a", running=1, free=1)
    for _ in range(LIMIT_MAX):
        lanes.learn("host:a", TAKEN, retry=True)
    assert lanes.admits("host:a", running=19, free=1)


async def test_classes_whose_mail_is_deferred_again_have_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "TURN_S", 0.01)
    served: list[str] = []

    def serve(queue: ClassQueue) -> None:
        served.append(queue.key.class_id)
        if len(served) < 6:
            turns.pause(queue)

    turns = RetryTurns(Tasks(), serve)
    for class_id in "abc":
        queue = ClassQueue(QueueKey(class_id, QueueKind.RETRY, NORMAL))
        turns.pause(queue)
        turns.pause(queue)
    await until(lambda: len(served) == 8)
    assert served == ["a", "b", "c", "a", "b", "c", "a", "b"]


async def put_deferred(bench: Bench, count: int) -> None:
    """Messages that a host has deferred, and that are due."""
    for _ in range(count):
        due_at = datetime.now(UTC) - timedelta(seconds=1)
        (found,) = (await bench.store.put(build_new(received_at=due_at))).claims
        end = build_end(found, DeliveryState.DEFERRED, next_attempt_at=due_at, hop="host:a", reply=str(LATER))
        await bench.store.settle([end])


class SlowToDefer(ScriptedClient):
    """Defers the first retry at once, and never replies to the others; takes other mail."""

    def __init__(self) -> None:
        self.retries = 0

    async def attempt(self, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
        if job.queue_id.startswith("Q"):
            return accepted(target.hop.id, job)
        self.retries += 1
        if self.retries > 1:
            await asyncio.Event().wait()
        return add_readings(DEFERRED, target, job)


@pytest.mark.slow
async def test_other_mail_finds_a_connection_and_a_place_in_memory(tmp_path: Path) -> None:
    client = SlowToDefer()
    async with Bench(tmp_path, Ordered("host:a"), client=client, connections_max=3, active_max=20) as bench:
        await put_deferred(bench, 1)
        bench.dispatcher.note_unclaimed()
        await until(lambda: client.retries == 1)
        await put_deferred(bench, 40)
        bench.dispatcher.note_unclaimed()
        await until(lambda: client.retries == 2)
        for number in range(30):
            await bench.acceptor.accept(message())
            await until(lambda wanted=number + 1: bench.counters.relayed == wanted)  # type: ignore[misc]
        assert client.retries == 2


def unwilling(_hop: str, _job: DeliveryJob) -> AttemptResult:
    busy = Reply(421, "too busy", "4.3.2")
    return AttemptResult(OutcomeKind.HOP_TEMPFAIL, reply=busy, reason=f"connect: {busy}")


async def test_mail_for_a_domain_whose_servers_fail_keeps_the_schedule_of_the_queue(tmp_path: Path) -> None:
    async with Bench(tmp_path, Ordered("mx:example.org")) as bench:
        bench.client.answer = unwilling
        await bench.acceptor.accept(message())
        await until(lambda: bench.counters.deferred == 1)
        (found,) = await bench.store.list(states=[DeliveryState.DEFERRED])
        assert (len(bench.client.attempts), found.delivery.attempts) == (1, 1)
        assert found.delivery.wait.describe() == '421 4.3.2 too busy (about host: "busy")'


async def test_mail_for_a_domain_goes_to_another_relay_if_there_is_one(tmp_path: Path) -> None:
    def answer(hop: str, job: DeliveryJob) -> AttemptResult:
        return unwilling(hop, job) if hop.startswith("mx:") else accepted(hop, job)

    async with Bench(tmp_path, Ordered("mx:example.org", "peer:" + "b" * 32)) as bench:
        bench.client.answer = answer
        await bench.acceptor.accept(message())
        await until(lambda: bench.counters.relayed == 1)
        assert len(bench.client.attempts) == 2


def test_mail_without_a_way_waits_as_if_it_had_been_attempted() -> None:
    policy = RetryPolicy(first_s=10, factor=2, max_s=3600, lifetime_s=432000, delay_notice_s=0)
    assert [policy.pause_at_age_s(age_s) for age_s in (0, 10, 30, 70, 100_000)] == [10, 20, 40, 80, 3600]
    assert [policy.pause_at_age_s(70, waiting) for waiting in (800, 10_000, 1_000_000)] == [80, 1000, 3600]


@pytest.mark.slow
async def test_retries_are_claimed_and_written_to_disk_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retries, "TURN_S", 0.001)
    async with Bench(tmp_path, Ordered("host:a"), connections_max=3) as bench:
        bench.client.answer = lambda hop, job: DEFERRED
        settle, batches = bench.store.settle, list[int]()

        async def count(settlements: Sequence[Settlement], **options):
            batches.append(len(settlements))
            return await settle(settlements, **options)

        await put_deferred(bench, 20)
        monkeypatch.setattr(bench.store, "settle", count)
        bench.dispatcher.note_unclaimed()
        await until(lambda: bench.counters.deferred == 20)
        assert sum(batches) == 20
        assert len(batches) < 10


async def test_a_retry_that_waits_long_for_its_turn_is_attempted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retries, "TURN_S", 0.2)
    monkeypatch.setattr(sweeper, "SWEEP_S", 0.01)
    monkeypatch.setattr(subqueues, "STALLED_S", 0.05)
    async with Bench(tmp_path, Ordered("host:a")) as bench:
        bench.client.answer = lambda hop, job: DEFERRED
        await bench.acceptor.accept(message())
        await until(lambda: bench.counters.deferred == 1)
        await put_deferred(bench, 3)
        bench.dispatcher.note_unclaimed()
        await until(lambda: bench.counters.deferred == 4)
        assert len(bench.client.attempts) == 4


@pytest.mark.slow
async def test_mail_without_a_way_does_not_wait_on_disk_behind_retries(tmp_path: Path) -> None:
    client = SlowToDefer()
    async with Bench(tmp_path, Ordered("host:a"), client=client, connections_max=3, active_max=20) as bench:
        await put_deferred(bench, 60)
        (parked,) = (await bench.store.put(build_new(queue_id="QPARKED"))).claims
        now = datetime.now(UTC)
        end = build_end(parked, DeliveryState.DEFERRED, next_attempt_at=now, reply="hold: no path", attempted=False)
        await bench.store.settle([end])
        bench.dispatcher.note_unclaimed()
        await until(lambda: bench.counters.relayed == 1)
