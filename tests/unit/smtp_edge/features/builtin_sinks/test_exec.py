"""Programs as sinks: verdicts by exit code, and programs that are slow, greedy, deaf or leave children behind."""

import asyncio
import contextlib
import os
import re
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from smtp_edge.base.runtime.programs import running
from smtp_edge.features.builtin_sinks.exec import BUSY, OUTPUT_BYTES_MAX, Exec, _feed
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain, SinkError
from smtp_edge.sinks.testing import FakeNode, Outcome, ask, deliver
from tests.support.processes.scene import wait_until
from tests.unit.smtp_edge.features.builtin_sinks.storing.store_contract import delivery_of
from tests.waiting import LIMIT_S

MAIL = b"Subject: x\r\n\r\nhello\r\n.dot\r\n"
FAILED = "451 4.3.0 local error in processing"


def script(directory: Path, text: str) -> str:
    path = directory / "judge"
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return str(path)


async def run(
    directory: Path, text: str, mail: bytes = MAIL, timeout_s: float = 10, policy: str = "tempfail"
) -> Outcome:
    configured = ConfiguredSink("exec", Exec([script(directory, text)]), timeout_s=timeout_s, on_failure=policy)
    return await ask([configured], mail, sender="sue@example.net", recipients=("ann@a.test", "bob@b.test"))


@pytest.mark.slow
async def test_the_program_reads_the_message_and_its_fields_are_added_in_order(tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    outcome = await run(tmp_path, f"cat > {copy}\nprintf 'X-One: 1\\nX-Two: a\\n folded\\n'")
    assert copy.read_bytes() == MAIL
    assert outcome.content == b"X-One: 1\r\nX-Two: a folded\r\n" + MAIL


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "reply"),
    [
        ("echo no spam please; exit 77", "550 5.7.1 no spam please"),
        ("exit 65", "550 5.7.1 the message was refused"),
        ("echo later; echo more; exit 75", "451 4.3.0 later"),
        ("printf 'a\\tb\\001c\\n'; exit 69", "550 5.7.1 abc"),
        ("echo 5.6.0 not for me; exit 69", "550 5.6.0 not for me"),
        ("echo 4.7.1 come back; exit 77", "451 4.7.1 come back"),
        ("echo 5.7.1; exit 1", "550 5.7.1 the message was refused"),
        ("exit 1", FAILED),
        ("kill -9 $$", FAILED),
        ("echo this is no field", FAILED),
        ("printf 'X-A: 1\\n\\nbody\\n'", FAILED),
        (f"head -c {OUTPUT_BYTES_MAX + 1} /dev/zero", FAILED),
        ("yes", FAILED),
    ],
)
async def test_the_exit_code_is_the_verdict(tmp_path: Path, text: str, reply: str) -> None:
    assert (await run(tmp_path, text)).reply == reply


@pytest.mark.slow
async def test_the_program_gets_the_envelope_but_not_the_nodes_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SECRET", "x")
    seen = tmp_path / "seen"
    assert (await run(tmp_path, f"env > {seen}")).reply == ""
    lines = seen.read_text()
    assert "SMTPMESH_SENDER=sue@example.net\n" in lines
    assert "SMTPMESH_RECIPIENTS=ann@a.test\nbob@b.test\n" in lines
    assert "SECRET" not in lines


@pytest.mark.slow
async def test_a_program_may_exit_without_reading_its_input(tmp_path: Path) -> None:
    mail = b"Subject: x\r\n\r\n" + b"y" * 70 + b"\r\n" * 1_000_000
    assert (await run(tmp_path, "exit 0", mail)).content == mail


@pytest.mark.slow
async def test_one_that_outlives_its_time_is_killed_with_its_children(tmp_path: Path) -> None:
    pids = tmp_path / "pids"
    text = f"sleep 1000 & echo $! >> {pids}\necho $$ >> {pids}\nwait"
    outcome = await run(tmp_path, text, timeout_s=2, policy="quarantine")
    assert [reason for _, reason in outcome.held] == ["sink exec gave no answer in time"] * 2
    deadline = time.monotonic() + LIMIT_S
    numbers = [int(number) for number in re.findall(r"\d+", pids.read_text())]
    assert len(numbers) == 2
    while any(map(_runs, numbers)):
        assert time.monotonic() < deadline


@pytest.mark.slow
async def test_a_child_that_has_left_the_group_keeps_neither_the_pipes_nor_the_client(tmp_path: Path) -> None:
    pid = tmp_path / "pid"
    text = f"exec 3<&0\nsetsid sleep 100 <&3 & echo $! > {pid}\nwait"
    try:
        outcome = await run(tmp_path, text, MAIL + b"unread\r\n" * 50_000, timeout_s=2, policy="quarantine")
        child = int(pid.read_text())
        assert outcome.held
        assert _runs(child)
        assert not _list_pipes(child) & _list_pipes(os.getpid())
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid.read_text()), signal.SIGKILL)


@pytest.mark.slow
def test_under_uvloop_a_program_may_end_before_it_is_fed() -> None:
    uvloop = pytest.importorskip("uvloop")
    read = []

    async def content() -> AsyncIterator[bytes]:
        for chunk in (b"first", b"second"):
            read.append(chunk)
            yield chunk

    async def feed_late() -> None:
        async with running(["/bin/true"], stdin=asyncio.subprocess.PIPE) as process:
            await asyncio.wait_for(process.stdin.wait_closed(), 60)
            await _feed(process.stdin, SimpleNamespace(content=content))

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(feed_late())
    assert read == [b"first"]


def _list_pipes(pid: int) -> set[str]:
    return {name for path in Path(f"/proc/{pid}/fd").iterdir() if (name := path.resolve().name).startswith("pipe:")}


def _runs(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"command": []}, "list of strings"),
        ({"command": ["judge"]}, "absolute path"),
        ({"command": ["/bin/true"], "processes_max": 0}, "at least 1"),
    ],
)
def test_settings_that_mean_nothing_are_named(settings: dict[str, object], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        Exec(**settings)  # type: ignore[arg-type]


async def test_a_program_that_is_not_there_keeps_the_node_from_starting() -> None:
    with pytest.raises(SinkError, match="/nowhere/judge is not an executable program"):
        await SinkChain([ConfiguredSink("exec", Exec(["/nowhere/judge"]))]).start()
    assert os.access("/bin/sh", os.X_OK)


async def pipe(directory, text, mail=MAIL, timeout_s=60, **envelope):
    """Deliver a message to a script that runs in `directory`, and return the replies."""
    sink = Exec([script(directory, f"cd {directory}\n{text}")], mode="deliver")
    await SinkChain([ConfiguredSink("exec", sink, timeout_s=timeout_s)]).start(lambda _: FakeNode(directory))
    return await deliver(sink, mail, **envelope)


@pytest.mark.slow
@pytest.mark.parametrize("sender", ["", "-f@x.test", '"$(touch ran) `touch ran`\'; x"@x.test'])
async def test_each_recipient_gets_a_local_copy_and_the_sender_stays_text(tmp_path, sender):
    text = '{ printf "%s %s\\n" $# "$SMTPMESH_SENDER"; cat; } > "$SMTPMESH_RECIPIENTS"'
    assert await pipe(tmp_path, text, sender=sender, recipients=["a@x", "b@x"]) == ("250 2.0.0 delivered",) * 2
    assert (tmp_path / "b@x").read_bytes().decode() == (
        f"0 {sender}\nReturn-Path: <{sender}>\nDelivered-To: b@x\nX-Original-To: b@x\nSubject: x\n\nhello\n.dot\n"
    )
    assert sorted(os.listdir(tmp_path)) == ["a@x", "b@x", "judge"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "reply"),
    [
        ("head -c 300000 /dev/zero; head -c 300000 /dev/zero >&2", "250 2.0.0 delivered"),
        ("echo no such >&2; echo list >&2; exit 67", "550 5.1.1 the program ended with 67"),
        ("exit 75", "451 4.3.0 the program ended with 75"),
        ("exit 78", "451 4.3.0 the program ended with 78"),
        ("echo 4.2.2 full >&2; echo of /srv >&2; exit 77", "451 4.2.2 the program ended with 77: full"),
        ("echo 5.1.1 >&2; kill -9 $$", "451 4.3.0 the program was killed by signal 9"),
    ],
)
async def test_the_exit_code_decides_a_delivery_that_is_not_even_read(tmp_path, text, reply):
    assert await pipe(tmp_path, text, MAIL * 10_000) == (reply,)


@pytest.mark.slow
async def test_a_hang_defers_only_its_own_recipient(tmp_path):
    text = '[ "$SMTPMESH_RECIPIENTS" = b@x ] || { echo locked >&2; sleep 60; }'
    replies = await pipe(tmp_path, text, timeout_s=3, recipients=["a@x", "b@x"])
    assert replies == ("451 4.3.0 the program did not end in time", "250 2.0.0 delivered")


@pytest.mark.slow
async def test_a_delivery_neither_awaits_nor_kills_work_in_the_background(tmp_path):
    text = "timeout 60 sh -c 'until [ -e go ]; do sleep 0.01; done; touch done' &"
    assert await pipe(tmp_path, text) == ("250 2.0.0 delivered",)
    (tmp_path / "go").touch()
    await asyncio.to_thread(wait_until, (tmp_path / "done").exists, 30, "the child's work")


@pytest.mark.parametrize("name", ["judge", "."])
async def test_a_world_writable_program_may_filter_but_not_deliver(tmp_path, name):
    command = [script(tmp_path, "")]
    earlier = Exec(command, mode="deliver")
    (tmp_path / name).chmod(0o777)
    Exec(command)
    with pytest.raises(ValueError, match="world-writable"):
        Exec(command, mode="deliver")
    (reply,) = await earlier.deliver(await delivery_of("a@x"))
    assert str(reply) == "451 4.3.0 the program cannot be run"
    assert "is world-writable" in reply.detail


async def test_a_program_is_not_started_with_little_time_left(tmp_path, monkeypatch):
    sink = Exec([script(tmp_path, "exit 0")], processes_max=1, mode="deliver")
    sink.outside_servers[0].timeout_s = 1000
    loop = asyncio.get_running_loop()
    async with sink._turns:
        waiting = asyncio.create_task(sink._deliver_to(None, None))
        await asyncio.sleep(0)
        monkeypatch.setattr(loop, "time", lambda real=loop.time: real() + 600)
    assert await waiting == BUSY


@pytest.mark.slow
async def test_only_the_operator_gets_both_ends_of_the_standard_error_without_secrets(tmp_path):
    text = "{ echo DB_PASSWORD=hunter2; seq 50000; echo no postgresql://app:hunter2@db/app; } >&2; exit 69"
    sink = Exec([script(tmp_path, text)], mode="deliver")
    await SinkChain([ConfiguredSink("exec", sink)]).start(lambda _: FakeNode(tmp_path))
    (reply,) = await sink.deliver(await delivery_of("a@x"))
    assert reply.wire == b"550 5.3.0 the program ended with 69\r\n"
    assert reply.detail.startswith("DB_PASSWORD=*** 1 2 3")
    assert reply.detail.endswith("50000 no postgresql://app:***@db/app")
