"""The guard around calls to an outside server."""

import asyncio
import socket
import threading

import pytest

from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime import outside_server
from smtp_edge.base.runtime.outside_server import OutsideServer, ServerOut, show_outages


class Directory:
    """A server that hangs on the key `slow`, objects to the key `odd`, and can be frozen or refuse connections."""

    def __init__(self, *, probes: bool) -> None:
        self.state, self.asked = "up", list[str]()
        self.server = OutsideServer("the directory", 0.02, probe=(lambda: self._answer("probe")) if probes else None)
        self._problems = Problems()
        show_outages(self._problems)

    async def ask(self, key: str) -> str:
        try:
            async with self.server.call():
                return await self._answer(key)
        except ServerOut as error:
            return str(error)

    @property
    def shown(self) -> list[str]:
        return [problem.text for problem in self._problems.current()]

    async def _answer(self, key: str) -> str:
        self.asked.append(key)
        await asyncio.sleep(3600 if key == "slow" or self.state == "frozen" else 0.001)
        if self.state == "down":
            raise ConnectionRefusedError
        if key == "odd":
            raise ValueError(key)
        return "found"


SILENT = "the directory: no answer in time"


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outside_server, "PROBE_S", 0.01)
    monkeypatch.setattr(outside_server, "PATIENCE_S", 0.05)


async def test_frozen_server_is_shown_and_avoided_until_a_probe_is_answered() -> None:
    directory = Directory(probes=True)
    directory.state = "frozen"
    assert [await directory.ask("ann"), await directory.ask("bob")] == [SILENT, SILENT]
    assert "bob" not in directory.asked
    assert directory.shown == ["the directory is out: no answer in time"]
    directory.state = "up"
    await asyncio.sleep(0.1)
    assert directory.shown == []
    assert await directory.ask("bob") == "found"


async def test_without_a_probe_a_frozen_server_is_shown_but_not_avoided() -> None:
    directory = Directory(probes=False)
    directory.state = "frozen"
    await directory.ask("ann")
    assert await asyncio.gather(directory.ask("bob"), directory.ask("cat")) == [SILENT, SILENT]
    assert (directory.asked, len(directory.shown)) == (["ann", "bob", "cat"], 1)
    directory.state = "up"
    assert await directory.ask("bob") == "found"
    assert directory.shown == []


@pytest.mark.parametrize("probes", [False, True])
async def test_server_that_refuses_connections_is_shown_and_used_as_soon_as_it_is_back(probes: bool) -> None:
    directory = Directory(probes=probes)
    directory.state = "down"
    assert await directory.ask("ann") == "the directory: connection refused"
    await asyncio.sleep(0.005)
    assert directory.shown == ["the directory is out: connection refused"]
    directory.state = "up"
    assert await directory.ask("ann") == "found"
    assert directory.shown == []


async def test_slow_key_is_not_blamed_on_a_server_that_answers_the_probe() -> None:
    directory = Directory(probes=True)
    for _ in range(3):
        assert await directory.ask("slow") == SILENT
        assert directory.shown == []
        assert await directory.ask("ann") == "found"


async def test_slow_key_is_not_blamed_on_a_server_that_answers_other_calls() -> None:
    directory = Directory(probes=False)
    assert await asyncio.gather(directory.ask("slow"), directory.ask("ann")) == [SILENT, "found"]
    assert (directory.server.fault, directory.shown) == ("", [])


async def test_server_that_only_ignores_the_probe_is_not_avoided_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outside_server, "TRIAL_S", 0.1)
    directory = Directory(probes=True)
    directory.server = OutsideServer("the directory", 0.02, probe=asyncio.Event().wait)
    assert [await directory.ask("slow"), await directory.ask("ann")] == [SILENT, SILENT]
    await asyncio.sleep(0.1)
    assert await directory.ask("ann") == "found"


async def test_error_about_a_key_passes_and_says_nothing_about_the_server() -> None:
    directory = Directory(probes=False)
    with pytest.raises(ValueError, match="odd"):
        await directory.ask("odd")
    assert (directory.server.fault, directory.shown) == ("", [])


async def test_outage_of_a_server_that_nobody_calls_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outside_server, "REMEMBERED_S", 0.1)
    directory = Directory(probes=True)
    directory.state = "frozen"
    await directory.ask("ann")
    await asyncio.sleep(0.2)
    directory.state, directory.asked = "up", []
    assert directory.shown == []
    assert await directory.ask("ann") == "found"
    assert directory.asked == ["ann"]


async def test_blocked_function_keeps_its_daemon_thread_and_no_further_one_starts() -> None:
    server, thaw, started = OutsideServer("the database", 0.01, threads_max=2), threading.Event(), list[bool]()

    def block() -> None:
        started.append(threading.current_thread().daemon)
        thaw.wait(60)

    for _ in range(4):
        with pytest.raises(ServerOut):
            async with server.call():
                await server.in_thread(block)
    threads = [thread for thread in threading.enumerate() if thread.name == "the database"]
    thaw.set()
    for thread in threads:
        thread.join()
    assert started == [True, True]
    assert await server.in_thread(len, "four") == 4


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_connects_by_address_and_by_name(host: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        connected = await OutsideServer("the filter", 60).connect((host, listener.getsockname()[1]))
        with connected:
            assert connected.getpeername() == listener.getsockname()


async def test_the_link_is_tested_only_until_a_connection_has_been_made_and_again_after_a_failure() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        server = OutsideServer("the endpoint", 1, address=listener.getsockname())
        assert (await server.test_link()).startswith("the endpoint: ")
        listener.listen()
        assert await server.test_link() == ""
    assert await server.test_link() == ""
    server.suspect("no answer in time")
    assert await server.test_link() != ""
