"""The `restrictions` sink, with a DNS server and a policy service of the test's own on loopback."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.core.receive.listeners.listener import SharedListenerOptions
from smtp_edge.features.builtin_sinks.restrictions.lists import WORDS, parse_result
from smtp_edge.features.builtin_sinks.restrictions.policy import build_request
from smtp_edge.features.builtin_sinks.restrictions.sink import Restrictions
from smtp_edge.sinks.api import Accept, Client, Envelope, Recipient, Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from smtp_edge.sinks.testing import CLIENT, Outcome, ask, running
from tests.support.parts.listening import HOSTNAME, QUEUE, chain_of, open_listener
from tests.support.servers.names import SERVFAIL, SILENT, Server, Table

MAIL = b"Subject: x\r\n\r\nhello\r\n"
PTR, LISTED = "1.2.0.192.in-addr.arpa PTR", "1.2.0.192.list.test"
NAMED = {PTR: ["mx.client.test."], "mx.client.test A": ["192.0.2.1"]}


async def judge(settings: dict[str, Any], records: dict[str, Any] | None = None, **session: Any) -> Outcome:
    """Ask the sink about one message. `session` has the arguments of `ask` and attributes of the client."""
    server, _ = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: Server(Table(records or {})), local_addr=("127.0.0.1", 0)
    )
    with contextlib.closing(server):
        address = "{}:{}".format(*server.get_extra_info("sockname"))
        sink = Restrictions(**{"domains": ["example.org"], "dns_servers": [address], **settings})
        envelope = {key: session.pop(key) for key in ("sender", "recipients") if key in session}
        return await ask(sink, MAIL, client=replace(CLIENT, **session), **envelope)


def inline(*entries: str) -> str:
    return "inline:{" + ", ".join(f"{{{entry}}}" for entry in entries) + "}"


@contextlib.asynccontextmanager
async def policy(answer: bytes | None) -> AsyncIterator[tuple[str, list[dict[str, str]]]]:
    """Yield the restriction for a service that gives `answer`, or never answers, and the requests that it gets."""
    requests = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        lines = (await reader.readuntil(b"\n\n")).decode().splitlines()[:-1]
        requests.append(dict(line.split("=", 1) for line in lines))
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            writer.write(await reader.read() if answer is None else answer)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"check_policy_service inet:127.0.0.1:{server.sockets[0].getsockname()[1]}", requests


@pytest.mark.parametrize(
    ("settings", "reply"),
    [
        ({"client": ["permit", "reject"]}, ""),
        ({"client": ["permit"], "sender": ["reject"]}, "554 5.7.1 Sender address rejected: Access denied"),
        ({"recipient": ["reject"], "helo": ["defer"]}, "450 4.3.2 Helo command rejected: Try again later"),
        ({"client": ["permit_mynetworks, reject"], "networks": ["192.0.2.0/24"]}, ""),
        ({"client": ["permit_mynetworks", "permit_sasl_authenticated", "reject"]}, "554"),
        ({"client": ["warn_if_reject reject", "warn_if_reject", "defer_if_permit"]}, ""),
        ({"client": ["warn_if_reject permit", "reject"]}, ""),
        ({"client": ["warn_if_reject reject", "reject"]}, "554"),
        ({"client": ["defer_if_permit"], "recipient": ["permit"]}, "450 4.7.0"),
        ({"client": ["defer_if_permit"], "recipient": ["reject"]}, "554"),
        ({"client": ["defer_if_reject", "reject"]}, "450 4.7.0"),
        ({"client": ["defer_if_reject"], "sender": ["reject"]}, "554"),
        ({"client": ["Open", "reject"], "classes": {"Open": ["permit"]}}, ""),
        ({"client": ["loop"], "classes": {"loop": ["loop"]}}, "451 4.3.5"),
        ({"client": ["reject"], "codes": {"reject": 450}}, "450 4.7.1"),
        ({"client": ["reject_plaintext_session"]}, "450 4.7.1 Session encryption is required"),
        ({"relay": ["reject_unauth_destination", "permit_auth_destination", "reject"]}, ""),
        ({"relay": ["defer_unauth_destination"], "domains": []}, "454 4.7.1 Relay access denied"),
        ({"end_of_data": ["reject"]}, "554 5.7.1 End-of-data rejected: Access denied"),
        ({"sender": ["fail:x"]}, "451 4.3.0"),
    ],
)
async def test_lists_run_in_order(settings: dict[str, Any], reply: str) -> None:
    outcome = await judge(settings)
    assert (outcome.reply[: len(reply)] if reply else outcome.reply) == reply


@pytest.mark.parametrize(
    ("restriction", "session", "records", "reply"),
    [
        ("reject_non_fqdn_sender", {"sender": "root@web1"}, {}, "504 5.5.2"),
        ("reject_non_fqdn_sender, reject_unknown_sender_domain", {"sender": ""}, {}, ""),
        ("reject_non_fqdn_sender", {"sender": "a@bücher.test"}, {}, ""),
        ("reject_non_fqdn_recipient", {"recipients": ["postmaster"]}, {}, ""),
        ("reject_non_fqdn_hostname", {"helo": "laptop."}, {}, "504 5.5.2"),
        ("reject_non_fqdn_helo_hostname", {"helo": "192.0.2.1"}, {}, "504 5.5.2"),
        ("reject_non_fqdn_helo_hostname", {"helo": "[IPv6:::1]"}, {}, ""),
        ("reject_invalid_helo_hostname", {"helo": "a..b"}, {}, "501 5.5.2"),
        ("reject_invalid_helo_hostname", {"helo": "[300.1.1.1]"}, {}, "501 5.5.2"),
        ("reject_unknown_helo_hostname", {}, {}, "450 4.7.1"),
        ("reject_unknown_helo_hostname", {}, {"client.example.net AAAA": ["2001:db8::1"]}, ""),
        ("reject_unknown_sender_domain", {}, {}, "450 4.1.8"),
        ("reject_unknown_sender_domain", {}, {"example.net MX": ["5 mx.test."]}, ""),
        ("reject_unknown_sender_domain", {}, {"example.net MX": ["0 ."]}, "550 5.7.27"),
        ("reject_unknown_recipient_domain", {}, {}, ""),
        ("reject_unknown_recipient_domain", {"recipients": ["a@gone.test"]}, {}, "450 4.1.2"),
        ("reject_unknown_client_hostname", {}, NAMED, ""),
        ("reject_unknown_client_hostname", {}, {PTR: ["forged.test."]}, "450 4.7.25"),
        ("reject_unknown_reverse_client_hostname", {}, {PTR: ["forged.test."]}, ""),
        ("reject_rbl_client list.test", {}, {LISTED: ["127.0.0.2"]}, "554 5.7.1"),
        ("reject_rbl_client list.test", {"address": "::1"}, {f"1{'.0' * 31}.list.test": ["127.0.0.2"]}, "554 5.7.1"),
        ("reject_rbl_client list.test", {}, {}, ""),
        ("reject_rbl_client list.test", {}, {LISTED: ["127.255.255.254", "198.51.100.1"]}, ""),
        ("reject_rbl_client list.test=127.0.0.[3..5;9]", {}, {LISTED: ["127.0.0.2"]}, ""),
        ("reject_rbl_client list.test=127.0.0.[3..5;9]", {}, {LISTED: ["127.0.0.2", "127.0.0.9"]}, "554 5.7.1"),
        ("reject_rhsbl_sender list.test", {}, {"example.net.list.test": ["127.0.1.2"]}, "554 5.7.1"),
        ("reject_rhsbl_client list.test", {}, {**NAMED, "mx.client.test.list.test": ["127.0.1.2"]}, "554 5.7.1"),
        ("permit_dnswl_client list.test, reject", {}, {LISTED: ["127.0.0.2"]}, ""),
        ("permit_dnswl_client list.test, reject", {}, {LISTED: ["127.255.255.1"]}, "554 5.7.1"),
        ("permit_dnswl_client list.test, reject", {"recipients": ["a@x.test"]}, {LISTED: ["127.0.0.2"]}, "554 5.7.1"),
        ("reject_unauth_destination", {"recipients": ["a%x.test@example.org"]}, {}, "554 5.7.1"),
        ("reject_sender_login_mismatch", {"user": "Sue"}, {}, ""),
        ("reject_sender_login_mismatch", {"user": "eve"}, {}, "553 5.7.1"),
        ("reject_sender_login_mismatch", {}, {}, "553 5.7.1"),
        ("reject_authenticated_sender_login_mismatch", {}, {}, ""),
        ("reject_known_sender_login_mismatch", {"user": "eve", "sender": "a@x.test"}, {}, ""),
    ],
)
async def test_single_restrictions(
    restriction: str, session: dict[str, Any], records: dict[str, Any], reply: str
) -> None:
    settings = {"recipient": [restriction], "sender_logins": [inline("@example.net = bob, sue")]}
    assert " ".join((await judge(settings, records, **session)).reply.split()[:2]) == reply


@pytest.mark.parametrize(
    "restrictions",
    [
        "reject_unknown_sender_domain, permit",
        "reject_unknown_helo_hostname",
        "reject_unknown_client_hostname",
        "reject_rbl_client list.test, permit",
        "reject_rhsbl_client list.test",
        "permit_dnswl_client list.test, reject",
        f"check_client_access {inline('client.test = REJECT')}",
        f"check_client_access {inline('client.test = OK')}, reject",
    ],
)
async def test_a_dns_failure_only_defers(restrictions: str) -> None:
    records = dict.fromkeys((PTR, LISTED, "example.net", "client.example.net"), SERVFAIL)
    codes = dict.fromkeys(("unknown_address", "unknown_client", "unknown_hostname"), 550)
    assert (await judge({"client": [restrictions], "codes": codes}, records)).reply.startswith("450 4.")


async def test_the_nodes_dns_servers_are_asked_by_default(tmp_path: Path) -> None:
    sink, loop = Restrictions(client=["reject_rbl_client list.test"]), asyncio.get_running_loop()
    async with running(sink, tmp_path) as node:
        for records, code in (({LISTED: ["127.0.0.2"]}, "554"), ({LISTED: SERVFAIL}, "450")):
            server, _ = await loop.create_datagram_endpoint(partial(Server, Table(records)), ("127.0.0.1", 0))
            with contextlib.closing(server):
                node.dns_servers = ["{}:{}".format(*server.get_extra_info("sockname"))]
                assert (await ask(sink, MAIL)).reply[:3] == code


async def test_a_silent_dns_server_defers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smtp_edge.features.builtin_sinks.restrictions.sink.TOTAL_S", 0.05)
    outcome = await judge({"client": ["reject_rbl_client list.test"], "policy_timeout_s": 0.01}, {LISTED: SILENT})
    assert outcome.reply == "451 4.3.0 Temporary lookup failure"


@pytest.mark.parametrize(
    "table", [inline("10.1 = REJECT"), "cidr:{{10.0.0.0/8 REJECT}}", inline("a.test=REJECT", "192=OK")]
)
async def test_an_address_can_decide_without_the_name(table: str) -> None:
    assert (await judge({"client": [table]}, {PTR: SERVFAIL})).reply == ""


@pytest.mark.parametrize(
    ("subject", "entries", "settings", "refused"),
    [
        ("client", ["192.0 = REJECT"], {}, True),
        ("client", ["client.test = DUNNO", "192.0.2.1 = REJECT"], {}, False),
        ("client", ["client.test = REJECT", "192.0.2.1 = OK"], {}, True),
        ("helo", ["example.net = REJECT"], {}, True),
        ("helo", ["example.net = REJECT"], {"parent_matches": False}, False),
        ("helo", [".example.net = REJECT"], {"parent_matches": False}, True),
        ("sender", ["ann@example.net = OK", "example.net = REJECT"], {"plus": "+"}, False),
        ("sender", ["ann@example.net = OK", "example.net = REJECT"], {}, True),
        ("sender", ["ann@ = REJECT"], {"plus": "+"}, True),
        ("sender", ["ann+x@ = REJECT", "net = 12345"], {}, False),
        ("recipient", ["recipient@example.org = REJECT"], {}, True),
    ],
)
async def test_keys_of_access_tables(subject: str, entries: list[str], settings: dict[str, Any], refused: bool) -> None:
    lists = {"client": [f"check_{subject}_access {inline(*entries)}"]}
    outcome = await judge({**lists, **settings}, NAMED, sender='"Ann+x"@Example.net')
    assert outcome.reply[:3] == ("554" if refused else "")


@pytest.mark.parametrize(
    ("result", "reply"),
    [
        ("REJECT", "554 5.7.1 Sender address rejected: Access denied"),
        ("reject 5.1.1 göne", "554 5.1.7 Sender address rejected: g?ne"),
        ("452 5.2.2 full", "452 4.2.2 Sender address rejected: full"),
        ("421 bye", "421 4.7.0 Sender address rejected: bye"),
        ("DEFER later", "450 4.7.1 Sender address rejected: later"),
        ("DEFER_IF_PERMIT grey", "450 4.7.1 Sender address rejected: grey"),
        ("permit_mynetworks, strict", "554 5.7.1 Sender address rejected: Access denied"),
        ("DISCARD", "250 2.0.0 Ok"),
        ("WARN odd", ""),
        ("FILTER smtp:[127.0.0.1]:10024", "451 4.3.5 Server configuration problem"),
        ("check_sender_access static:OK", "451 4.3.5 Server configuration problem"),
    ],
)
async def test_results_of_access_tables(result: str, reply: str) -> None:
    assert (await judge({"sender": [f"static:{{{result}}}"], "classes": {"strict": ["reject"]}})).reply == reply


async def test_actions_apply_to_the_whole_message_once() -> None:
    lists = ["static:{PREPEND X-A: 1}", "static:{PREPEND X-B: 2}", inline("b@ = HOLD why", "a@ = BCC c@example.org")]
    outcome = await judge({"recipient": lists}, recipients=["a@example.org", "b@example.org"])
    assert outcome.content == b"X-A: 1\r\nX-B: 2\r\n" + MAIL
    assert outcome.held == tuple((f"{name}@example.org", "why") for name in "abc")
    assert (await judge({"sender": ["static:{REDIRECT c@example.org}"]})).recipients == ("c@example.org",)


async def test_the_lists_run_although_an_earlier_sink_has_accepted_the_sender() -> None:
    class Accepting(Sink):
        async def mail(self, client: Client, envelope: Envelope) -> Accept:
            return Accept()

    restrictions = Restrictions(recipient=["static:HOLD"], dns_servers=["127.0.0.1:9"])
    outcome = await ask([ConfiguredSink("first", Accepting()), ConfiguredSink("second", restrictions)], MAIL)
    assert outcome.held == (("recipient@example.org", "held by a table"),)


@pytest.mark.parametrize(
    ("action", "skipped"),
    [
        ("DISCARD", ("MAIL 1", "MAIL 2")),
        ("DISCARD", ("MAIL 2",)),
        ("HOLD", ("MAIL 2", "RCPT 2")),
        ("REDIRECT eve@example.org", ("MAIL 1", "MAIL 2", "RCPT 2")),
        ("PREPEND X-Trap: yes", ("MAIL 2",)),
    ],
)
async def test_an_abandoned_message_leaves_no_action(tmp_path: Path, action: str, skipped: tuple[str, ...]) -> None:
    class Accepting(Sink):
        """Accepts the commands in `skipped`, so that the next sink is not asked about them."""

        count = 0

        async def mail(self, client: Client, envelope: Envelope) -> Accept | None:
            self.count += 1
            return Accept() if f"MAIL {self.count}" in skipped else None

        async def rcpt(self, client: Client, envelope: Envelope, recipient: Recipient) -> Accept | None:
            return Accept() if f"RCPT {self.count}" in skipped else None

    restrictions = Restrictions(recipient=[inline(f"trap@ = {action}")], dns_servers=["127.0.0.1:9"])
    chain = SinkChain([ConfiguredSink("first", Accepting()), ConfiguredSink("second", restrictions)])
    await chain.start()
    async with open_listener(tmp_path, SharedListenerOptions(HOSTNAME, QUEUE, sinks=chain)) as door:
        client = await door.client()
        for name in ("trap", "ann"):
            for command in ("RSET", "MAIL FROM:<sue@example.net>", f"RCPT TO:<{name}@example.org>"):
                assert (await client.say(command)).startswith("250 ")
        await client.send(MAIL)
        (message,) = door.acceptor.messages
    assert [recipient.address for recipient in message.envelope.recipients] == ["ann@example.org"]
    assert not message.held
    assert b"X-Trap" not in message.data.header


async def test_a_policy_service_gets_the_attributes_of_the_session() -> None:
    async with policy(b"action=PREPEND X-Greylist: passed\n\n") as (service, requests):
        outcome = await judge({"recipient": [service], "end_of_data": [service]}, NAMED, user="sue")
    assert outcome.content == b"X-Greylist: passed\r\n" + MAIL
    first, second = requests
    wanted = {"request": "smtpd_access_policy", "protocol_state": "RCPT", "client_name": "mx.client.test"}
    assert first.items() >= {**wanted, "sasl_username": "sue", "recipient": "recipient@example.org"}.items()
    assert (second["protocol_state"], second["size"], second["recipient_count"]) == ("END-OF-MESSAGE", "21", "1")
    assert first["instance"] == second["instance"] != ""


@pytest.mark.parametrize(
    "answer", [None, b"", b"action=OK\n", b"action\n\n", b"action=maybe\n\n", b"x" * 70_000], ids=range(6)
)
async def test_a_policy_service_that_fails_defers(answer: bytes | None) -> None:
    async with policy(answer) as (service, _):
        outcome = await judge({"recipient": [service, "permit"], "policy_timeout_s": 0.05})
    assert outcome.reply == "451 4.3.5 Server configuration problem"


async def test_an_empty_action_of_a_policy_service_permits_as_in_postfix() -> None:
    async with policy(b"action=\n\n") as (service, _):
        outcome = await judge({"recipient": [service, "reject"]})
    assert (outcome.reply, outcome.recipients) == ("", ("recipient@example.org",))


async def test_a_policy_service_that_is_down_defers(tmp_path: Path) -> None:
    assert (await judge({"recipient": [f"check_policy_service unix:{tmp_path}/none"]})).reply.startswith("451 4.3.5")


async def test_a_permit_does_not_relay_and_sessions_keep_their_actions_apart(tmp_path: Path) -> None:
    settings = {"sender": [inline("held@ = HOLD")], "recipient": ["permit"], "dns_servers": ["127.0.0.1:9"]}
    chain = chain_of(tmp_path, {"use": "restrictions", "with": settings})
    await chain.start()
    shared = SharedListenerOptions(HOSTNAME, QUEUE, sinks=chain)
    async with open_listener(tmp_path, shared, allow_networks=[], relay_domains=["example.org"]) as door:
        first, second = await door.client(), await door.client()
        for senders in ({first: "held", second: "ann"}, {first: "ann"}):
            for client, sender in senders.items():
                await client.say(f"MAIL FROM:<{sender}@example.net>")
                assert await client.say("RCPT TO:<a@elsewhere.test>") == "550 5.7.1 relaying denied"
                await client.say("RCPT TO:<a@example.org>")
            for client in senders:
                await client.send(MAIL)
        assert [bool(message.held) for message in door.acceptor.messages] == [True, False, False]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({}, "a list of restrictions is required"),
        (
            {"helo": ["permit_mynetwork"]},
            "helo: unknown restriction 'permit_mynetwork'; did you mean permit_mynetworks",
        ),
        ({"helo": ["reject_mynetworks"]}, "unknown restriction 'reject_mynetworks'(?!.*permit)"),
        ({"client": ["reject_rbl_client"]}, "needs an argument"),
        ({"client": ["reject_rbl_client list.test=127.0.0.[9..2]"]}, "is not a DNS list"),
        ({"client": ["check_policy_service unix:private/policy"]}, "is not a policy service"),
        ({"client": ["warn_if_reject"]}, "must be followed"),
        ({"client": ["reject"], "codes": {"defer": 550}}, "codes.defer must be a reply code from 400 to 499"),
        ({"client": ["reject"], "classes": {"reject": ["permit"]}}, "cannot be the name of a class"),
    ],
)
def test_mistakes_in_the_settings_are_named(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Restrictions(**settings)


@given(st.lists(st.sampled_from([*WORDS, "a.test=1.2.3.[4..5]", "{", ","]) | st.text(max_size=5), max_size=5))
def test_any_result_is_a_list_or_a_named_mistake(words: list[str]) -> None:
    with contextlib.suppress(ValueError):
        assert all(step.word in WORDS for step in parse_result(" ".join(words), ()))


@given(st.text())
def test_no_value_adds_a_line_to_a_request(value: str) -> None:
    assert build_request({"helo_name": value}).count(b"\n") == 3
