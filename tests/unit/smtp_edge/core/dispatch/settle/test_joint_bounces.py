"""The parts into which route sinks divide a message share one bounce, and no failure goes untold."""

import asyncio
import re
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from smtp_edge.control.queue_transitions import OrderAction
from smtp_edge.core.dispatch.settle import joint_bounces
from smtp_edge.features.builtin_sinks.transport import Transport
from tests.unit.smtp_edge.control.queue_orders import order
from tests.unit.smtp_edge.core.dispatch.expand.aliased_mail import GONE, ROOT, alias, bench_of
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, idle, message
from tests.waiting import until

UNKNOWN = "a@relay.test", "b@relay.test"


@pytest.fixture
async def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bench:
    monkeypatch.setattr(joint_bounces, "PAUSE_FIRST_S", 0.02)
    return bench_of(tmp_path, alias(GONE), Transport(["inline:{a@relay.test=error:moved, relay.test=error:unknown}"]))


def list_bounces(bench: Bench) -> list[list[str]]:
    """Return the recipients that each bounce names."""
    bounces = (job.data.inline or b"" for _, job in bench.client.attempts if not job.envelope.sender)
    return sorted(sorted(re.findall(r"Final-Recipient: rfc822; (\S+)", text.decode())) for text in bounces)


@pytest.mark.parametrize("other", [GONE, ROOT])
async def test_unknown_names_wait_for_the_refusal_of_a_slow_host(bench: Bench, other: str) -> None:
    bench.client.gate = asyncio.Event()
    async with bench:
        await bench.acceptor.accept(message(*UNKNOWN, other))
        asyncio.get_running_loop().call_later(0.1, bench.client.gate.set)
        await idle(bench)
    assert list_bounces(bench) == [[*UNKNOWN, other]]


async def test_a_failure_waits_for_an_alias_that_is_already_expanded(bench: Bench, monkeypatch) -> None:
    write = joint_bounces.JointBounces.write

    async def write_after_expansion(self, *given):
        await until(lambda: bench.client.attempts)
        await write(self, *given)
        bench.client.gate.set()

    monkeypatch.setattr(joint_bounces.JointBounces, "write", write_after_expansion)
    bench.client.gate = asyncio.Event()
    async with bench:
        await bench.acceptor.accept(message(UNKNOWN[0], ROOT))
        await idle(bench)
    assert list_bounces(bench) == [[UNKNOWN[0], ROOT]]


async def test_a_flush_of_the_queue_does_not_split_a_bounce(bench, monkeypatch):
    monkeypatch.setattr(joint_bounces, "OTHER_ROUTES", joint_bounces.GATHER)
    bench.client.gate = asyncio.Event()
    async with bench:
        await bench.acceptor.accept(message(*UNKNOWN, GONE))
        await until(lambda: bench.counters.failed == len(UNKNOWN))
        result = await order(bench, OrderAction.RETRY)
        bench.client.gate.set()
        await idle(bench)
    assert result.unfit == len(UNKNOWN)
    assert list_bounces(bench) == [[*UNKNOWN, GONE]]


async def test_each_message_has_its_own_bounce(bench: Bench) -> None:
    async with bench:
        await asyncio.gather(*(bench.acceptor.accept(message(*UNKNOWN, "ok@example.org")) for _ in range(2)))
        await idle(bench)
    assert list_bounces(bench) == [list(UNKNOWN)] * 2


async def test_each_draft_is_sent_if_the_joint_bounce_was_not_stored(bench, monkeypatch) -> None:
    replacement = joint_bounces.plan_replacement
    monkeypatch.setattr(joint_bounces, "plan_replacement", lambda *given: replace(replacement(*given), token=0))
    monkeypatch.setattr(joint_bounces, "DRAFT_MARGIN", timedelta(seconds=0.3) - joint_bounces.GATHER)
    async with bench:
        await bench.acceptor.accept(message(*UNKNOWN))
        await idle(bench)
    assert list_bounces(bench) == [[UNKNOWN[0]], [UNKNOWN[1]]]
