"""Clients that may relay get defaults of their own, and the operator hears when one is turned away."""

import asyncio
import itertools
import time

import pytest

from smtp_edge.auth.users import hash_password
from smtp_edge.base.monitoring.causes import NOTE, WARNING
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.config.diff import compare
from smtp_edge.config.sections.listeners import LimitsSettings, ListenerSettings, apply_own_defaults
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import parse_section
from smtp_edge.core.receive.listeners.listener import SharedListenerOptions
from smtp_edge.core.receive.policy.client_limits import ClientLimits
from smtp_edge.core.receive.policy.own_refusals import CLIENTS_MAX, SHOWN_S, OwnRefusals
from smtp_edge.envelope import Client
from smtp_edge.reply import LOCAL_ERROR, Reply
from tests.support.parts.listening import HOSTNAME, QUEUE, RawClient, open_listener
from tests.waiting import until

OWN, OTHER_OWN, STRANGER = "127.0.0.1", "127.0.0.2", "127.0.9.9"


@pytest.fixture
def problems():
    return Problems()


@pytest.fixture
def listen(tmp_path, problems):
    shared = SharedListenerOptions(HOSTNAME, QUEUE, own_refusals=OwnRefusals(problems))
    usual = {"allow_networks": ["127.0.0.0/24"], "relay_domains": ["example.org"]}
    return lambda **settings: open_listener(tmp_path, shared, own_defaults=True, **usual | settings)


async def dial(door, source=OWN):
    client = RawClient(*await asyncio.open_connection(door.host, door.port, local_addr=(source, 0)))
    door._clients.append(client)
    return client


async def send(door, data, source=OWN):
    client = await (await dial(door, source)).hello()
    await client.say("MAIL FROM:<app@example.org>")
    await client.say("RCPT TO:<ann@example.org>")
    return await client.send(data)


def shrink(door, count):
    """Make the default of `connections_max` small."""
    settings = ListenerSettings(connections_max=count)
    door.listener._client_limits.configure(settings, LimitsSettings())


async def test_a_burst_waits_while_other_clients_are_served(listen, problems):
    async with listen() as door:
        shrink(door, 4)
        burst = [await dial(door) for _ in range(12)]
        await until(lambda: len(door.listener._waiting_since) == 8)
        assert door.listener.measure_longest_wait(time.monotonic() + 30) >= 30
        for source in (OTHER_OWN, STRANGER):
            assert (await send(door, b"\r\nhi\r\n", source)).startswith("250 ")
        for client in burst:
            assert (await client.reply()).startswith("220 ")
            await client.say("QUIT")
        assert not door.listener._waiting
        assert problems.current() == []


async def test_strangers_are_refused_and_cannot_crowd_out_own_clients(listen, problems):
    async with listen() as door:
        shrink(door, 2)
        greetings = [(await (await dial(door, STRANGER)).reply())[:3] for _ in range(3)]
        assert greetings == ["220", "220", "421"]
        assert (await send(door, b"\r\nhi\r\n")).startswith("250 ")
        assert problems.current() == []


async def test_a_client_that_gives_up_waiting_is_reported_and_a_drain_ends_the_wait(listen, problems):
    async with listen(when_drained="reply") as door:
        shrink(door, 3)
        clients = [await dial(door) for _ in range(6)]
        await until(lambda: len(door.listener._waiting_since) == 3)
        clients[3].close()
        clients[0].close()
        assert (await clients[4].reply()).startswith("220 ")
        assert "once by listener.connections_max" in problems.current()[0].text
        door.listener.drain(True)
        assert "drained" in await clients[5].reply()


async def test_a_client_in_a_table_is_recognised_when_it_connects(listen, tmp_path):
    (tmp_path / "networks").write_text("127.0.0.0/24 OK\n")
    async with listen(allow_networks=[f"cidr:{tmp_path}/networks"]) as door:
        shrink(door, 1)
        await (await dial(door, STRANGER)).reply()
        assert (await send(door, b"Subject: x\n\nhi\r\n")).startswith("250 ")


@pytest.mark.parametrize("key", ["connections_max", "connections_per_client_max"])
async def test_an_explicit_limit_refuses_and_is_named_in_a_finding(listen, problems, key):
    async with listen(**{key: 1}) as door:
        assert [(await (await dial(door)).reply())[:3] for _ in range(3)] == ["220", "421", "421"]
    (finding,) = problems.current()
    assert (finding.cause, finding.subject, finding.level) == ("client-refused", OWN, WARNING)
    assert f"2 times by listener.{key};" in finding.text


def test_one_own_client_may_have_more_connections_than_a_stranger():
    limits = ClientLimits()
    limits.configure(ListenerSettings(), LimitsSettings())
    assert sum(limits.connect(OWN, 0, own=True)[1] is None for _ in range(200)) == 200
    assert sum(limits.connect(STRANGER, 0)[1] is None for _ in range(200)) == 100


@pytest.mark.parametrize("command", ["NOOP", "WHAT", "RCPT TO:<ann@example.net>"])
async def test_errors_and_idle_commands_end_only_the_session_of_a_stranger(listen, command):
    async with listen() as door:
        door.acceptor.check_recipient = lambda *_: Reply(550, "no such user", "5.1.1")
        for source, ends in ((OWN, False), (STRANGER, True)):
            client = await (await dial(door, source)).hello()
            await client.say("MAIL FROM:<app@example.org>")
            client.write(f"{command}\r\n".encode() * 110)
            assert any(reply.startswith("421") for reply in await client.replies(110)) is ends


async def test_only_the_session_of_a_stranger_grows_too_old(listen):
    async with listen() as door:
        clients = [await (await dial(door, source)).hello() for source in (OWN, STRANGER)]
        for session in list(door.listener._sessions):
            session.watch._began -= 86400
            session.check_timeout(session.watch._silent_since)
        assert (await clients[0].say("NOOP")).startswith("250")
        assert "lasted for long" in await clients[1].reply()


async def test_a_script_need_not_greet_wait_or_write_brackets(listen):
    async with listen() as door:
        client = await dial(door)
        client.write(b"MAIL FROM: root\nRCPT TO: ann@example.org\nDATA\nFrom: root\n\nhi\r\n.\r\n")
        assert (await client.replies(5))[-1].startswith("250 ")
        assert door.acceptor.messages[0].envelope.sender == f"root@{HOSTNAME}"
        assert door.acceptor.bodies() == [b"From: root\r\n\r\nhi\r\n"]


async def test_line_ends_are_repaired_and_a_cr_adds_no_field(listen):
    async with listen() as door:
        await send(door, b"Subject: x\rBcc: eve@example.net\n\none\rtwo\r\n")
        await send(door, b"no header\r\n")
        assert door.acceptor.bodies() == [b"Subject: x Bcc: eve@example.net\r\n\r\none\r\ntwo\r\n", b"no header\r\n"]


@pytest.mark.parametrize("data_end", [b"\r\n", b"\n"])
async def test_only_a_dot_between_two_crlf_ends_a_message(listen, data_end):
    ends = [pair for pair in itertools.product([b"\r\n", b"\n", b"\r"], repeat=2) if pair != (b"\r\n", b"\r\n")]
    second = b"MAIL FROM:<evil@example.net>\r\nRCPT TO:<ann@example.org>\r\nDATA\r\ntwo\r\n.\r\n"
    async with listen() as door:
        for before, after in ends:
            client = await (await dial(door)).hello()
            client.write(b"MAIL FROM:<>\r\nRCPT TO:<ann@example.org>\r\nDATA%b" % data_end)
            client.write(b"Subject: x\r\n\r\none%b.%b%bQUIT\r\n" % (before, after, second))
            assert [reply[:3] for reply in await client.replies(5)] == ["250", "250", "354", "250", "221"]
        assert len(door.acceptor.messages) == len(ends)
        assert not any(b"\r\n.\r\n" in body for body in door.acceptor.bodies())


@pytest.mark.parametrize(("source", "settings"), [(STRANGER, {}), (OWN, {"bare_newlines": "refuse"})])
@pytest.mark.parametrize("line", [b"x" * 75, b"Name: value", b"Received: x"])
async def test_refused_line_ends_are_not_called_a_large_header(listen, problems, source, settings, line):
    async with listen(**settings) as door:
        reply = await send(door, b"Subject: x\n\n" + (line + b"\n") * 5000 + b"\r\n", source)
    assert reply == "550 5.6.0 bare CR or LF in mail data"
    assert ["listener.bare_newlines" in finding.text for finding in problems.current()] == [True] * (source == OWN)


async def test_an_old_password_is_reported_and_its_address_is_no_stranger(listen, problems, tmp_path, monkeypatch):
    monkeypatch.setattr("smtp_edge.auth.users.COST_LOG2", 2)
    (tmp_path / "users").write_text(f"shop:{hash_password('right')}\n")
    async with listen(auth_users=tmp_path / "users", legacy_networks=[STRANGER]) as door:
        login, client = door.listener.session_options.login, Client(STRANGER, 0)
        old = "AUTH PLAIN AHNob3AAb2xk"
        assert (await (await (await dial(door, STRANGER)).hello()).say(old)).startswith("535")
        assert problems.current() == []
        assert {(await login.check("shop", "old", client))[0].code for _ in range(50)} == {535}
        assert (await (await (await dial(door, STRANGER)).hello()).say("AUTH PLAIN AHNob3AAcmlnaHQ=")).startswith("235")
        shrink(door, 2)
        assert (await (await (await dial(door, STRANGER)).hello()).say(old)).startswith("535")
        assert problems.current()[0].text.startswith(f"user shop at {STRANGER} was turned away by a wrong user")
        guesses = await asyncio.gather(*(login.check("admin", str(number), client) for number in range(100)))
        assert sum(reply.code == 535 for reply, _ in guesses) == 29


@pytest.mark.parametrize(("password", "greeting"), [("AHNob3AAcmlnaHQ=", "220"), ("AHNob3AAb2xk", "421")])
async def test_a_first_burst_waits_for_its_first_login(listen, tmp_path, monkeypatch, password, greeting):
    monkeypatch.setattr("smtp_edge.auth.users.COST_LOG2", 2)
    (tmp_path / "users").write_text(f"shop:{hash_password('right')}\n")
    async with listen(auth_users=tmp_path / "users", legacy_networks=[STRANGER], when_drained="reply") as door:
        door.listener._client_limits.configure(ListenerSettings(connections_per_client_max=1), LimitsSettings())
        first, second = await (await dial(door, STRANGER)).hello(), await dial(door, STRANGER)
        await until(lambda: door.listener._awaiting_login_count == 1)
        await first.say(f"AUTH PLAIN {password}")
        if greeting == "421":
            door.listener.drain(True)
        assert (await second.reply()).startswith(greeting)
        assert door.listener._awaiting_login_count == 0


async def test_five_messages_in_a_row_warn_until_one_is_accepted_and_each_counts_once(listen, problems):
    async with listen() as door:
        deferral = Reply(451, "try again later", "4.7.1")
        door.acceptor.check_recipient = lambda _, to, *__: None if to.address == "ann@example.org" else deferral
        for source, count, levels in ((STRANGER, 9, []), (OWN, 4, []), (OWN, 1, [WARNING])):
            client = await (await dial(door, source)).hello()
            for number in range(count):
                await client.say("MAIL FROM:<app@example.org>")
                await client.say(f"RCPT TO:<to{count}-{number}@example.org>")
                await client.say(f"RCPT TO:<cc{count}-{number}@example.org>")
                await client.say("RSET")
            assert [finding.level for finding in problems.current()] == levels
        await send(door, b"\r\nhi\r\n")
        assert problems.current() == []


def test_findings_end_and_are_bounded():
    now = [0.0]
    problems = Problems(lambda: now[0])
    refusals, unknown = OwnRefusals(problems, lambda: now[0]), Reply(550, "no such user", "5.1.1")
    refusals.record(Client(OWN, 0), LOCAL_ERROR)
    assert problems.current() == []
    for number in range(50):
        refusals.record(Client(f"10.0.0.{number}", 0), unknown)
    assert [finding.level for finding in problems.current()] == [NOTE] * CLIENTS_MAX
    now[0] = SHOWN_S
    refusals.record(Client("10.0.0.49", 0), unknown)
    assert ["once" in finding.text for finding in problems.current()] == [True]


def test_a_written_default_applies_to_own_clients_and_is_a_change():
    plain = parse_section(Settings, {"node": {"name": "a"}, "listener": [{"limits": {"hops_max": 9}}]})
    written = {"limits": {"session_s_max": 7200}, "listener": [{"limits": {"hops_max": 9}}]}
    strict = parse_section(Settings, {"node": {"name": "a"}, **written})
    limits = [apply_own_defaults(it.limits.overridden_by(it.listener[0].limits)) for it in (plain, strict)]
    assert [it.session_s_max for it in limits] == [0, 7200]
    assert compare(plain, strict).live == ("limits.session_s_max",)
