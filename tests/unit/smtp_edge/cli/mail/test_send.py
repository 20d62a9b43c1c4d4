"""`send` against servers that answer as they are told: every reply is shown, and the exit code says how it went."""

import asyncio
import gc
import json
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from smtp_edge.cli import cli
from smtp_edge.core.queue.entry import DeliveryState, HistoryNote
from smtp_edge.core.queue.history_events import NoticeDetail
from smtp_edge.core.queue.old_rows import read_note
from smtp_edge.tools.submit import build_message
from tests.steady_loop import TidyLoop
from tests.support.parts.listening import write_certificate
from tests.support.servers.keeper import Keeper
from tests.unit.smtp_edge.admin.views import Served
from tests.unit.smtp_edge.core.queue.builders import build_end, build_new
from tests.unit.smtp_edge.core.send.servers import Script, SmtpServer, smtp_server
from tests.waiting import LIMIT_S


@contextmanager
def serving(script: Script | None = None, *, implicit: ssl.SSLContext | None = None) -> Iterator[SmtpServer]:
    """Run an SMTP server in a thread of its own, because the command blocks."""
    loop = TidyLoop()
    started = threading.Event()
    over = asyncio.Event()
    found: list[SmtpServer] = []

    async def serve() -> None:
        async with smtp_server(script, implicit=implicit) as server:
            found.append(server)
            started.set()
            await over.wait()

    thread = threading.Thread(target=loop.run_until_complete, args=(serve(),), daemon=True)
    thread.start()
    started.wait(LIMIT_S)
    try:
        yield found[0]
    finally:
        loop.call_soon_threadsafe(over.set)
        thread.join(LIMIT_S)
        loop.run_until_complete(loop.shutdown_asyncgens())
        loop.close()


def send(server: SmtpServer | None, *words: str) -> Result:
    where = ["--server", f"127.0.0.1:{server.port}"] if server is not None else []
    return CliRunner().invoke(cli, ["send", *words, *where])


def test_a_test_mail_is_submitted_and_every_reply_is_shown() -> None:
    with serving() as server:
        result = send(server, "ann@example.org", "--from", "sue@example.net", "--subject", "hello")
        assert result.exit_code == 0, result.output
        lines = [" ".join(line.split()) for line in result.stdout.splitlines()]
        assert lines == [
            "MAIL FROM:<sue@example.net> 250 2.1.0 Ok",
            "RCPT TO:<ann@example.org> 250 2.1.5 Ok",
            "the final dot 250 2.0.0 Ok: queued as X1",
        ]
        (body,) = server.seen.bodies
        assert b"Subject: hello\r\n" in body
        assert b"Message-ID: <" in body


def test_a_null_reverse_path_a_size_and_a_file_are_possible(tmp_path: Path) -> None:
    (tmp_path / "mail").write_bytes(b"Subject: mine\n\nmine\n")  # as files are here
    with serving() as server:
        assert send(server, "ann@example.org", "--from", "<>", "--size", "5000").exit_code == 0
        assert send(server, "ann@example.org", "--file", str(tmp_path / "mail")).exit_code == 0
        assert server.seen.said("MAIL")[0].upper().startswith("MAIL FROM:<>")
        assert 4900 < len(server.seen.bodies[0]) <= 5000
        assert server.seen.bodies[1] == b"Subject: mine\r\n\r\nmine\r\n"


@pytest.mark.slow
def test_a_message_is_padded_to_the_default_size_limit_of_a_listener() -> None:
    size = 50 << 20  # appending line by line would copy terabytes
    content, _ = build_message(b"", "sue@example.net", ["ann@example.org"], "large", size, "n.example")
    assert size - 72 < len(content) <= size
    assert content.endswith(b"\r\n" + b"x" * 70 + b"\r\n")


@pytest.mark.parametrize(
    ("script", "code"),
    [
        (Script(rcpt=lambda line: "550 5.1.1 nobody"), 1),
        (Script(rcpt=lambda line: "451 4.7.1 later"), 75),
        (Script(mail="452 4.3.1 insufficient system storage"), 75),
        (Script(final="554 5.6.0 no"), 1),
        (Script(final="451 4.3.0 later"), 75),
        (Script(rcpt=lambda line: "550 5.1.1 no" if "bob" in line else "250 2.1.5 Ok"), 1),
    ],
)
def test_a_refusal_is_shown_and_decides_the_exit_code(script: Script, code: int) -> None:
    with serving(script) as server:
        result = send(server, "ann@example.org", "bob@example.org")
        assert result.exit_code == code
        assert any(f" {reply} " in result.stdout for reply in (451, 452, 550, 554))


@pytest.mark.parametrize(("reply", "code"), [("451 4.3.0 later", 75), ("554 5.6.0 no", 1), ("250 2.0.0 what", 3)])
def test_no_reply_to_data_but_354_counts_as_success(reply: str, code: int) -> None:
    with serving(Script(data=reply)) as server:
        result = send(server, "ann@example.org")
        assert (result.exit_code, server.seen.bodies) == (code, [])
        assert reply in result.output


def test_addresses_beyond_ascii_and_lines_with_dots_arrive_as_they_were_given(tmp_path: Path) -> None:
    (tmp_path / "mail").write_bytes(b"Subject: x\n\n.\n.a")
    with serving(Script(final="250 2.0.0 gr\udcfc\udcdfe")) as server:
        result = send(server, "j\xf6rg@example.org", "--from", "sue@example.net", "--file", str(tmp_path / "mail"))
        assert result.exit_code == 0, result.output
        assert server.seen.commands[1:3] == ["MAIL FROM:<sue@example.net> SMTPUTF8", "RCPT TO:<j\xf6rg@example.org>"]
        assert server.seen.bodies == [b"Subject: x\r\n\r\n..\r\n..a\r\n"]


def test_an_address_beyond_ascii_is_not_sent_to_a_server_without_smtputf8() -> None:
    with serving(Script(keywords=())) as server:
        result = send(server, "j\xf6rg@example.org")
        assert (result.exit_code, server.seen.said("MAIL")) == (3, [])
        assert "does not offer SMTPUTF8" in result.stderr


def test_a_malformed_recipient_fails_permanently_and_the_others_get_the_message() -> None:
    with serving() as server:
        assert send(server, "a b@example.org", "ann@example.org").exit_code == 1
        assert server.seen.accepted == [("ann@example.org",)]


def test_a_refused_connection_exits_with_3_and_a_hint() -> None:
    with serving() as server:
        port = server.port
    result = CliRunner().invoke(cli, ["send", "ann@example.org", "--server", f"127.0.0.1:{port}"])
    assert result.exit_code == 3
    assert f"127.0.0.1:{port}: connection refused: is the node running and listening on this address?" in result.stderr


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        (("--server", "nonsense"), "'nonsense' is not HOST:PORT"),
        (("--server", "127.0.0.1:25", "--user", "sue"), "passwords are only sent over TLS"),
    ],
)
def test_invalid_options_are_a_usage_error(words: tuple[str, ...], sentence: str) -> None:
    result = CliRunner().invoke(cli, ["send", "ann@example.org", *words])
    assert result.exit_code == 2
    assert sentence in result.stderr


@pytest.fixture
def configure(tmp_path: Path) -> Callable[[int, str], Path]:
    """A configuration with a listener that has a certificate of nobody's authority."""

    def write(port: int, tls: str) -> Path:
        config = tmp_path / "node.toml"
        config.write_text(
            f'[node]\nname = "n"\nhostname = "n.example"\n[[listener]]\nlisten = "127.0.0.1:{port}"\ntls = "{tls}"\n'
            'certificate = "tls.pem"\n[[smart_host]]\nname = "a"\nhost = "a.example"\n'
            '[[route]]\nname = "default"\nvia = ["a"]\n'
        )
        return config

    return write


@pytest.fixture
def context(tmp_path: Path) -> ssl.SSLContext:
    """Provide a server's TLS context with the certificate that the file from `configure` names."""
    certificate, key, _ = write_certificate(tmp_path)
    (tmp_path / "tls.pem").write_bytes(certificate.read_bytes() + key.read_bytes())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "tls.pem")
    return context


@pytest.mark.parametrize("tls", ["starttls", "implicit"])
def test_the_local_listener_is_trusted_if_it_shows_the_configured_certificate(
    context: ssl.SSLContext, configure: Callable[[int, str], Path], tls: str
) -> None:
    script = Script(keywords=("STARTTLS",), context=context)
    with serving(script, implicit=context if tls == "implicit" else None) as server:
        config = configure(server.port, tls)
        result = CliRunner().invoke(cli, ["send", "ann@example.org", "--config", str(config)])
        assert result.exit_code == 0, result.output
        assert server.seen.said("MAIL")[0].endswith("FROM:<postmaster@n.example>")


@pytest.mark.parametrize("tls", ["starttls", "implicit"])
def test_the_socket_is_closed_although_the_server_is_slow_to_end_tls(
    context: ssl.SSLContext,
    configure: Callable[[int, str], Path],
    tls: str,
    monkeypatch: pytest.MonkeyPatch,
    recwarn: pytest.WarningsRecorder,
) -> None:
    command_ended = threading.Event()
    # The server's thread stands still from its reply to QUIT until the command has ended.
    close = asyncio.StreamWriter.close
    monkeypatch.setattr(asyncio.StreamWriter, "close", lambda writer: command_ended.wait(60) and close(writer))
    script = Script(keywords=("STARTTLS",), context=context)
    with serving(script, implicit=context if tls == "implicit" else None) as server:
        result = send(None, "ann@example.org", "--config", str(configure(server.port, tls)))
        command_ended.set()
    assert result.exit_code == 0, result.output
    del result  # its traceback would keep a leaked socket from the collector
    gc.collect()
    assert [str(warning.message) for warning in recwarn] == []


def test_json_has_every_reply_and_the_queue_id() -> None:
    with serving() as server:
        shown = json.loads(send(server, "ann@example.org", "--json").stdout)
        assert shown["queue_id"] == "X1"
        assert [reply["code"] for reply in shown["replies"]] == [250, 250, 250]


@pytest.mark.parametrize(
    ("end", "code", "text"),
    [
        (DeliveryState.RELAYED, 0, "relayed to smart host a"),
        (DeliveryState.FAILED, 1, "failed"),
        (None, 75, "it is on disk"),
    ],
)
def test_wait_shows_the_outcome_and_sets_the_exit_code(
    served: Served, end: DeliveryState | None, code: int, text: str
) -> None:
    stored = served.run(served.view.store.put(build_new(queue_id="Q1"), claim=end is not None))
    if end is not None:
        ended = build_end(stored.claims[0], end, hop="host:a" if end is DeliveryState.RELAYED else "", reply="250 ok")
        served.run(served.view.store.settle([ended]))
    with serving(Script(final="250 2.0.0 Ok: queued as Q1")) as server:
        result = send(server, "ann@example.org", "--wait", "--timeout", "0.1s", "--admin", served.address)
        assert result.exit_code == code
        assert text in result.stdout.splitlines()[-1]


@pytest.mark.parametrize(
    ("event", "detail", "code"),
    [
        ("bounced", str(NoticeDetail("Q2", ("failed",))), 1),
        ("bounced", str(NoticeDetail("Q2", ("failed", "relayed"))), 1),
        ("dropped", "the reverse-path is null: nobody is told", 1),
        ("bounced", str(NoticeDetail("Q2", ("delayed",))), 0),
    ],
)
def test_wait_reports_recipients_that_the_next_hop_refused_while_it_took_others(
    served: Served, event: str, detail: str, code: int
) -> None:
    stored = served.run(served.view.store.put(build_new(queue_id="Q1"), claim=True))
    ended = build_end(stored.claims[0], DeliveryState.RELAYED, hop="host:a", reply="250 ok")
    note = read_note(HistoryNote(datetime.now(UTC), event, detail=detail))
    served.run(served.view.store.settle([replace(ended, notes=(note,))]))
    with serving(Script(final="250 2.0.0 Ok: queued as Q1")) as server:
        result = send(server, "ann@example.org", "bob@example.org", "--wait", "--admin", served.address)
        assert result.exit_code == code
        assert ("failed for some recipients: see `smtpmesh queue show Q1`" in result.stdout) == bool(code)


def test_waiting_does_not_succeed_for_mail_that_another_relay_has_taken_over(served: Served) -> None:
    served.run(served.view.store.put(build_new(queue_id="Q1"), claim=False))
    served.run(served.view.store.give_up({"Q1": 1}, HistoryNote(datetime.now(UTC), "moved", detail="taken over by b")))
    with serving(Script(final="250 2.0.0 Ok: queued as Q1")) as server:
        result = send(server, "ann@example.org", "--wait", "--timeout", "0.3s", "--admin", served.address)
    assert (result.exit_code, result.stdout.splitlines()[-1].partition(":")[0]) == (75, "the outcome is not known")


def test_waiting_does_not_succeed_if_the_server_names_no_queue_id() -> None:
    with serving(Script(final="250 Ok")) as server:
        assert send(server, "ann@example.org", "--wait").exit_code == 75


ARCHIVED = (
    b"X-Envelope-To: ann@example.org\r\nX-Envelope-To: blind@example.org\r\nReturn-Path: <>\r\nTo: ann\r\n\r\nHi\r\n"
)


@pytest.mark.parametrize(
    ("words", "envelope"),
    [
        (["bob@example.org"], ["postmaster@localhost", "bob@example.org"]),
        (["--envelope"], ["", "ann@example.org", "blind@example.org"]),
        (["--envelope", "--from", "sue@example.net", "ann@example.org"], ["sue@example.net", "ann@example.org"]),
    ],
)
def test_an_archived_file_is_sent_without_its_envelope(tmp_path: Path, words: list[str], envelope: list[str]) -> None:
    (tmp_path / "a.eml").write_bytes(ARCHIVED)
    with Keeper() as server:
        assert send(server, "--file", str(tmp_path / "a.eml"), *words).exit_code == 0
    (kept,) = server.messages
    assert ([kept.sender, *kept.recipients], kept.data) == (envelope, b"To: ann\r\n\r\nHi\r\n")


@pytest.mark.parametrize(
    ("content", "words", "said"),
    [(ARCHIVED, [], "name a recipient"), (b"To: ann\n\nHi\n", ["--envelope"], "begins with X-Envelope-To")],
)
def test_recipients_are_never_guessed(tmp_path: Path, content: bytes, words: list[str], said: str) -> None:
    (tmp_path / "a.eml").write_bytes(content)
    result = send(None, "--file", str(tmp_path / "a.eml"), *words)
    assert (result.exit_code, said in result.stderr) == (2, True)


def test_via_needs_no_configuration_if_the_node_is_named(tmp_path: Path) -> None:
    result = send(None, "ann@example.org", "--via", "a", "--admin", f"unix:{tmp_path}/s", "--config", str(tmp_path))
    assert (result.exit_code, "node.toml" in result.stderr) == (3, False)
