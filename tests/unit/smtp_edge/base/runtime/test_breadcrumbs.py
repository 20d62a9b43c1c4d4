"""Which message is blamed when a process ends. Each test ends a real process."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from smtp_edge.base.runtime.breadcrumbs import Breadcrumbs, find_culprit, working_on
from smtp_edge.base.runtime.busy_loop import EXIT_HUNG

PROCESS = """
import asyncio, os, re, resource, signal, sys, threading, uvloop
from pathlib import Path
from smtp_edge.base.runtime import busy_loop
from smtp_edge.base.runtime.breadcrumbs import Breadcrumbs, call_for, working_on
from smtp_edge.base.runtime.content_threads import run_in_content_thread

def kill(): os.kill(os.getpid(), signal.SIGKILL)
async def kill_in_task(): kill()
async def wait(): await asyncio.Event().wait()
async def hang():
    busy_loop.BUSY_MAX_S = 0.2
    timer = asyncio.create_task(busy_loop.end_if_busy())
    await asyncio.sleep(0)
    re.match("(a+)+b", "a" * 100)
async def outlive(over):
    await over.wait()
    kill()

async def work():
    await asyncio.sleep(0)
    {work}

async def main():
    global over
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    Breadcrumbs(Path(sys.argv[1])).install()
    over = asyncio.Event()
    waits = [working_on("ONLINE", wait()), working_on("INTHREAD", asyncio.to_thread(threading.Event().wait, 50))]
    innocent = [asyncio.create_task(item) for item in waits]
    kept = await working_on("SUSPECT", work())
    over.set()
    await wait()

uvloop.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("work", "code", "culprit"),
    [
        ("kill()", -9, "SUSPECT"),
        ("await asyncio.gather(kill_in_task())", -9, "SUSPECT"),
        ("await run_in_content_thread(kill)", -9, "SUSPECT"),
        ("await asyncio.to_thread(os.abort)", -6, "SUSPECT"),
        ("call_for('INNER', kill)", -9, "INNER"),
        ("await hang()", EXIT_HUNG, "SUSPECT"),
        ("asyncio.get_running_loop().call_soon(kill); await wait()", -9, ""),
        ("return asyncio.create_task(outlive(over))", -9, ""),
    ],
    ids=[
        "loop",
        "its task",
        "content thread",
        "thread aborts",
        "call",
        "hang",
        "all wait",
        "work that outlives",
    ],
)
def test_only_the_message_that_was_computed_for_is_blamed(tmp_path: Path, work: str, code: int, culprit: str) -> None:
    command = [sys.executable, "-c", PROCESS.format(work=work), str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == code, done.stderr
    assert find_culprit(tmp_path)[0] == culprit


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt])
def test_a_task_that_works_on_a_message_cannot_stop_the_event_loop(tmp_path: Path, error: type[BaseException]) -> None:
    async def leave() -> None:
        raise error

    async def work() -> None:
        await asyncio.gather(leave())

    async def main() -> None:
        asyncio.get_running_loop().set_task_factory(Breadcrumbs(tmp_path))
        await working_on("SUSPECT", work())

    with pytest.raises((RuntimeError, error)) as raised:
        asyncio.run(main())
    assert repr(raised.value) == f"RuntimeError('a task raised {error.__name__}')"


def test_nobody_is_blamed_at_the_first_start(tmp_path: Path) -> None:
    assert find_culprit(tmp_path) == ("", "")
