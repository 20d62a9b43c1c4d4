"""A sender whose DNS fails or hangs affects no other mail."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from smtp_edge.base.dns.answer import DnsAnswer, LookupFailed
from smtp_edge.base.dns.client import DnsClient
from smtp_edge.features.builtin_sinks.authres.sink import AuthRes
from smtp_edge.sinks.engine.chain import BREAK_AFTER, ConfiguredSink
from smtp_edge.sinks.testing import ask
from tests.waiting import until


class Resolver:
    """Knows no names. It fails for `broken.test`, and hangs for `slow.test` until it is thawed."""

    def __init__(self) -> None:
        self.thawed, self.waiting = asyncio.Event(), list[str]()

    async def lookup(self, name: str, *_: object) -> DnsAnswer:
        if name.endswith("slow.test"):
            self.waiting.append(name)
            await self.thawed.wait()
        if name.endswith("broken.test"):
            raise LookupFailed("SERVFAIL")
        return DnsAnswer(name, name, exists=False)


@pytest.fixture
async def resolver(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Resolver]:
    made = Resolver()
    monkeypatch.setattr(DnsClient, "lookup", made.lookup)
    yield made
    made.thawed.set()


async def check(configured: ConfiguredSink, domain: str) -> str:
    return (await ask([configured], b"Subject: x\r\n\r\n", sender=f"sue@{domain}")).reply[:3]


@pytest.mark.slow
@pytest.mark.usefixtures("resolver")
async def test_a_sender_with_a_broken_domain_does_not_switch_the_sink_off() -> None:
    configured = ConfiguredSink("authres", AuthRes(temperror="fail"))
    assert [await check(configured, "broken.test") for _ in range(BREAK_AFTER)] == ["451"] * BREAK_AFTER
    assert await check(configured, "good.test") == ""


@pytest.mark.slow
async def test_checks_that_wait_for_the_dns_leave_their_turn_to_other_mail(resolver: Resolver) -> None:
    sink = AuthRes("mx.test", threads_max=1)
    await sink.start()
    sink.start = sink.stop = lambda: asyncio.sleep(0)  # type: ignore[method-assign]  # the sessions share one start
    configured = ConfiguredSink("authres", sink)
    slow = [asyncio.create_task(check(configured, "slow.test")) for _ in range(3)]
    await until(lambda: len(resolver.waiting) == 3)
    assert await check(configured, "good.test") == ""
    resolver.thawed.set()
    assert await asyncio.gather(*slow) == [""] * 3
