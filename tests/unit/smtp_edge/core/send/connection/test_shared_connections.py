"""Domains that have the same MX hosts share connections, but only those that meet their own TLS policy."""

import asyncio
import socket
import ssl
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from router.decision import OutcomeKind
from smtp_edge.config.settings import MxSettings, TlsSettings
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.core.send.connection import pool, reply_stream
from smtp_edge.core.send.tls.mta_sts import Mode, MtaStsPolicy
from tests.support.servers.certificates import issue, row, server_context, tlsa
from tests.unit.smtp_edge.core.send.jobs import job
from tests.unit.smtp_edge.core.send.mx_lab import ACCEPTED, PROMISES, Keys, Lab, Policies, bodies, lab
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import HANG, Script, smtp_servers
from tests.waiting import LIMIT_S, until

HOSTS: dict[str, Sequence[str]] = {"a.test A": ["127.0.0.1"], "b.test A": ["127.0.0.2"]}
ONE_HOST = {**HOSTS, "lax.test MX": ["10 a.test."], "strict.test MX": ["10 a.test."]}
ENFORCED = Policies(strict=MtaStsPolicy(Mode.ENFORCE, ("a.test",), 86400))
SIGNED = {"strict.test", "a.test"}


async def send_at_site(made: Lab, domain: str, site: str, connections_max: int) -> AttemptResult:
    target = replace(made.target(domain), site=site, site_connections_max=connections_max)
    return await send_and_wait(made.client, target, job())


async def test_domains_with_equally_preferred_hosts_use_one_connection() -> None:
    records = HOSTS | {f"d{number}.test MX": ["10 a.test.", "10 b.test."] for number in range(8)}
    async with smtp_servers(Script(), Script()) as servers, lab(records, servers[0].port) as made:
        for number in range(8):
            assert (await made.send(f"d{number}.test")).kind is ACCEPTED
        assert sorted(server.seen.connections for server in servers) == [0, 1]


async def test_a_connection_to_exim_carries_ten_messages_for_all_domains_together() -> None:
    exim = Script(greeting="220 a.test ESMTP Exim 4.96")
    async with smtp_servers(exim) as (server,), lab(ONE_HOST, server.port) as made:
        for domain in ["lax.test", "strict.test"] * 6:
            assert (await made.send(domain)).kind is ACCEPTED
        assert server.seen.connections == 2


async def test_simultaneous_attempts_use_all_idle_connections_before_they_open_another() -> None:
    records = HOSTS | {"a.test MX": ["10 a.test."], "b.test MX": ["10 b.test."]}
    records |= {f"d{number}.test MX": ["10 a.test.", "10 b.test."] for number in range(12)}
    async with smtp_servers(Script(), Script()) as servers, lab(records, servers[0].port) as made:
        await asyncio.gather(made.send("a.test"), made.send("b.test"))
        for number in range(0, 12, 2):
            await asyncio.gather(made.send(f"d{number}.test"), made.send(f"d{number + 1}.test"))
        assert [server.seen.connections for server in servers] == [1, 1]


async def test_an_idle_connection_to_a_backup_mx_host_is_not_borrowed() -> None:
    records = HOSTS | {"one.test MX": ["10 b.test."], "two.test MX": ["10 a.test.", "20 b.test."]}
    async with smtp_servers(Script(), Script()) as servers, lab(records, servers[0].port) as made:
        await made.send("one.test")
        await made.send("two.test")
        assert bodies(servers) == [1, 1]


@pytest.mark.parametrize(("sites", "site_max", "total_max"), [("sss", 2, 200), ("xyz", 20, 2)])
async def test_the_oldest_idle_connection_makes_room_for_a_host_of_another_name(
    sites: str, site_max: int, total_max: int
) -> None:
    records: dict[str, Sequence[str]] = {f"d{number}.test MX": [f"10 h{number}.test."] for number in range(3)}
    records |= {f"h{number}.test A": ["127.0.0.1"] for number in range(3)}
    mx = MxSettings(total_connections_max=total_max)
    async with smtp_servers(Script()) as servers, lab(records, servers[0].port, mx=mx) as made:
        for number, site in enumerate(sites):
            assert (await send_at_site(made, f"d{number}.test", site, site_max)).new_connection
        verbs = [command[:4] for command in servers[0].seen.commands if command[:4] in ("EHLO", "QUIT")]
        assert verbs == ["EHLO", "EHLO", "QUIT", "EHLO"]
        assert not (await send_at_site(made, "d1.test", sites[1], site_max)).new_connection


async def test_a_new_connection_does_not_wait_for_another_site_to_answer_quit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "QUIT_S", 3600)
    records = HOSTS | {"one.test MX": ["10 a.test."], "two.test MX": ["10 b.test."]}
    mx = MxSettings(total_connections_max=1)
    async with smtp_servers(Script(quit=HANG), Script()) as servers, lab(records, servers[0].port, mx=mx) as made:
        await made.send("one.test")
        async with asyncio.timeout(LIMIT_S):
            assert (await made.send("two.test")).kind is ACCEPTED
        assert "QUIT" in servers[0].seen.commands


async def test_a_new_connection_waits_for_its_own_address_to_answer_quit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "QUIT_S", 3600)
    records = HOSTS | {"one.test MX": ["10 a.test."], "two.test MX": ["10 same.test."], "same.test A": ["127.0.0.1"]}
    mx = MxSettings(total_connections_max=1)
    async with smtp_servers(Script(quit=HANG)) as (server,), lab(records, server.port, mx=mx) as made:
        await made.send("one.test")
        sending = asyncio.create_task(made.send("two.test"))
        await until(lambda: "QUIT" in server.seen.commands)
        await asyncio.wait([sending], timeout=0.1)
        sending.cancel()
        assert server.seen.connections == 1


async def test_a_closed_connection_is_released_although_its_host_never_ends_tls(
    keys: Keys, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reply_stream, "TLS_SHUTDOWN_S", 0.01)
    ours, theirs = socket.socketpair()
    with keys.context.wrap_socket(theirs, server_side=True, do_handshake_on_connect=False) as host:
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=ours)
        stream = reply_stream.ReplyStream(transport)
        context = ssl.create_default_context(cafile=keys.ca)
        await asyncio.gather(stream.secure(context, "a.test"), asyncio.to_thread(host.do_handshake))
        stream.close()
        await until(lambda: ours.fileno() < 0)


@pytest.mark.parametrize("policy", ["mta-sts", "mta-sts for another host", "dane", "verified", "other name"])
async def test_a_domain_whose_policy_the_host_fails_never_uses_another_domains_connection(
    keys: Keys, policy: str
) -> None:
    records = {**ONE_HOST, "_PORT._tcp.a.test TLSA": [row(tlsa(issue("a.test", keys.root), 3))]}
    options: dict[str, dict[str, object]] = {
        "mta-sts": {"policies": ENFORCED},
        "mta-sts for another host": {
            "policies": Policies(strict=MtaStsPolicy(Mode.ENFORCE, ("b.test",), 86400)),
            "tls": keys.trusted("verified"),
        },
        "dane": {"secure": SIGNED, "tls": keys.trusted("verified")},
        "verified": {"tls": [TlsSettings(domains=("strict.test",), level="verified"), *keys.trusted("verified")]},
        "other name": {
            "tls": [
                TlsSettings(domains=("strict.test",), level="verified", ca=keys.ca, names=("b.test",)),
                *keys.trusted("verified"),
            ]
        },
    }
    async with smtp_servers(keys.script()) as servers, lab(records, servers[0].port, **options[policy]) as made:  # type: ignore[arg-type]
        assert (await made.send("lax.test")).kind is ACCEPTED
        assert (await made.send("strict.test")).kind is OutcomeKind.TLS_FAILED
        assert not (await made.send("lax.test")).new_connection
        assert len(servers[0].seen.said("MAIL")) == 2


async def test_a_domain_that_demands_tls_1_3_does_not_use_an_older_session(keys: Keys) -> None:
    keys.context.maximum_version = ssl.TLSVersion.TLSv1_2
    tls = [
        TlsSettings(domains=("strict.test",), level="encrypted", version_min="1.3"),
        TlsSettings(domains=("*",), level="encrypted"),
    ]
    async with smtp_servers(keys.script()) as servers, lab(ONE_HOST, servers[0].port, tls=tls) as made:
        assert (await made.send("lax.test")).kind is ACCEPTED
        assert (await made.send("strict.test")).kind is OutcomeKind.TLS_FAILED


async def test_a_domain_that_demands_encryption_does_not_use_an_unencrypted_connection() -> None:
    tls = [TlsSettings(domains=("strict.test",), level="encrypted")]
    async with smtp_servers(Script()) as servers, lab(ONE_HOST, servers[0].port, tls=tls) as made:
        assert (await made.send("lax.test")).kind is ACCEPTED
        assert (await made.send("strict.test")).kind is OutcomeKind.TLS_FAILED
        assert bodies(servers) == [1]


async def test_a_verified_connection_serves_both_domains_and_an_unverified_one_only_its_own(keys: Keys) -> None:
    async with (
        smtp_servers(keys.script()) as servers,
        lab(ONE_HOST, servers[0].port, tls=keys.trusted(), policies=ENFORCED) as made,
    ):
        results = [await made.send(domain) for domain in ("strict.test", "lax.test", "strict.test")]
        assert [result.new_connection for result in results] == [True, False, False]
        assert [result.tls.endswith("verified mta-sts") for result in results] == [True, False, True]
    async with (
        smtp_servers(keys.script()) as servers,
        lab(ONE_HOST, servers[0].port, tls=keys.trusted(), policies=ENFORCED) as made,
    ):
        assert [(await made.send(domain)).new_connection for domain in ("lax.test", "strict.test")] == [True, True]


async def test_a_dane_certificate_that_names_one_domain_does_not_serve_another(keys: Keys, tmp_path: Path) -> None:
    context = server_context(issue("x", keys.root, names=("lax.test",)).write(tmp_path / "x.pem", keys.root))
    records = {**ONE_HOST, "_PORT._tcp.a.test TLSA": [row(tlsa(keys.root, 2))]}
    async with (
        smtp_servers(keys.script(context=context)) as servers,
        lab(records, servers[0].port, secure={"test"}) as made,
    ):
        assert (await made.send("lax.test")).tls.endswith("dane-ta")
        assert (await made.send("strict.test")).kind is OutcomeKind.TLS_FAILED


async def test_requiretls_does_not_rely_on_the_policy_of_the_domain_that_opened_a_connection(keys: Keys) -> None:
    async with (
        smtp_servers(keys.script(keywords=PROMISES)) as servers,
        lab(ONE_HOST, servers[0].port, tls=keys.trusted(), policies=ENFORCED) as made,
    ):
        await made.send("strict.test")
        assert not (await made.send("lax.test")).new_connection
        assert (await made.send("lax.test", requiretls=True)).kind is OutcomeKind.MESSAGE_REFUSED
        assert bodies(servers) == [2]


async def test_a_connection_borrowed_for_a_message_that_waives_the_policy_serves_no_other(keys: Keys) -> None:
    async with smtp_servers(keys.script()) as servers, lab(ONE_HOST, servers[0].port, policies=ENFORCED) as made:
        await made.send("lax.test")
        assert (await made.send("strict.test", header=b"TLS-Required: No\r\n")).kind is ACCEPTED
        assert (await made.send("strict.test")).kind is OutcomeKind.TLS_FAILED


@pytest.mark.parametrize(
    "script",
    [
        Script(greeting="421 4.7.0 Too many connections from your address"),
        Script(greeting="554 5.7.1 Your IP address is on our block list"),
        Script(mail="421 4.7.28 Your mail has been rate limited"),
    ],
)
async def test_a_throttle_or_a_block_is_not_repeated_at_the_next_mx_host(script: Script) -> None:
    records = HOSTS | {"one.test MX": ["10 a.test.", "20 b.test."]}
    async with smtp_servers(script, Script()) as servers, lab(records, servers[0].port) as made:
        assert (await made.send("one.test")).kind is OutcomeKind.HOP_TEMPFAIL
        assert [server.seen.connections for server in servers] == [1, 0]
        assert made.client.find_source(made.target("one.test").hop) == ("127.0.0.1" if "554" in script.greeting else "")


async def test_idle_connections_give_way_when_their_address_refuses_one_for_another_site() -> None:
    records = HOSTS | {"one.test MX": ["10 a.test."], "two.test MX": ["10 same.test."], "same.test A": ["127.0.0.1"]}
    script = Script()
    async with smtp_servers(script) as (server,), lab(records, server.port) as made:
        await made.send("one.test")
        script.greeting = "421 4.7.0 Too many connections from your address"
        await made.send("two.test")
        assert (server.seen.said("QUIT"), server.seen.connections) == (["QUIT"], 3)


async def test_idle_connections_give_way_when_a_site_refuses_a_new_one() -> None:
    records = HOSTS | {"one.test MX": ["10 a.test."], "two.test MX": ["10 b.test."]}
    crowded = Script(greeting="421 4.7.0 Too many connections from your address")
    async with smtp_servers(Script(), crowded) as servers, lab(records, servers[0].port) as made:
        await send_at_site(made, "one.test", "shared", 20)
        await send_at_site(made, "two.test", "shared", 20)
        assert (servers[0].seen.said("QUIT"), servers[1].seen.connections) == (["QUIT"], 2)
