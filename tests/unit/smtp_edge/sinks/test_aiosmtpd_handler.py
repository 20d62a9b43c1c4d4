"""Handler classes of aiosmtpd as sinks. Where aiosmtpd's server is the reference, the same dialogue runs on both."""

import asyncio
import itertools
import mailbox
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import aiosmtpd
import pytest
from aiosmtpd import handlers
from aiosmtpd.smtp import MISSING, SMTP
from structlog.testing import capture_logs

from smtp_edge.config.settings import SinkSettings, SmartHostSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.core.receive.listeners.listener import SharedListenerOptions
from smtp_edge.sinks.api import Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkError
from smtp_edge.sinks.engine.loading import check_exits, load_sinks
from smtp_edge.sinks.testing import ask, deliver, running
from tests.support.parts.listening import HOSTNAME, QUEUE, RawClient, chain_of, open_listener

if TYPE_CHECKING:
    from decimal import Decimal

MAIL = b"Subject: x\r\n\r\n..dot\r\n"
MESSAGE = MAIL + b"."


def load(name, settings=None, **keys):
    use = name if ":" in name else f"{__name__}:{name}"
    return load_sinks([parse_section(SinkSettings, {"use": use, "name": "h", "with": settings or {}, **keys})])


@asynccontextmanager
async def relay(tmp_path, name, settings=None, **keys):
    use = name if ":" in name else f"{__name__}:{name}"
    chain = chain_of(tmp_path, {"use": use, "with": settings or {}, **keys})
    await chain.start()
    async with open_listener(tmp_path, SharedListenerOptions(HOSTNAME, QUEUE, sinks=chain)) as listener:
        yield listener


async def talk(client, *lines):
    """Return the last line of the reply to each line."""
    return [(await client.say(line if isinstance(line, str) else line.decode())).split("\n")[-1] for line in lines]


async def send(listener, *recipients, sender="sue@example.net"):
    """Send a message and return the replies to RCPT and to the final dot."""
    lines = f"MAIL FROM:<{sender}>", *(f"RCPT TO:<{address}>" for address in recipients), "DATA", MESSAGE
    _, *replies, _, last = await talk(await listener.client(), *lines)
    return [*replies, last]


def envelopes(listener):
    return [(m.envelope.sender, [r.address for r in m.envelope.recipients]) for m in listener.acceptor.messages]


# -- beside aiosmtpd's own server --------------------------------------------------------------------------------------


class Recorder:
    """Has every supported hook, and notes what each one is given."""

    def __init__(self, calls):
        self.calls = calls

    def note(self, hook, server, session, envelope, *arguments):
        session.count = getattr(session, "count", 0) + 1
        assert (server.session, server.envelope, server.event_handler) == (session, envelope, self)
        known = server.hostname, session.peer[0], session.host_name, session.extended_smtp, session.ssl, session.count
        self.calls.append((hook, arguments, known, session.authenticated, repr(sorted(vars(envelope).items()))))

    async def handle_HELO(self, server, session, envelope, hostname):
        self.note("HELO", server, session, envelope, hostname)
        session.host_name = None if hostname == "unset.test" else hostname
        return f"250 {server.hostname}"

    async def handle_EHLO(self, server, session, envelope, hostname, responses):
        self.note("EHLO", server, session, envelope, hostname, responses[0], responses[-1])
        if hostname == "bad.test":
            return ["550 go away"]
        session.host_name = hostname
        return responses

    async def handle_MAIL(self, server, session, envelope, address, mail_options):
        self.note("MAIL", server, session, envelope, address, mail_options)
        if address.startswith("default"):
            return MISSING
        if not address.startswith("unset"):
            envelope.mail_from, envelope.note = address, "kept until DATA"
        return "250 OK"

    async def handle_RCPT(self, server, session, envelope, address, rcpt_options):
        self.note("RCPT", server, session, envelope, address, rcpt_options)
        if address.startswith("later"):
            return "450 try later"
        if address.startswith("boom"):
            raise LookupError(address)
        envelope.rcpt_tos.append(address.replace("alias", "ann"))
        return b"250 OK"

    async def handle_DATA(self, server, session, envelope):
        self.note("DATA", server, session, envelope)
        return "554 5.7.1 no" if "spam@example.org" in envelope.rcpt_tos else "250 thanks"

    async def handle_exception(self, error):
        return "542 broken"


SUE, ANN = "MAIL FROM:<sue@example.net>", "RCPT TO:<ann@example.org>"
DIALOGUES = {
    "two messages": ["EHLO a.test", SUE, ANN, "DATA", MESSAGE, "MAIL FROM:<>", ANN, "DATA", MESSAGE],
    "HELO": ["HELO a.test", SUE, ANN, "RCPT TO:<bob@example.org>", "DATA", MESSAGE],
    "options": ["EHLO a.test", "MAIL FROM:<default@example.net> BODY=8BITMIME SMTPUTF8", ANN, "DATA", MESSAGE],
    "RSET": ["EHLO a.test", SUE, ANN, "RSET", SUE, "RCPT TO:<bob@example.org>", "DATA", MESSAGE],
    "refusals": ["EHLO a.test", SUE, "RCPT TO:<later@x.test>", "RCPT TO:<spam@example.org>", "DATA", MESSAGE],
    "an exception": ["EHLO a.test", SUE, "RCPT TO:<boom@example.org>", ANN],
    "another address": ["EHLO a.test", SUE, "RCPT TO:<alias@example.org>", "RCPT TO:<b@x.test>", "DATA", MESSAGE],
    "a refused name": ["EHLO bad.test", SUE, "EHLO a.test", SUE],
    "no host_name": ["HELO unset.test", SUE],
    "no mail_from": ["EHLO a.test", "MAIL FROM:<unset@example.net>", ANN],
}


@pytest.mark.parametrize("lines", DIALOGUES.values(), ids=DIALOGUES)
async def test_hooks_get_and_do_what_they_do_in_aiosmtpd(tmp_path, lines):
    expected, calls = [], []
    server = await asyncio.get_running_loop().create_server(
        lambda: SMTP(Recorder(expected), hostname=HOSTNAME, enable_SMTPUTF8=True), "127.0.0.1", 0
    )
    async with server:
        client = RawClient(*await asyncio.open_connection(*server.sockets[0].getsockname()))
        await client.reply()
        codes = [reply[:3] for reply in await talk(client, *lines, "QUIT")]
        client.close()
    async with relay(tmp_path, "Recorder", {"calls": calls}) as listener:
        client = await listener.dial()
        await client.reply()
        assert [reply[:3] for reply in await talk(client, *lines, "QUIT")] == codes
    assert calls == expected != []


async def test_sessions_do_not_share_their_state(tmp_path):
    calls = []
    async with relay(tmp_path, "Recorder", {"calls": calls}) as listener:
        first, second = await listener.client(), await listener.client()
        await talk(first, SUE, "RCPT TO:<alias@example.org>")
        await talk(second, "MAIL FROM:<tom@example.net>", "RCPT TO:<bob@example.org>", "DATA", MESSAGE)
        await talk(first, "DATA", MESSAGE)
        assert envelopes(listener) == [
            ("tom@example.net", ["bob@example.org"]),
            ("sue@example.net", ["ann@example.org"]),
        ]


# -- aiosmtpd's own handlers -------------------------------------------------------------------------------------------


class Subjects(handlers.Message):
    def __init__(self, seen):
        super().__init__()
        self.seen = seen

    def handle_message(self, message):
        self.seen.append((message["Subject"], message["X-MailFrom"], message["X-RcptTo"], message.get_payload()))


class LaterSubjects(handlers.AsyncMessage):
    def __init__(self, seen):
        super().__init__()
        self.seen = seen

    async def handle_message(self, message):
        await self.loop.run_in_executor(None, Subjects.handle_message, self, message)


@pytest.mark.parametrize("name", ["Subjects", "LaterSubjects"])
@pytest.mark.parametrize("decode_data", [False, True])
async def test_message_handlers_see_the_message_and_it_is_relayed_unchanged(tmp_path, name, decode_data):
    seen = []
    async with relay(tmp_path, name, {"seen": seen, "decode_data": decode_data}) as listener:
        await send(listener, "ann@example.org", "bob@example.org")
        assert listener.acceptor.bodies() == [MAIL]
    assert seen == [("x", "sue@example.net", "ann@example.org, bob@example.org", ".dot\r\n")]


@pytest.mark.parametrize(("settings", "stream"), [({}, "out"), ({"from_cli": ["stderr"]}, "err")])
async def test_debugging_prints_the_message(capsys, settings, stream):
    assert (await ask(load("aiosmtpd.handlers:Debugging", settings), b"Subject: x\r\n\r\nhello\r\n")).reply == ""
    assert "Subject: x\nX-Peer: ('192.0.2.1', 0)\n\nhello\n" in getattr(capsys.readouterr(), stream)


async def test_mailbox_keeps_a_copy_for_the_recipients_of_its_rule(tmp_path):
    settings = {"mail_dir": str(tmp_path / "box")}
    async with relay(tmp_path, "aiosmtpd.handlers:Mailbox", settings, rule="rcpt to=ann@*") as listener:
        await send(listener, "ann@example.org", "bob@example.org")
        await send(listener, "bob@example.org")
        assert len(listener.acceptor.messages) == 2
    assert [message["X-RcptTo"] for message in mailbox.Maildir(tmp_path / "box")] == ["ann@example.org"]


async def test_mailbox_delivers_stored_mail_and_is_not_asked_in_the_session(tmp_path):
    configured_sinks = load("aiosmtpd.handlers:Mailbox", {"mail_dir": str(tmp_path / "box"), "final_delivery": True})
    check_exits(configured_sinks, [SmartHostSettings(name="box", sink="h")])
    assert not (tmp_path / "box").exists(), "checking the configuration creates nothing"
    assert (await ask(configured_sinks, MAIL)).reply == ""
    async with running(configured_sinks[0].sink, tmp_path):
        assert await deliver(configured_sinks[0].sink, MAIL, sender="") == ("250 2.0.0 OK",)
    (message,) = mailbox.Maildir(tmp_path / "box")
    assert (message["X-MailFrom"], message["X-RcptTo"]) == ("<>", "recipient@example.org")


# -- statuses and addresses --------------------------------------------------------------------------------------------


class Says:
    def __init__(self, status):
        self.status = status

    async def handle_DATA(self, server, session, envelope):
        envelope.rcpt_tos.clear()
        return self.status


@pytest.mark.parametrize(
    ("status", "reply"),
    [
        ("250", ""),
        ("500 Could not process your message", "500 5.0.0 Could not process your message"),
        ("452 4.2.2 full", "452 4.2.2 full"),
        ("550 4.2.2 mixed", "550 5.0.0 mixed"),
        ("550-one\r\n550 5.7.1 two", "550 5.7.1 one two"),
        ("421 enough", "421 4.7.0 enough"),
        *((wrong, "451 4.3.0 local error in processing") for wrong in (None, 250, "", "OK", "354 go on", "250 a\nb")),
    ],
)
async def test_a_status_becomes_the_reply_and_anything_else_is_a_failure(status, reply):
    with capture_logs():
        outcome = await ask(load("Says", {"status": status}), MAIL)
    assert (outcome.reply, outcome.recipients) == (reply, () if reply else ("recipient@example.org",))


class Rewrites:
    async def handle_MAIL(self, server, session, envelope, address, mail_options):
        envelope.mail_from = address.replace("sue", "office")
        return "250 OK"

    async def handle_RCPT(self, server, session, envelope, address, rcpt_options):
        if not address.endswith("@example.org"):
            return "550 unknown domain"
        members = {"team@example.org": ["ann@example.org", "bob@example.org"], "nobody@example.org": []}
        envelope.rcpt_tos.extend(members.get(address, [address]))
        return "250 OK"


async def test_mail_is_relayed_with_the_addresses_that_the_hooks_chose(tmp_path):
    async with relay(tmp_path, "Rewrites") as listener:
        replies = await send(listener, "team@example.org", "nobody@example.org", "x@far.test")
        assert replies == ["250 2.1.5 Ok", "250 2.1.5 Ok", "550 5.0.0 unknown domain", "250 2.0.0 Ok: queued as Q1"]
        assert await send(listener, "nobody@example.org") == ["250 2.1.5 Ok", "503 5.5.1 no valid recipients"]
        await send(listener, "ann@example.org", sender="")
        assert envelopes(listener) == [
            ("office@example.net", ["ann@example.org", "bob@example.org"]),
            ("", ["ann@example.org"]),
        ]


class Broken:
    async def handle_EHLO(self, server, session, envelope, hostname, responses):
        raise LookupError

    async def handle_MAIL(self, server, session, envelope, address, mail_options):
        raise LookupError


@pytest.mark.parametrize(("on_failure", "reply"), [("tempfail", "451 4.3.0 local error in processing"), ("accept", "")])
async def test_an_exception_in_a_hook_is_a_failure_of_the_sink(on_failure, reply):
    with capture_logs():
        assert (await ask(load("Broken", on_failure=on_failure), MAIL)).reply == reply


class NewSender(Sink):
    async def data(self, message):
        message.set_sender("new@example.net")


async def test_a_hook_that_keeps_the_sender_does_not_undo_the_change_of_another_sink():
    outcome = await ask([ConfiguredSink("first", NewSender(), priority=1), *load("Rewrites")], MAIL)
    assert outcome.sender == "new@example.net"


class OldHello:
    async def handle_EHLO(self, server, session, envelope, hostname):
        session.host_name = hostname
        await server.push("250-XTRA")
        return "250 HELP"

    async def handle_QUIT(self, server, session, envelope):
        return "221 so long"


async def test_the_old_ehlo_hook_runs_and_an_ignored_hook_is_named_in_the_log():
    with capture_logs() as lines, pytest.warns(DeprecationWarning, match="5-argument"):
        assert (await ask(load("OldHello"), MAIL)).reply == ""
    assert [(line["event"], line["hook"]) for line in lines] == [("sink.hook_ignored", "handle_QUIT")]


class Guards(Says):
    async def handle_PROXY(self, server, session, envelope, proxy_data):
        return False


class Mechanism(Says):
    async def auth_NTLM(self, server, args):
        return False


@pytest.mark.parametrize(
    ("name", "settings", "words"),
    [
        ("Guards", {"status": ""}, "handle_PROXY would never be called, because .* `proxy_networks`"),
        ("Mechanism", {"status": ""}, "auth_NTLM would never be called, because the listener checks passwords"),
        ("aiosmtpd.handlers:Message", {}, "Message is abstract: use a subclass that has handle_message"),
        ("aiosmtpd.handlers:Sink", {}, "nor an aiosmtpd handler with handle_HELO"),
        ("aiosmtpd.handlers:Mailbox", {"folder": "x"}, "missing a required argument: 'mail_dir'"),
        ("Rewrites", {"final_delivery": True}, "final_delivery needs a handler with handle_DATA"),
        ("Rewrites", {"decode_data": "yes"}, "decode_data is true or false"),
        ("Rewrites", {"from_cli": []}, "from_cli is a list of words"),
    ],
)
def test_an_unsupported_handler_is_refused_with_the_reason(name, settings, words):
    with pytest.raises(SinkError, match=words):
        load(name, settings)


async def test_a_usage_error_of_from_cli_keeps_the_sink_from_starting():
    with pytest.raises(SinkError, match="does not start: Debugging usage"):
        await ask(load("aiosmtpd.handlers:Debugging", {"from_cli": ["file"]}), MAIL)


def test_a_handler_as_smart_host_is_refused_without_final_delivery():
    with pytest.raises(SinkError, match="add `final_delivery = true`"):
        check_exits(load("Says", {"status": ""}), [SmartHostSettings(name="box", sink="h")])


# -- the examples in aiosmtpd's manual, which is installed with it -----------------------------------------------------


def class_from_manual(page, name):
    lines = (Path(aiosmtpd.__file__).parent / "docs" / page).read_text("utf-8").split(f"class {name}:")[1].splitlines()
    body = itertools.takewhile(
        bool, (line.removeprefix("    ... ").removeprefix("    ...") or " " * bool(line) for line in lines[1:])
    )
    names = {"error_occurred": True}
    exec("\n".join([f"class {name}:", *body]), names)
    return names[name]


async def test_the_example_handler_of_the_manual(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(globals(), "Example", class_from_manual("controller.rst", "ExampleHandler"))
    async with relay(tmp_path, "Example") as listener:
        replies = await send(listener, "ann@example.net", "bob@example.com")
    assert replies == ["550 5.0.0 not relaying to that domain", "250 2.1.5 Ok", "250 2.0.0 Ok: queued as Q1"]
    assert "Message for ['bob@example.com']\nMessage data:\n\n> Subject: x\n>\n> .dot\n" in capsys.readouterr().out


async def test_the_migrated_handler_of_the_manual(monkeypatch):
    monkeypatch.setitem(globals(), "Custom", class_from_manual("migrating.rst", "CustomHandler"))
    assert (await ask(load("Custom"), MAIL)).reply == "500 5.0.0 Could not process your message"


class Priced:
    def __init__(self, price: Decimal) -> None:
        self.price = price

    async def handle_DATA(self, server, session, envelope):
        return f"550 It costs {self.price}"


async def test_a_handlers_annotation_may_have_a_name_that_only_a_type_checker_imports(tmp_path):
    async with relay(tmp_path, "Priced", {"price": 3}) as listener:
        assert (await send(listener, "ann@example.org"))[-1].endswith("It costs 3")
