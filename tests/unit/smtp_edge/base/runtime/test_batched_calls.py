"""Calls that are made together share a trip to a thread, and each caller still gets its own outcome."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest import mock

from smtp_edge.base.runtime.batched_calls import BATCH_BYTES_MAX, CALLS_MAX, run_batched
from tests.waiting import LIMIT_S


async def test_calls_share_jobs_of_a_bounded_size_and_keep_their_results() -> None:
    loop = asyncio.get_running_loop()
    numbers = range(2 * CALLS_MAX + 1)
    with mock.patch.object(loop, "run_in_executor", wraps=loop.run_in_executor) as submit:
        results = await asyncio.gather(*(run_batched(partial(str, number)) for number in numbers))
    assert results == list(map(str, numbers))
    assert submit.call_count == 3


async def test_short_calls_do_not_wait_for_a_large_one() -> None:
    released = threading.Event()
    before = asyncio.create_task(run_batched(partial(str, 1), size_bytes=1))
    large = asyncio.create_task(run_batched(partial(released.wait, LIMIT_S), size_bytes=BATCH_BYTES_MAX))
    after = asyncio.create_task(run_batched(partial(str, 2), size_bytes=1))
    assert await asyncio.gather(before, after) == ["1", "2"]
    released.set()
    assert await large


async def test_a_call_does_not_run_on_the_event_loop() -> None:
    assert await run_batched(threading.get_ident) != threading.get_ident()


async def test_a_call_does_not_wait_for_the_default_threads() -> None:
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    released = threading.Event()
    blocking = loop.run_in_executor(None, released.wait, 5)
    await run_batched(released.set)
    assert await blocking


async def test_a_call_that_fails_or_is_cancelled_does_not_affect_the_others() -> None:
    calls = [asyncio.create_task(run_batched(partial(int, text))) for text in ("1", "x", "3")]
    await asyncio.sleep(0)
    calls[0].cancel()
    async with asyncio.timeout(LIMIT_S):
        cancelled, failed, result = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(cancelled, asyncio.CancelledError)
    assert isinstance(failed, ValueError)
    assert result == 3
