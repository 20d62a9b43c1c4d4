"""The memory and the threads that large requests take, and give back."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.features.http import drafts, submission
from smtp_edge.features.http.parse_budget import BUDGET_BYTES, ParseBudget
from smtp_edge.reply import NO_SPACE
from tests.support.parts.listening import OpenListener, RawClient
from tests.unit.smtp_edge.features.http.posting import (
    MESSAGE,
    RAW,
    build_head,
    open_http,
    post,
    read_response,
    wait_until_idle,
)
from tests.waiting import LIMIT_S, until

HEADER = b"From: me@example.org\r\nTo: ann@example.net\r\nDate: today\r\nMessage-ID: <1@x>\r\n\r\n"
LINE = b"x" * 98 + b"\r\n"
LARGE = HEADER + LINE * 2000
HUGE = HEADER + LINE * 11_000
"""A message that is never kept in memory, and exceeds the budget for parsing."""
ROOM_BYTES = 320_000
"""The memory for large messages."""


class Site(NamedTuple):
    door: OpenListener
    memory: ReceiveMemory
    budget: ParseBudget


@asynccontextmanager
async def open_site(folder: Path, **settings: Any) -> AsyncIterator[Site]:
    """Open a listener, and check at the end that its budgets are whole."""
    memory = ReceiveMemory(4 * ROOM_BYTES)
    budget = ParseBudget()
    async with open_http(folder, {"memory": memory}, budget, **settings) as door:
        yield Site(door, memory, budget)
        door.acceptor.messages.clear()  # a message in memory counts for as long as it exists
        await until(lambda: memory.kept_bytes == 0)
        assert (memory.large_bytes, budget.free_bytes, budget.waiting, budget.excess) == (0, BUDGET_BYTES, [], None)


async def begin_upload(site: Site, body: bytes, sent_bytes: int | None = None) -> RawClient:
    client = await site.door.dial()
    client.write(build_head(len(body), RAW) + body[:sent_bytes])
    return client


class HeldParser:
    """Keeps the parsing of raw requests from ending until `release` is set. On the event loop, it would fail."""

    def __init__(self) -> None:
        self.began = 0
        self.release = threading.Event()

    def parse(self, *arguments: Any, **options: Any) -> drafts.Draft:
        assert threading.current_thread() is not threading.main_thread()
        self.began += 1
        assert self.release.wait(LIMIT_S)
        return drafts.parse_raw(*arguments, **options)


@pytest.fixture
def parser(monkeypatch: pytest.MonkeyPatch):
    parser = HeldParser()
    monkeypatch.setattr(submission, "parse_raw", parser.parse)
    yield parser
    parser.release.set()


@pytest.mark.parametrize(
    ("body", "headers", "status"),
    [
        pytest.param(LARGE, RAW, 202, id="accepted"),
        pytest.param(HUGE, RAW, 202, id="accepted from a file"),
        pytest.param(LARGE, {}, 400, id="not JSON"),
        pytest.param(HUGE, {}, 400, id="not JSON, in a file"),
        pytest.param(LARGE.replace(b"example.net", b"nowhere.test"), RAW, 403, id="no route"),
        pytest.param(b"Received: by x\r\n" * 60 + LARGE, RAW, 403, id="looping"),
    ],
)
async def test_memory_is_given_back_after_any_answer(tmp_path: Path, body: bytes, headers, status: int) -> None:
    async with open_site(tmp_path) as site:
        assert (await post(site.door, body, headers))[0] == status
        assert site.door.acceptor.bodies() == ([body] if status == 202 else [])


async def test_memory_is_given_back_if_the_queue_refuses_the_message(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        site.door.acceptor.answer = lambda _: NO_SPACE
        assert (await post(site.door, LARGE, RAW))[0] == 503


async def test_memory_is_given_back_if_a_body_of_unknown_size_becomes_too_large(tmp_path: Path) -> None:
    async with open_site(tmp_path, size_bytes_max=150_000) as site:
        client = await site.door.dial()
        client.write(build_head(None, RAW) + b"%x\r\n" % len(LARGE) + LARGE[:150_000])
        await until(lambda: site.memory.large_bytes == 150_000)
        client.write(b"x")
        assert (await read_response(client))[0] == 413
        client.close()


async def test_memory_is_given_back_if_the_client_is_lost_in_its_upload(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        client = await begin_upload(site, LARGE, 150_000)
        await until(lambda: site.memory.large_bytes == 150_000)
        client.close()
        await wait_until_idle(site.door)


async def test_the_budget_is_given_back_if_clients_are_lost_while_they_wait(tmp_path: Path, parser: HeldParser) -> None:
    async with open_site(tmp_path) as site:
        clients = [await begin_upload(site, HUGE) for _ in range(2)]
        await until(lambda: site.budget.waiting)
        for client in clients:
            client.close()
        parser.release.set()
        await wait_until_idle(site.door)


async def test_all_is_given_back_if_requests_are_cancelled(
    tmp_path: Path, parser: HeldParser, monkeypatch: pytest.MonkeyPatch
) -> None:
    tasks = []
    run = submission.Submission.run

    async def run_and_remember(request: submission.Submission, **options: Any) -> dict[str, str]:
        tasks.append(asyncio.current_task())
        return await run(request, **options)

    monkeypatch.setattr(submission.Submission, "run", run_and_remember)
    async with open_site(tmp_path) as site:
        for body, sent_bytes in ((LARGE, 100_000), (LARGE, None), (HUGE, None), (HUGE, None)):
            await begin_upload(site, body, sent_bytes)
        await until(lambda: parser.began == 2 and site.budget.waiting)
        await until(lambda: site.memory.large_bytes == 100_000 + len(LARGE))
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def test_slow_uploads_that_fill_the_memory_keep_nobody_out(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        slow = [await begin_upload(site, LARGE, ROOM_BYTES // 2) for _ in range(2)]
        await until(lambda: site.memory.large_bytes == ROOM_BYTES)
        assert site.budget.free_bytes == BUDGET_BYTES
        assert (await post(site.door, LARGE, RAW))[0] == 202
        assert (await post(site.door, MESSAGE | {"text": LARGE.decode()}))[0] == 202
        assert (await post(site.door))[0] == 202
        for client in slow:  # the first has no room for its rest, and moves to a file
            client.write(LARGE[ROOM_BYTES // 2 :])
            assert (await read_response(client))[0] == 202
        assert site.door.acceptor.bodies().count(LARGE) == 3


async def test_without_room_or_disk_a_large_request_gets_503_and_a_small_one_passes(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        site.memory.bytes_max = 100_000
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("tempfile.TemporaryFile", lambda **_: Path("/dev/full").open("w+b", buffering=0))  # noqa: SIM115
            assert (await post(site.door, HEADER + LINE * 700, RAW))[0] == 503
            assert (await post(site.door))[0] == 202


async def test_a_body_that_is_declared_as_huge_takes_no_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_site(tmp_path) as site:
        monkeypatch.setattr(site.memory, "take_large", pytest.fail)
        assert (await post(site.door, HUGE))[0] == 400


async def test_small_mail_passes_huge_requests_which_then_have_their_turns(tmp_path: Path, parser: HeldParser) -> None:
    async with open_site(tmp_path) as site:
        clients = [await begin_upload(site, HUGE) for _ in range(3)]
        await until(lambda: parser.began and len(site.budget.waiting) == 2)
        assert (await post(site.door))[0] == 202
        assert parser.began == 1
        parser.release.set()
        assert [(await read_response(client))[0] for client in clients] == [202, 202, 202]


@pytest.mark.parametrize("fields_count", [900, 6500])
@pytest.mark.parametrize("is_json", [False, True])
async def test_no_header_is_taken_apart_on_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fields_count: int, *, is_json: bool
) -> None:
    threads = set()

    def watch(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            threads.add(threading.current_thread())
            return function(*arguments, **options)

        return call

    for name in ("read_header", "_decode", "add_missing", "join_header"):
        monkeypatch.setattr(drafts, name, watch(getattr(drafts, name)))
    fields = {f"X-{number}": "y" for number in range(fields_count)}
    raw = "".join(f"{name}: {value}\r\n" for name, value in fields.items()).encode() + HEADER
    body = json.dumps(MESSAGE | {"headers": fields}).encode() if is_json else raw
    async with open_site(tmp_path) as site:
        status, _ = await post(site.door, body, {} if is_json else RAW)
    assert status == (202 if fields_count == 900 else 413)
    assert len(threads) == 1
    assert threading.current_thread() not in threads
