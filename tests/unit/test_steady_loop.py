"""The event loop that unit tests run on."""

import asyncio
import time

import pytest


async def test_a_stalled_process_does_not_use_up_a_timeout() -> None:
    async with asyncio.timeout(0.02) as limit:
        time.sleep(0.05)  # noqa: ASYNC251
        await asyncio.sleep(0.001)
    assert not limit.expired()


async def test_a_timeout_ends_a_task_that_never_waits() -> None:
    async def spin() -> None:
        for _ in range(1_000_000):
            await asyncio.sleep(0)

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(spin(), 0.01)
