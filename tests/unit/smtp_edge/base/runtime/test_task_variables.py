"""A context variable gets its value back after a block, unless the block's task was abandoned."""

import asyncio
from contextvars import ContextVar, copy_context

import pytest

from smtp_edge.base.runtime.task_variables import setting

NAME = ContextVar("name", default="outer")


def test_the_value_is_restored_also_after_an_exception() -> None:
    with setting(NAME, "first"):
        with pytest.raises(KeyError), setting(NAME, "second"):
            raise KeyError
        assert NAME.get() == "first"
    assert NAME.get() == "outer"


def test_an_abandoned_task_is_closed_without_touching_the_running_one() -> None:
    async def work() -> None:
        with setting(NAME, "abandoned"):
            await asyncio.sleep(0)

    abandoned = work()
    copy_context().run(abandoned.send, None)
    with setting(NAME, "running"):
        abandoned.close()
        assert NAME.get() == "running"
