"""Background tasks are restarted however they end, and their failures become problems of the node."""

import asyncio

import pytest
import uvloop
from structlog.testing import capture_logs

from smtp_edge.base.monitoring.causes import WARNING, Cause
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.base.monitoring.problems import PROBLEMS_COUNT_MAX, Problems
from smtp_edge.base.runtime import background
from smtp_edge.base.runtime.background import BackgroundTasks, handle_loop_errors


async def raises() -> None:
    raise ValueError("a bug")


async def returns() -> None:
    pass


async def is_cancelled() -> None:
    asyncio.current_task().cancel()
    await asyncio.Event().wait()


async def fail_then_run(ending, times: int) -> list[Finding]:
    """Run a task that ends `times` times and then stays; return the problems after stopping it."""
    problems, tasks, running, endings = Problems(), BackgroundTasks(), asyncio.Event(), [ending] * times
    handle_loop_errors(problems)

    async def work() -> None:
        if endings:
            await endings.pop()()
            return
        assert asyncio.current_task().cancelling() == 0
        running.set()
        await asyncio.Event().wait()

    tasks.start("feed", work)
    await asyncio.wait_for(running.wait(), 30)
    await tasks.stop()
    assert len(asyncio.all_tasks()) == 1
    return problems.current()


@pytest.mark.parametrize(
    ("ending", "reason"),
    [
        (raises, "a bug"),
        (returns, "the task returned"),
        (is_cancelled, "the task was cancelled"),
    ],
)
async def test_task_that_ends_is_logged_restarted_and_shown(ending, reason) -> None:
    with capture_logs() as logs:
        found = await fail_then_run(ending, 1)
    text = f"the background task 'feed' failed and was restarted: {reason}"
    assert found == [Finding(Cause.INTERNAL_ERROR, "feed", WARNING, text)]
    assert [(line["event"], line["task"]) for line in logs] == [("task.failed", "feed")]


async def test_pauses_double_up_to_a_bound_and_repeated_failures_are_critical(monkeypatch) -> None:
    pauses = []

    async def sleep(pause_s: float) -> None:
        pauses.append(pause_s)

    monkeypatch.setattr(background.asyncio, "sleep", sleep)
    (problem,) = await fail_then_run(raises, 9)
    assert pauses == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 10.0, 10.0]
    assert problem.critical
    assert "9 times in a row" in problem.text


async def test_stopping_a_task_does_not_count_as_a_failure() -> None:
    assert await fail_then_run(raises, 0) == []


async def test_task_that_waits_for_its_restart_is_stopped_too() -> None:
    tasks, failed = BackgroundTasks(), asyncio.Event()
    asyncio.get_running_loop().set_exception_handler(lambda *_: failed.set())
    tasks.start("feed", raises)
    await failed.wait()
    await tasks.stop()
    assert len(asyncio.all_tasks()) == 1


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_exception_in_a_callback_is_a_warning(run) -> None:
    problems = Problems()

    async def main() -> None:
        handle_loop_errors(problems)
        asyncio.get_running_loop().call_soon({}.pop, "x")
        await asyncio.sleep(0)

    run(main())
    assert problems.current() == [
        Finding(Cause.INTERNAL_ERROR, "", WARNING, "internal error (see the log): 'x' is missing")
    ]


def test_problem_stands_until_it_is_cleared_or_its_time_is_over() -> None:
    now = 0.0
    problems = Problems(lambda: now)
    problems.show(Cause.QUOTA, "a", "two\nlines")
    problems.show(Cause.QUOTA, "b", "brief", lasts_s=5)
    problems.show(Cause.QUOTA, "c", "fixed")
    problems.clear(Cause.QUOTA, "c")
    assert [problem.subject for problem in problems.current()] == ["a", "b"]
    now = 5.0
    assert problems.current() == [Finding(Cause.QUOTA, "a", WARNING, "two lines")]


def test_the_oldest_problem_is_evicted_when_the_list_is_full() -> None:
    problems = Problems()
    for number in range(PROBLEMS_COUNT_MAX + 1):
        problems.show(Cause.QUOTA, f"{number:03}", "text")
    assert problems.current()[0].subject == "001"


@pytest.mark.parametrize(("text", "is_logged"), [("on <TCPTransport>; the handler is closed", False), ("a bug", True)])
async def test_a_write_of_tls_to_a_closed_connection_is_not_logged(caplog, text: str, is_logged: bool) -> None:
    handle_loop_errors(Problems(lambda: 0.0))
    context = {"message": "Fatal error on SSL protocol", "exception": RuntimeError(text), "transport": None}
    asyncio.get_running_loop().call_exception_handler(context)
    assert bool(caplog.records) == is_logged
