"""The DNS client passes over servers that cannot answer, follows resolv.conf, and shows when the resolver fails."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.dns import client as client_module
from smtp_edge.base.dns import resolv_conf
from smtp_edge.base.dns.answer import LookupFailed, MxRecord
from smtp_edge.base.dns.client import DnsClient
from smtp_edge.base.dns.exchange import Exchange
from smtp_edge.base.dns.resolv_conf import NameServers, parse_resolv_conf
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime import outside_server
from smtp_edge.config.values.endpoints import Endpoint
from tests.support.servers.names import SERVFAIL, Server, Table
from tests.waiting import LIMIT_S, until

RECORDS = {"good.test MX": ["10 mx.test."], "alias.test CNAME": ["good.test."], "broken.test": SERVFAIL}
MX = (MxRecord(10, "mx.test."),)


class Faulty(Server):
    """Answers from `RECORDS`, unless `fault` names another behaviour."""

    def __init__(self, fault: str) -> None:
        super().__init__(Table(dict(RECORDS)))
        self.fault = fault
        self.names: list[str] = []

    def _answer(self, response: dns.message.Message, name: str, kind: str) -> bool:
        self.names.append(name)
        if "no recursion" in self.fault:
            response.flags &= ~dns.flags.RA
        if "referral" in self.fault:
            response.authority.append(dns.rrset.from_text(".", 60, "IN", "NS", "a.root.test."))
        if "alias" in self.fault and name == "alias.test":
            response.answer.append(dns.rrset.from_text("alias.test.", 60, "IN", "CNAME", "good.test."))
        if self.fault in ("REFUSED", "SERVFAIL", "NOTIMP", "NXDOMAIN"):
            response.set_rcode(dns.rcode.from_text(self.fault))
        return self.fault != "silent" if self.fault else super()._answer(response, name, kind)


Serve = Callable[[Faulty], Awaitable[str]]
FAULTS = ["referral", "referral, no recursion", "no recursion", "REFUSED", "SERVFAIL", "NOTIMP", "silent"]


@pytest.fixture
async def serve() -> AsyncIterator[Serve]:
    async def start(server: Faulty) -> str:
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_datagram_endpoint(lambda: server, local_addr=("127.0.0.1", 0))
        stack.callback(transport.close)
        return f"127.0.0.1:{transport.get_extra_info('sockname')[1]}"

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize("fault", [*FAULTS, "only the alias, no recursion"])
async def test_a_server_that_cannot_answer_is_passed_over(serve: Serve, fault: str) -> None:
    client = DnsClient([await serve(Faulty(fault)), await serve(Faulty(""))], 0.6)
    answer = await client.lookup("alias.test", "MX")
    assert (answer.canonical, answer.records) == ("good.test", MX)


@pytest.mark.parametrize("fault", [*FAULTS, "NXDOMAIN"])
async def test_a_failing_resolver_has_one_finding_until_it_is_back(
    serve: Serve, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outside_server, "PROBE_S", 0.01)
    outside_server.show_outages(problems := Problems())
    client = DnsClient([await serve(server := Faulty(fault))], 0.2)
    with pytest.raises(LookupFailed):
        await client.lookup("good.test", "MX")
    await until(lambda: bool(problems.current()))
    assert [item.key for item in problems.current()] == ["server-out:the DNS resolver"]
    server.fault = ""
    await until(lambda: not problems.current())
    assert (await client.lookup("good.test", "MX")).records == MX


@pytest.mark.slow
async def test_a_silent_server_is_asked_last_and_named_until_it_is_back(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outside_server, "PROBE_S", 0.01)
    outside_server.show_outages(problems := Problems())
    addresses = [await serve(first := Faulty("silent")), await serve(Faulty(""))]
    client = DnsClient(addresses, 1.0)
    assert (await client.lookup("good.test", "MX")).records == MX
    await until(lambda: bool(problems.current()))
    assert [item.key for item in problems.current()] == [f"server-out:the name server {addresses[0]}"]
    assert (await client.lookup("alias.test", "MX")).records == MX
    assert "alias.test" not in first.names
    first.fault = ""
    await until(lambda: not problems.current())
    await client.lookup("gone.test", "MX")
    assert "gone.test" in first.names


async def test_an_answer_counts_although_it_comes_after_the_turn_of_its_server(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Slow(Faulty):
        """Answers each query when the next one arrives."""

        earlier: tuple[object, ...] = ()

        def datagram_received(self, *arguments: object) -> None:
            if self.earlier:
                super().datagram_received(*self.earlier)
            self.earlier = arguments

    monkeypatch.setattr(client_module, "TURN_SHARE", 0.01)
    client = DnsClient([await serve(Slow(""))], 10)
    assert (await client.lookup("good.test", "MX")).records == MX


async def test_a_late_answer_ends_the_turn_of_a_silent_server(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    held: list[Callable[[], None]] = []

    class Slow(Faulty):
        def datagram_received(self, *arguments: object) -> None:
            held.append(partial(super().datagram_received, *arguments))

    silent = Faulty("silent")
    client = DnsClient([await serve(Slow("")), await serve(silent)], 3600)
    turns_s = iter([0.01, 3600, 3600])
    ask = Exchange.ask
    monkeypatch.setattr(Exchange, "ask", lambda exchange, _: ask(exchange, next(turns_s, 3600)))
    lookup = asyncio.create_task(client.lookup("good.test", "MX"))
    await until(lambda: bool(held and silent.names))
    held[0]()
    assert (await asyncio.wait_for(lookup, LIMIT_S)).records == MX


async def test_a_broken_domain_is_not_blamed_on_the_resolver(serve: Serve) -> None:
    outside_server.show_outages(problems := Problems())
    client = DnsClient([await serve(Faulty(""))])
    with pytest.raises(LookupFailed, match="SERVFAIL"):
        await client.lookup("broken.test", "MX")
    await until(lambda: not client.server.fault)
    assert problems.current() == []


async def test_an_empty_answer_from_a_resolver_that_knows_nothing_is_not_certain(serve: Serve) -> None:
    assert not (await DnsClient([await serve(Faulty("empty"))]).lookup("good.test", "MX")).certain


async def test_the_cache_is_bounded_in_size_and_time(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_module, "NEGATIVE_TTL_MAX_S", 0)
    client = DnsClient([await serve(server := Faulty(""))], cache_max=1)
    for name in ("good", "good", "gone", "gone", "good"):
        await client.lookup(f"{name}.test", "MX")
    assert server._table.asked == ["good.test MX", "gone.test MX", "gone.test MX", "good.test MX"]


async def test_a_change_of_resolv_conf_applies_at_once(
    serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def parse(content: bytes) -> NameServers:  # the real file cannot name a port
        return NameServers((Endpoint.parse(content.decode()),))

    monkeypatch.setattr("smtp_edge.base.dns.client.READ_AGAIN_S", 0.0)
    monkeypatch.setattr(resolv_conf, "RESOLV_CONF", path := tmp_path / "resolv.conf")
    monkeypatch.setattr(resolv_conf, "parse_resolv_conf", parse)
    old, client = Faulty(""), DnsClient()
    old._table.records.clear()
    path.write_text(await serve(old))
    assert not (await client.lookup("good.test", "MX")).exists
    path.write_text(await serve(Faulty("")))
    assert (await client.lookup("good.test", "MX")).records == MX


@pytest.mark.parametrize(
    ("content", "hosts"),
    [
        (b"", "127.0.0.1"),
        (b"nameserver dns.example\nnameserver\nnameserver 0.0.0.0\nnameserver\t10.1 # near", "127.0.0.1 10.0.0.1"),
        (b"# caf\xe9\nsearch a..b\ndomain\noptions ndots:x\n;nameserver 10.0.0.2\nnameserver 10.0.0.1", "10.0.0.1"),
        (b"\xef\xbb\xbfnameserver 10.0.0.1\r\nnameserver fe80::1%lo\r\n", "10.0.0.1 fe80::1%lo"),
        (b" nameserver 10.0.0.2\nnameserver 10.0.0.3:53\nnameserver 10.0.0.1 10.0.0.4\n", "10.0.0.1"),
        (b"nameserver ::1\nnameserver ::2\nnameserver ::3\nnameserver ::4\n", "::1 ::2 ::3"),
    ],
)
def test_odd_lines_of_resolv_conf_are_ignored(content: bytes, hosts: str) -> None:
    assert [server.host for server in parse_resolv_conf(content).endpoints] == hosts.split()


def test_options_of_resolv_conf_are_read() -> None:
    assert parse_resolv_conf(b"options edns0 rotate\noptions use-vc")[1:] == (True, True)
    assert parse_resolv_conf(b"#options rotate use-vc")[1:] == (False, False)


@pytest.mark.slow
@given(st.lists(st.binary(max_size=9) | st.sampled_from([b"\nnameserver ", b"10.0.0.1", b"::1", b"%"])).map(b"".join))
def test_any_resolv_conf_gives_one_to_three_servers(content: bytes) -> None:
    assert 1 <= len(parse_resolv_conf(content).endpoints) <= 3
