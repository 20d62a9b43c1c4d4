"""Name servers that are silent or fail do not stop mail to hosts that are well."""

import asyncio
import socket
import threading
from dataclasses import dataclass, field

import pytest
import uvloop

from router.decision import OutcomeKind
from smtp_edge.core.send.dns.system_resolver import STALE_MAX_S, SystemResolver
from tests.support.parts.clients import build_client
from tests.unit.smtp_edge.core.send.jobs import job, target
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import smtp_server

SILENT, FAILS, UNKNOWN = None, socket.EAI_AGAIN, socket.EAI_NONAME


@dataclass
class Names:
    """Stands in for the machine's resolver, whose name servers a test cannot choose."""

    answers: dict = field(default_factory=dict)
    asked: list = field(default_factory=list)
    over: threading.Event = field(default_factory=threading.Event)
    now: float = 0.0

    def getaddrinfo(self, host, *_, **__):
        self.asked.append(host)
        answer = self.answers[host]
        if isinstance(answer, str):
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (answer, 0))]
        if answer is SILENT:
            self.over.wait(60)
        raise socket.gaierror(answer or FAILS, "no answer")


@pytest.fixture
def names(monkeypatch):
    made = Names()
    monkeypatch.setattr(socket, "getaddrinfo", made.getaddrinfo)
    yield made
    made.over.set()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_name_that_gets_no_answer_delays_no_other(names, run):
    names.answers = {"gone.test": SILENT, "well.test": "127.0.0.1"}

    async def deliver():
        client = build_client(connect_timeout_s=30, attempt_timeout_s=30)
        async with smtp_server() as server:
            stuck = asyncio.gather(
                *(send_and_wait(client, target(server, host="gone.test"), job()) for _ in range(100))
            )
            await asyncio.sleep(0)
            result = await asyncio.wait_for(send_and_wait(client, target(server, host="well.test"), job()), 30)
            assert (result.kind, stuck.done()) == (OutcomeKind.ACCEPTED, False)
            names.over.set()
            assert {failed.reason for failed in await stuck} == {"it has no address: no answer"}
            await client.close()

    run(deliver())
    assert sorted(names.asked) == ["gone.test", "well.test"]


@pytest.mark.parametrize("trouble", [SILENT, FAILS])
async def test_the_last_addresses_hold_for_a_while_when_name_servers_fail(names, trouble):
    resolver = SystemResolver(lambda: names.now)
    for names.answers["mx.test"] in ("192.0.2.1", trouble):
        assert await resolver.addresses("mx.test") == ["192.0.2.1"]
    names.now = STALE_MAX_S
    names.over.set()
    with pytest.raises(socket.gaierror):
        await resolver.addresses("mx.test")


async def test_an_answer_replaces_them_also_the_answer_that_there_are_none(names, monkeypatch):
    monkeypatch.setattr("smtp_edge.core.send.dns.system_resolver.PATIENCE_S", 60)
    resolver = SystemResolver(lambda: names.now)
    for address in ("192.0.2.1", "192.0.2.2"):
        names.answers["mx.test"] = address
        assert await resolver.addresses("mx.test") == [address]
    for names.answers["mx.test"] in (UNKNOWN, FAILS):
        with pytest.raises(socket.gaierror):
            await resolver.addresses("mx.test")
