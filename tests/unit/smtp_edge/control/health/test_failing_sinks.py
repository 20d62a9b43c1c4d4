"""A sink that keeps failing before the 250 is a finding, and its `on_failure` setting decides how bad that is."""

import asyncio
from dataclasses import replace

import pytest

from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime.outside_server import OutsideServer, show_outages
from smtp_edge.base.tables.servers import Servers
from smtp_edge.control.health.facts import HealthInputs
from smtp_edge.control.health.failing_sinks import describe_blockade, find_failing_sinks
from smtp_edge.control.health.judge import judge
from smtp_edge.envelope import Client, Envelope
from smtp_edge.sinks.api import LookupFailed, Message, Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkOutage
from smtp_edge.sinks.engine.rules import parse_rule
from smtp_edge.sinks.testing import ask
from tests.waiting import until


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


async def send(configured: ConfiguredSink, count: int) -> None:
    for _ in range(count):
        await ask([configured], b"Subject: x\r\n\r\nx\r\n")


def read(
    configured: ConfiguredSink, problems: Problems | None = None, later_s: float = 0
) -> list[tuple[str, str, str]]:
    failing = find_failing_sinks([configured], asyncio.get_running_loop().time() + later_s)
    facts = HealthInputs(name="mx1", problems=[*(problems or Problems()).current(), *failing])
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
    configured = ConfiguredSink("scanner", Scanner(KeyError("bug")), on_failure=on_failure)
    await send(configured, 2)
    assert read(configured) == []
    await send(configured, 1)
    assert read(configured) == [
        ("sink-failed:scanner", level, f"sink scanner keeps failing (see the log), so {effect}")
    ]


async def test_the_finding_ends_with_an_answer_or_after_five_minutes_without_mail() -> None:
    configured = ConfiguredSink("scanner", sink := Scanner(KeyError("bug")))
    await send(configured, 3)
    assert (len(read(configured, later_s=200)), read(configured, later_s=301)) == (1, [])
    sink.error = None
    await send(configured, 1)
    assert read(configured) == []


@pytest.mark.parametrize("kind", [Caller, Reader])
async def test_a_server_for_which_clients_are_refused_is_one_critical_finding(kind: type[Caller | Reader]) -> None:
    show_outages(problems := Problems())
    configured = ConfiguredSink("scanner", sink := kind(OSError("gone")))
    await send(configured, 3)
    text = "table one is out: gone; sink scanner gets no answer, so clients get a temporary refusal"
    assert read(configured, problems) == [("server-out:table one", "critical", text)]
    sink.server.close()


async def test_the_finding_ends_when_the_server_is_back_although_no_mail_has_come() -> None:
    configured = ConfiguredSink("scanner", sink := Caller(OSError("gone")))
    await send(configured, 3)
    async with sink.server.call():
        pass
    assert read(configured) == []


async def test_look_ups_that_fail_only_for_the_keys_of_one_client_are_no_finding() -> None:
    configured = ConfiguredSink("scanner", Scanner(LookupFailed("the sender's domain has no working name server")))
    await send(configured, 3)
    assert read(configured) == []


class Daemon(Caller):
    """Passes each message to a server that has a probe."""

    always_needs_server = True

    def __init__(self) -> None:
        super().__init__(OSError("gone"))
        self.server = OutsideServer("the scanner", 5, probe=self.scan)
        self.outside_servers = (self.server,)


async def fail_once(configured: ConfiguredSink) -> None:
    """Let a message fail. Unlike `send`, this leaves the sink running."""
    with pytest.raises(SinkOutage) as raised:
        await configured.ask("data", configured.sink.data(None), ())
    configured.note_failure("data", raised.value, asyncio.get_running_loop().time())


def find_blockade(configured: ConfiguredSink, listeners: str = "smtp", later_s: float = 0) -> str:
    return describe_blockade([configured], listeners.split(), asyncio.get_running_loop().time() + later_s)


async def test_a_scanner_that_is_out_blocks_the_node_until_its_probe_is_answered(monkeypatch) -> None:
    monkeypatch.setattr("smtp_edge.base.runtime.outside_server.PROBE_S", 0.01)
    monkeypatch.setattr("smtp_edge.base.runtime.outside_server.REMEMBERED_S", 0.1)
    configured = ConfiguredSink("scanner", sink := Daemon())
    await fail_once(configured)
    for _ in range(10):  # without mail, the probes would end meanwhile
        await asyncio.sleep(0.02)
        assert find_blockade(configured) == "sink scanner gets no answer from its server"
    sink.error = None
    await until(lambda: not find_blockade(configured))


@pytest.mark.parametrize(
    ("rule", "on_failure", "listeners", "is_blocked"),
    [
        ("", "accept", "smtp", False),
        ("", "quarantine", "smtp", False),
        ("rcpt to=*@example.org", "tempfail", "smtp", False),
        ("mail from!=nobody@example.org", "tempfail", "smtp", False),
        ("listener=smtp", "tempfail", "smtp submission", False),
        ("listener=smtp", "tempfail", "smtp", True),
    ],
)
async def test_a_scanner_blocks_the_node_only_if_no_mail_can_pass(rule, on_failure, listeners, is_blocked) -> None:
    configured = ConfiguredSink("scanner", sink := Daemon(), on_failure=on_failure)
    await fail_once(configured)
    await until(lambda: sink.server.is_out)
    assert bool(find_blockade(replace(configured, rule=parse_rule(rule, events=["data"])), listeners)) is is_blocked
    sink.always_needs_server = False
    assert find_blockade(configured) == ""
    sink.server.close()


async def test_a_sink_that_is_skipped_because_it_hangs_blocks_the_node_for_a_while() -> None:
    configured = ConfiguredSink("filter", Scanner(TimeoutError()))
    configured.sink.events = ["data"]
    await send(configured, 4)
    assert find_blockade(configured) == ""
    await send(configured, 1)
    assert (find_blockade(configured), find_blockade(configured, later_s=21)) == ("sink filter hangs", "")
