"""Unknown recipients are refused at RCPT, by a file or by the mail store."""

import asyncio
import ssl
from pathlib import Path

import pytest

from smtp_edge.base.smtp.aiosmtpd_names import SMTP
from smtp_edge.features.builtin_sinks.recipients.confirmed import CONFIRMED_S, ConfirmedAddresses
from smtp_edge.features.builtin_sinks.recipients.sink import Recipients
from smtp_edge.features.builtin_sinks.recipients.store import UNKNOWN_S, AnswerCache
from smtp_edge.sinks.testing import ask, running
from tests.support.servers.certificates import issue, server_context
from tests.unit.smtp_edge.core.send.servers import Script, smtp_server
from tests.waiting import until

MAIL = b"Subject: x\r\n\r\nx\r\n"


async def reply_to(sink: Recipients, address: str, *, stranger: bool = False) -> str:
    return (await ask(sink, MAIL, recipients=[address], stranger=stranger)).reply


async def test_the_store_is_asked_once_for_each_address() -> None:
    script = Script(rcpt=lambda line: "250 2.1.5 Ok" if "ann@" in line.lower() else "550 5.1.1 unknown")
    async with smtp_server(script) as server:
        sink = Recipients(ask=f"127.0.0.1:{server.port}")
        for _ in range(2):
            assert await reply_to(sink, "Ann@example.org") == ""
            assert (await reply_to(sink, "nobody@example.org")).startswith("550 5.1.1 no such user")
        assert server.seen.said("RCPT") == ["RCPT TO:<Ann@example.org>", "RCPT TO:<nobody@example.org>"]
        assert server.seen.said("DATA") == []
        await until(lambda: len(server.seen.said("QUIT")) == 2)


@pytest.mark.parametrize(
    "script",
    [
        Script(rcpt=lambda _line: "451 4.3.0 later"),
        Script(rcpt=lambda _line: "554 5.7.1 relay access denied"),
        Script(rcpt=lambda _line: "550 5.1.7 <>: Sender address rejected"),
        Script(rcpt=lambda _line: "550 5.1.8 <>: Sender address rejected"),
        Script(rcpt=lambda _line: "552 5.2.2 mailbox is full"),
        Script(greeting="421 4.3.2 busy"),
    ],
)
async def test_mail_waits_for_a_store_that_cannot_say(script: Script) -> None:
    async with smtp_server(script) as server:
        assert await reply_to(Recipients(ask=f"127.0.0.1:{server.port}"), "ann@example.org") == ""


@pytest.mark.parametrize(
    ("script", "reply", "fault"),
    [
        (Script(rcpt=lambda _line: "451 4.3.0 later"), "450", ""),
        (Script(greeting="421 4.3.2 busy"), "450", ""),
        (Script(greeting="554 5.7.1 go away"), "", "answers a connection with 554"),
        (Script(rcpt=lambda _line: "554 5.7.1 relay access denied"), "", "answers RCPT with 554 5.7.1"),
        (Script(rcpt=lambda _line: "552 5.2.2 mailbox is full"), "", ""),
    ],
)
async def test_a_stranger_must_come_later_unless_the_store_refuses_the_question(
    script: Script, reply: str, fault: str
) -> None:
    async with smtp_server(script) as server:
        sink = Recipients(ask=f"127.0.0.1:{server.port}")
        assert (await reply_to(sink, "ann@example.org", stranger=True))[:3] == reply
        assert [fault in text for text in sink.list_faults()] == [True] * bool(fault)
        backup = Recipients(ask=f"127.0.0.1:{server.port}", unverified="accept")
        assert await reply_to(backup, "ann@example.org", stranger=True) == ""


async def test_a_new_process_knows_the_addresses_that_the_store_has_confirmed_and_not_denied(tmp_path: Path) -> None:
    known = ["ann@", "bob@"]

    def answer(line: str) -> str:
        return "250 Ok" if any(name in line for name in known) else "550 5.1.1 unknown" if known else "451 later"

    async def offer(port: int) -> list[str]:
        async with running(sink := Recipients(ask=f"127.0.0.1:{port}"), tmp_path):
            return [(await reply_to(sink, f"{name}@example.org", stranger=True))[:3] for name in ("ann", "bob", "cy")]

    async with smtp_server(Script(rcpt=answer)) as server:
        assert await offer(server.port) == ["", "", "550"]
        known.pop()
        assert await offer(server.port) == ["", "550", "550"]
        known.pop()
        assert await offer(server.port) == ["", "450", "450"]


def test_confirmations_expire_are_bounded_and_outlive_a_damaged_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smtp_edge.features.builtin_sinks.recipients.confirmed.ADDRESSES_MAX", 2)
    (tmp_path / "file").write_text("no database " * 20)
    confirmed = ConfirmedAddresses(tmp_path / "file")
    assert not confirmed.contains("a", 0)
    for address in "abc":
        confirmed.add(address, 0)
    assert [confirmed.contains(address, CONFIRMED_S - 1) for address in "abc"] == [False, True, True]
    assert not confirmed.contains("c", CONFIRMED_S)


async def test_the_reply_of_microsoft_365_shows_an_unknown_user() -> None:
    async with smtp_server(Script(rcpt=lambda _line: "550 5.4.1 Recipient address rejected: Access denied")) as server:
        assert (await reply_to(Recipients(ask=f"127.0.0.1:{server.port}"), "ann@example.org")).startswith("550 5.1.1")


async def test_an_unclear_refusal_stands_only_while_the_store_accepts_a_known_address() -> None:
    known = ["ann@"]
    script = Script(rcpt=lambda line: "250 Ok" if any(name in line for name in known) else "550 5.7.1 no")
    async with smtp_server(script) as server:
        sink = Recipients(ask=f"127.0.0.1:{server.port}")
        replies = [await reply_to(sink, f"{name}@example.org") for name in ("first", "ann", "gone")]
        known.clear()
        replies.append(await reply_to(sink, "bob@example.org"))
    assert [reply[:3] for reply in replies] == ["", "", "550", ""]


async def test_a_file_is_complete_for_the_domains_in_it(tmp_path: Path) -> None:
    file = tmp_path / "recipients"
    file.write_text("# valid\nAnn@example.org\na#b@example.org  OK\n@example.net  # all\n")
    sink = Recipients(str(file))
    valid = ["ann@example.org", "A#b@Example.org", "x@example.net", "x@example.com"]
    assert [await reply_to(sink, name) for name in valid] == [""] * 4
    for name in ("bob@example.org", "ann+news@example.org", "b@example.org"):
        assert (await reply_to(sink, name)).startswith("550 5.1.1")


async def test_details_are_recognised_where_the_operator_wants_it(tmp_path: Path) -> None:
    (tmp_path / "recipients").write_text("ann@example.org\n+sales@example.org\n")
    sink = Recipients(str(tmp_path / "recipients"), plus="+")
    names = ["ann+news@example.org", "ann@example.org", "+sales@example.org", "bob+ann@example.org", "+@example.org"]
    assert [(await reply_to(sink, name))[:3] for name in names] == ["", "", "", "550", "550"]


async def test_a_changed_file_applies_at_once_and_a_mistake_leaves_what_was_there(tmp_path: Path) -> None:
    file = tmp_path / "recipients"
    file.write_text("ann@example.org\n")
    sink = Recipients(str(file))
    for text, replies in (
        ("bob@example.org\n", ["550", ""]),
        ("ann@example.org\nbob\n", ["550", ""]),
        (None, ["550", ""]),
        ("ann@example.org\nbob@example.org\n", ["", ""]),
    ):
        file.unlink() if text is None else file.write_text(text)
        found = [(await reply_to(sink, name))[:3] for name in ("ann@example.org", "bob@example.org")]
        assert found == replies, text


def test_an_unknown_address_is_asked_again_soon() -> None:
    cache = AnswerCache()
    cache.add("bob@example.org", valid=False, now=0)
    assert cache.find("bob@example.org", UNKNOWN_S - 1) is False
    assert cache.find("bob@example.org", UNKNOWN_S) is None


class OnlyAnn:
    """The handler of a mail store with one user."""

    async def handle_RCPT(self, server, session, envelope, address, options) -> str:
        return "250 OK" if address == "ann@example.org" else "550 5.1.1 no such user"


async def ask_store_with_tls(context: ssl.SSLContext) -> tuple[list[str], list[str]]:
    """Return the codes for a known and an unknown user of a store that demands STARTTLS, and the sink's faults."""
    sessions = []

    def serve() -> SMTP:
        sessions.append(SMTP(OnlyAnn(), hostname="store.test", tls_context=context, require_starttls=True))
        return sessions[-1]

    async with await asyncio.get_running_loop().create_server(serve, "127.0.0.1", 0) as server:
        sink = Recipients(ask=f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        replies = [await reply_to(sink, f"{name}@example.org", stranger=True) for name in ("ann", "nobody")]
        await until(lambda: all(session._handler_coroutine.done() for session in sessions))
    return [reply[:3] for reply in replies], list(sink.list_faults())


async def test_a_store_that_demands_starttls_is_asked_over_tls(tmp_path: Path) -> None:
    context = server_context(issue("store.test").write(tmp_path / "store.pem"))
    assert await ask_store_with_tls(context) == (["", "550"], [])


async def test_a_store_whose_demanded_tls_fails_still_gets_its_mail() -> None:
    codes, (fault,) = await ask_store_with_tls(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))  # it has no certificate
    assert codes == ["", ""]
    assert "answers MAIL with 530" in fault
