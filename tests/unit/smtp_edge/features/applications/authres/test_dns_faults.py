"""A sender whose DNS fails or hangs affects no other mail, and a resolver that hangs is shown to the operator."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator

import dns.exception
import dns.resolver
import pytest

from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime import outside_server
from smtp_edge.features.applications.authres import sink as sink_module
from smtp_edge.features.applications.authres.sink import AuthRes
from smtp_edge.sinks.engine.chain import BREAK_AFTER, Binding
from smtp_edge.sinks.testing import ask
from tests.unit.smtp_edge.core.dispatch.fakes import until


class Resolver:
    """Knows no names. It fails for `broken.test`, and hangs for the names that end in `hanging` until it is thawed."""

    def __init__(self) -> None:
        self.hanging, self.thawed, self.waiting = "slow.test", threading.Event(), list[str]()

    def resolve(self, name: str, *_: object, **__: object) -> None:
        if name.endswith(self.hanging):
            self.waiting.append(name)
            self.thawed.wait(60)
        raise dns.exception.DNSException if name.endswith("broken.test") else dns.resolver.NXDOMAIN


@pytest.fixture
async def resolver(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Resolver]:
    made = Resolver()
    monkeypatch.setattr(sink_module, "build_resolver", lambda _: made)
    yield made
    made.thawed.set()


async def check(binding: Binding, domain: str) -> str:
    return (await ask([binding], b"Subject: x\r\n\r\n", sender=f"sue@{domain}")).reply[:3]


@pytest.mark.usefixtures("resolver")
async def test_a_sender_with_a_broken_domain_does_not_switch_the_sink_off() -> None:
    binding = Binding("authres", AuthRes(temperror="fail"))
    assert [await check(binding, "broken.test") for _ in range(BREAK_AFTER)] == ["451"] * BREAK_AFTER
    assert await check(binding, "good.test") == ""


async def test_checks_that_wait_for_the_dns_leave_their_turn_to_other_mail(resolver: Resolver) -> None:
    sink = AuthRes("mx.test", threads_max=1)
    await sink.start()
    sink.start = sink.stop = lambda: asyncio.sleep(0)  # type: ignore[method-assign]  # the sessions share one start
    binding = Binding("authres", sink)
    slow = [asyncio.create_task(check(binding, "slow.test")) for _ in range(3)]
    await until(lambda: len(resolver.waiting) == 3, limit_s=20)
    assert await check(binding, "good.test") == ""
    resolver.thawed.set()
    assert await asyncio.gather(*slow) == [""] * 3


async def test_a_resolver_is_shown_while_it_ignores_the_probe(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outside_server, "PROBE_TIMEOUT_S", 0.2)
    monkeypatch.setattr(outside_server, "PROBE_S", 0.01)
    outside_server.show_outages(problems := Problems())
    sink, resolver.hanging = AuthRes("mx.test"), ".invalid."
    servers, sink.outside_servers = sink.outside_servers, ()  # otherwise the end of the session would end the probes
    assert await check(Binding("authres", sink), "broken.test") == ""
    await until(lambda: bool(problems.current()), limit_s=20)
    assert [item.text for item in problems.current()] == ["the DNS resolver of authres is out: no answer in time"]
    resolver.thawed.set()
    await until(lambda: not problems.current(), limit_s=20)
    assert [server.fault for server in servers] == [""]
