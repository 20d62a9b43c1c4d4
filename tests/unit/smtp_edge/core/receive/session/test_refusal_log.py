"""Every refusal of a session is logged with its client, sender and recipient, and is passed on for searches."""

from pathlib import Path

from structlog.testing import capture_logs

from smtp_edge.core.receive.listeners.listener import SharedListenerOptions
from smtp_edge.envelope import RefusedMail
from smtp_edge.reply import Reply
from tests.support.parts.listening import HOSTNAME, QUEUE, chain_of, open_listener


async def test_refusals_of_the_syntax_check_of_sinks_and_of_the_queue_name_the_mail(tmp_path: Path) -> None:
    (tmp_path / "known").write_text("ann@example.org\n")
    sinks = chain_of(tmp_path, {"use": "recipients", "with": {"path": str(tmp_path / "known")}})
    kept: list[RefusedMail] = []
    shared = SharedListenerOptions(HOSTNAME, QUEUE, sinks=sinks, on_refusal=kept.append)
    with capture_logs() as events:
        async with open_listener(tmp_path, shared) as door:
            door.acceptor.answer = lambda _message: Reply(451, "no room", "4.3.0")
            client = await door.client()
            for line in (
                "MAIL FROM:<scanner>",
                "mail from: no brackets",
                "MAIL FROM:<bob@example.net>",
                "RCPT TO:<nobody@example.org>",
                "RCPT TO:<a@nowhere.test> NOTIFY=NEVER",
                "RCPT TO:<two@@example.org>",
                "DATA",
                "RCPT TO:<ann@example.org>",
            ):
                await client.say(line)
            await client.send(b"Subject: hi\r\n\r\n")
            await client.say("c2VjcmV0 c2VjcmV0")
            await client.say("AUTH PLAIN c2VjcmV0")
    refusals = [event for event in events if event["event"].endswith(".refused")]
    assert [(event["event"], event["reply"][:3], event["sender"], event["recipient"]) for event in refusals] == [
        ("mail.refused", "501", "scanner", ""),
        ("mail.refused", "501", "no brackets", ""),
        ("rcpt.refused", "550", "bob@example.net", "nobody@example.org"),
        ("rcpt.refused", "550", "bob@example.net", "a@nowhere.test"),
        ("rcpt.refused", "501", "bob@example.net", "two@@example.org"),
        ("data.refused", "554", "bob@example.net", ""),
        ("data.refused", "451", "bob@example.net", "ann@example.org"),
        ("command.refused", "500", "", ""),
        ("auth.refused", "503", "", ""),
    ]
    assert {event["client"] for event in refusals} == {"127.0.0.1"}
    assert "c2VjcmV0" not in str(events)
    assert [refused.stage for refused in kept] == ["mail", "mail", "rcpt", "rcpt", "rcpt", "data"]


async def test_a_refusal_that_ends_the_session_is_logged(tmp_path: Path) -> None:
    with capture_logs() as events:
        async with open_listener(tmp_path, limits={"refused_recipients_max": 1}) as door:
            client = await door.client()
            for line in ("MAIL FROM:<bob@example.net>", "RCPT TO:<a@nowhere.test>", "RCPT TO:<b@nowhere.test>"):
                await client.say(line)
    refusals = [(event["reply"][:3], event["recipient"]) for event in events if event["event"] == "rcpt.refused"]
    assert refusals == [("550", "a@nowhere.test"), ("421", "b@nowhere.test")]
