"""A sink that keeps failing before the 250 is a finding, and its `on_failure` setting decides how bad that is."""

from __future__ import annotations

import asyncio

import pytest

from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime.outside_server import OutsideServer, show_outages
from smtp_edge.base.tables.servers import Servers
from smtp_edge.control.facts import Facts
from smtp_edge.control.failing_sinks import find_failing_sinks
from smtp_edge.control.judge import judge
from smtp_edge.envelope import Client, Envelope
from smtp_edge.sinks.api import LookupFailed, Message, Sink
from smtp_edge.sinks.engine.chain import Binding
from smtp_edge.sinks.testing import ask


class Scanner(Sink):
    """Accepts each MAIL command, and raises `error` at the final dot."""

    def __init__(self, error: Exception | None) -> None:
        self.error = error

    async def mail(self, client: Client, envelope: Envelope) -> None:
        return None

    async def data(self, message: Message) -> None:
        await self.scan()

    async def scan(self, *_: object) -> None:
        if self.error is not None:
            raise self.error


class Caller(Scanner):
    def __init__(self, error: Exception) -> None:
        super().__init__(error)
        self.server = OutsideServer("table one", 5)

    async def data(self, message: Message) -> None:
        async with self.server.call():
            await self.scan()


class Reader(Scanner):
    def __init__(self, error: Exception) -> None:
        super().__init__(error)
        self.server = Servers(["one"], self.scan)

    async def data(self, message: Message) -> None:
        try:
            await self.server.ask("key")
        finally:
            await asyncio.sleep(0)  # the probe fails meanwhile


async def send(binding: Binding, count: int) -> None:
    for _ in range(count):
        await ask([binding], b"Subject: x\r\n\r\nx\r\n")


def read(binding: Binding, problems: Problems | None = None, later_s: float = 0) -> list[tuple[str, str, str]]:
    failing = find_failing_sinks([binding], asyncio.get_running_loop().time() + later_s)
    facts = Facts(name="mx1", problems=[*(problems or Problems()).current(), *failing])
    return [(finding.key, finding.level.word, finding.text) for finding in judge(facts)]


@pytest.mark.parametrize(
    ("on_failure", "level", "effect"),
    [
        ("tempfail", "critical", "clients get a temporary refusal"),
        ("accept", "warning", "mail is accepted without it"),
        ("quarantine", "warning", "mail is held"),
    ],
)
async def test_three_failures_in_a_row_are_a_finding(on_failure: str, level: str, effect: str) -> None:
    binding = Binding("scanner", Scanner(KeyError("bug")), on_failure=on_failure)
    await send(binding, 2)
    assert read(binding) == []
    await send(binding, 1)
    assert read(binding) == [("sink-failed:scanner", level, f"sink scanner keeps failing (see the log), so {effect}")]


async def test_the_finding_ends_with_an_answer_or_after_five_minutes_without_mail() -> None:
    binding = Binding("scanner", sink := Scanner(KeyError("bug")))
    await send(binding, 3)
    assert (len(read(binding, later_s=200)), read(binding, later_s=301)) == (1, [])
    sink.error = None
    await send(binding, 1)
    assert read(binding) == []


@pytest.mark.parametrize("kind", [Caller, Reader])
async def test_a_server_for_which_clients_are_refused_is_one_critical_finding(kind: type[Caller | Reader]) -> None:
    show_outages(problems := Problems())
    binding = Binding("scanner", sink := kind(OSError("gone")))
    await send(binding, 3)
    text = "table one is out: gone; sink scanner gets no answer, so clients get a temporary refusal"
    assert read(binding, problems) == [("server-out:table one", "critical", text)]
    sink.server.close()


async def test_the_finding_ends_when_the_server_is_back_although_no_mail_has_come() -> None:
    binding = Binding("scanner", sink := Caller(OSError("gone")))
    await send(binding, 3)
    async with sink.server.call():
        pass
    assert read(binding) == []


async def test_look_ups_that_fail_only_for_the_keys_of_one_client_are_no_finding() -> None:
    binding = Binding("scanner", Scanner(LookupFailed("the sender's domain has no working name server")))
    await send(binding, 3)
    assert read(binding) == []
