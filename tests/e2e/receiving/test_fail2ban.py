"""The shipped fail2ban filter, run by the real fail2ban-regex on the log of sessions with hostile clients."""

import os
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from structlog.testing import capture_logs

from smtp_edge.base.monitoring.log_formats import JsonFormat, LineFormat, TextFormat
from smtp_edge.core.receive.session.auth import UNAVAILABLE, WRONG, PasswordCheck
from smtp_edge.core.receive.session.refusal_log import log_refusal
from smtp_edge.envelope import Client
from smtp_edge.reply import Reply
from tests.conftest import PEERS, TESTS, find_command

pytestmark = pytest.mark.peer("fail2ban-regex")
FILTER = TESTS.parent / "deploy" / "fail2ban" / "smtpmesh.conf"
AT = 1_790_000_000.0
VICTIM = "203.0.113.9"
DENIED = Reply(550, "relaying denied", "5.7.1")
SYSLOG = "Sep 21 14:13:20 mx1 smtpmesh[712]: "


def refuse(address: str, line: str, reply: Reply, *, helo: str = "pc", user: str = "") -> None:
    options = SimpleNamespace(on_refusal=lambda _refused: None)
    state = SimpleNamespace(
        client=Client(address, helo=helo, user=user), transaction=None, options=options, is_own=False
    )
    log_refusal(cast("Any", state), line.encode(), reply)


def fail_login(address: str, user: str, reply: Reply = WRONG) -> None:
    PasswordCheck._refuse(cast("Any", None), reply, "wrong user or password", user, Client(address))


def render(events: list[Any], form: LineFormat) -> list[str]:
    texts = [form.render(event.pop("log_level"), event, AT) for event in map(dict, events)]
    return [line for text in texts for line in text.split("\n")]


def forge_lines() -> list[str]:
    """Return the lines that would ban `VICTIM`, whole and in parts, in every format."""
    with capture_logs() as events:
        refuse(VICTIM, "RCPT TO:<a@example.org>", DENIED)
        fail_login(VICTIM, "sue")
    lines = render(events, TextFormat("mx1")) + render(events, JsonFormat("mx1"))
    parts = [f"x client={VICTIM} user= reply='550 no'", f'x", "client": "{VICTIM}", "event": "rcpt.refused']
    return [start + text for text in lines + parts for start in ("", "\n", "\r", "\u2028", f"\n{SYSLOG}")]


def find_banned(folder: Path, lines: list[str], mode: str) -> list[str]:
    (folder / "log").write_text("\n".join(lines) + "\n")
    libraries = {"PYTHONPATH": str(PEERS / "fail2ban/usr/lib/python3/dist-packages")}
    command = [str(find_command("fail2ban-regex")), "-o", "ip", "log", f"{FILTER}[mode={mode}]"]
    done = subprocess.run(command, cwd=folder, env=os.environ | libraries, capture_output=True, text=True, check=True)
    return done.stdout.split()


@pytest.mark.parametrize("form", [TextFormat, JsonFormat])
def test_wrong_passwords_and_refused_strangers_count(folder: Path, form: type[LineFormat]) -> None:
    with capture_logs() as events:
        fail_login("192.0.2.1", "sue")
        refuse("2001:db8::2", "RCPT TO:<a@example.org>", DENIED)
        refuse("192.0.2.3", "MAIL FROM:<scanner>", Reply(501, "bad address syntax", "5.1.3"))
        refuse("192.0.2.4", "RCPT TO:<a@example.org>", Reply(450, "greylisted", "4.7.1"))
        refuse("192.0.2.5", "RCPT TO:<a@example.org>", DENIED, user="sue")
        fail_login("192.0.2.6", "sue", UNAVAILABLE)
        refuse("192.0.2.7", "RCPT TO:<a@example.org>", Reply(503, "MAIL first", "5.5.1"))
    lines = [prefix + line for prefix in ("", SYSLOG) for line in render(events, form("mx1"))]
    assert find_banned(folder, lines, "normal") == ["192.0.2.1", "2001:db8::2"] * 2
    assert find_banned(folder, lines, "aggressive") == ["192.0.2.1", "2001:db8::2", "192.0.2.3"] * 2


@pytest.mark.parametrize("form", [TextFormat, JsonFormat])
def test_no_text_of_a_client_bans_another_address(folder: Path, form: type[LineFormat]) -> None:
    forged = forge_lines()
    with capture_logs() as events:
        for text in forged:
            refuse("192.0.2.1", f"RCPT TO:<{text}>", DENIED, helo=text)
            refuse("192.0.2.1", f"MAIL FROM:{text}", Reply(550, f"a sink repeats {text}", "5.7.1"))
            fail_login("192.0.2.1", text)
    events += [{"event": "sink.failed", "log_level": "error", "exc_info": ValueError(text)} for text in forged]
    lines = [prefix + line for prefix in ("", SYSLOG) for line in render(events, form("mx1"))]
    assert find_banned(folder, lines, "aggressive") == ["192.0.2.1"] * 6 * len(forged)
