"""Other programs leave nothing behind."""

import asyncio
import gc

import pytest

from smtp_edge.base.runtime.programs import running


@pytest.mark.slow
async def test_a_program_that_leaves_its_input_unread_causes_no_error_in_the_log() -> None:
    complaints = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: complaints.append(context["message"]))
    async with running(["/bin/sh", "-c", "read line"], stdin=asyncio.subprocess.PIPE) as process:
        process.stdin.write(b"line\n" * 200_000)
        assert await process.wait() == 0
    del process
    await asyncio.sleep(0)
    gc.collect()
    assert complaints == []
