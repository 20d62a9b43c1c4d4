"""The outage of a server is critical once clients are refused for it, whichever part of the node refuses them."""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Iterator

import pytest

from smtp_edge.auth.api import Authenticator, AuthUnavailable
from smtp_edge.auth.guard import Guard
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime.outside_server import show_outages
from smtp_edge.base.tables.lookup import Tables
from smtp_edge.base.tables.match_list import MatchList
from smtp_edge.config.sections.listeners import LimitsSettings
from smtp_edge.control.health.facts import HealthInputs
from smtp_edge.control.health.failing_sinks import find_failing_sinks
from smtp_edge.control.health.judge import judge
from smtp_edge.core.receive.policy.session_lists import LookupNeeded, SessionList
from smtp_edge.core.receive.session.auth import PasswordCheck
from smtp_edge.envelope import Client
from smtp_edge.features.builtin_sinks.header_checks import HeaderChecks
from smtp_edge.features.builtin_sinks.restrictions.sink import Restrictions
from smtp_edge.sinks.api import Message, Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink
from smtp_edge.sinks.testing import ask
from tests.waiting import until


class Backend(Authenticator):
    """Fails for the user `odd`, and for all users while it is out."""

    def __init__(self, *, is_out: bool) -> None:
        self.is_out, self.probes_count = is_out, 0
        self.probe = self._probe

    async def _probe(self) -> None:
        self.probes_count += 1
        await self.verify("probe", "", Client("192.0.2.1"))

    async def verify(self, user: str, password: str, client: Client) -> str | None:
        if self.is_out or user == "odd":
            raise AuthUnavailable("gone")
        return user


class Reader(Sink):
    def __init__(self, table: str) -> None:
        self._tables = Tables(table)

    async def data(self, message: Message) -> None:
        await self._tables.lookup("key")


@pytest.fixture
def dead_table() -> Iterator[str]:
    with socket.socket() as unheard:
        unheard.bind(("127.0.0.1", 0))
        yield f"tcp:127.0.0.1:{unheard.getsockname()[1]}"


async def read_levels(refuse: Callable[[], Awaitable[object]], *configured_sinks: ConfiguredSink) -> list[str]:
    """Let three clients be refused, and return the level of the only finding after each of them."""
    show_outages(problems := Problems())
    levels = []
    for _ in range(3):
        await refuse()
        await until(lambda: bool(problems.current()))
        failing = find_failing_sinks(configured_sinks, asyncio.get_running_loop().time())
        (finding,) = judge(HealthInputs(name="mx1", problems=[*problems.current(), *failing]))
        assert finding.cause == "server-out"
        levels.append(finding.level.word)
    return levels


async def log_in(check: PasswordCheck, user: str) -> None:
    await check.check(user, "secret", Client("192.0.2.1"))


async def test_a_password_backend_is_critical_from_the_third_refused_login() -> None:
    check = PasswordCheck(Backend(is_out=True), Guard(per_client=0, per_user=0), LimitsSettings(), timeout_s=10)
    assert await read_levels(lambda: log_in(check, "ann")) == ["warning", "warning", "critical"]


async def test_logins_on_which_a_healthy_backend_fails_do_not_count() -> None:
    backend = Backend(is_out=False)
    check = PasswordCheck(backend, Guard(per_client=0, per_user=0), LimitsSettings(), timeout_s=10)
    for _ in range(3):
        await log_in(check, "odd")
    await until(lambda: backend.probes_count > 0)
    backend.is_out = True
    assert await read_levels(lambda: log_in(check, "ann")) == ["warning", "warning", "critical"]


async def test_the_table_of_a_listener_is_critical_from_the_third_refusal(dead_table: str) -> None:
    domains = SessionList(MatchList([dead_table], "domains"))

    async def look_up() -> None:
        with pytest.raises(LookupNeeded) as needed:
            domains.matches("example.org")
        assert not await needed.value.look_up()

    assert await read_levels(look_up) == ["warning", "warning", "critical"]


@pytest.mark.parametrize(
    "build",
    [
        Reader,
        lambda table: HeaderChecks(tables=[table]),
        lambda table: Restrictions(sender=[f"check_sender_access {table}"]),
    ],
    ids=["any sink", "header_checks", "restrictions"],
)
async def test_the_table_of_a_sink_is_critical_from_the_third_refusal(
    dead_table: str, build: Callable[[str], Sink]
) -> None:
    configured = ConfiguredSink("reader", build(dead_table))
    levels = await read_levels(lambda: ask([configured], b"Subject: x\r\n\r\nx\r\n"), configured)
    assert levels == ["warning", "warning", "critical"]
