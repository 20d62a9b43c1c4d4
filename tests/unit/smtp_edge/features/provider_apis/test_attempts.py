"""Attempts and probes at the four APIs, from the configuration to a server on loopback."""

import asyncio
import random
import socket
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from router.decision import OutcomeKind
from router.reading import About, Step
from smtp_edge.base.replies.reader import ReplyReader
from smtp_edge.config.sections.replies import ReplySettings, parse_phrase
from smtp_edge.features.provider_apis.provider import Response
from smtp_edge.features.provider_apis.results import find_wait_s
from smtp_edge.testing.ports import find_port
from tests.bench.fuzzers import api_fuzz
from tests.e2e.support.api_provider import Call, Fault, Provider
from tests.support.servers.certificates import issue, server_context
from tests.unit.smtp_edge.core.send.silences import Listener, shorten_patience
from tests.unit.smtp_edge.features.provider_apis.exits import open_exit

ANN, BOB, CAT = "ann@example.net", "bob@example.net", "cat@example.net"
MAIL = b"From: app@example.org\r\nTo: ann@example.net\r\n\r\n.caf\xe9\r\n"
PROTOCOLS = ("ses", "mailgun", "graph", "gmail")


@pytest.fixture
def provider() -> Iterator[Provider]:
    with Provider() as server:
        yield server


def aws(status: int, name: str, text: str = "no") -> Fault:
    return Fault(status, {"message": text}, {"x-amzn-ErrorType": f"{name}:http://example.org/"})


def error(status: int, name: str, text: str = "no") -> Fault:
    return Fault(status, {"error": {"code": name, "message": text, "errors": [{"reason": name}]}})


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("lines", [0, 100_000])
async def test_a_message_reaches_its_recipients_unchanged_and_nobody_in_its_bcc(
    tmp_path: Path, provider: Provider, protocol: str, lines: int
) -> None:
    content = MAIL + b".a line\r\n" * lines
    async with open_exit(tmp_path, provider.configure(protocol, tmp_path)) as api:
        result = await api.send(b"Bcc: eve@example.com\r\n" + content, ANN, BOB, prefix=b"Received: x\r\n")
    (call,) = provider.sent
    blind = b"Bcc: bob@example.net\r\n" if protocol in ("graph", "gmail") else b""
    assert (call.recipients, call.content) == ([ANN, BOB], blind + b"Received: x\r\n" + content)
    assert result.kind is OutcomeKind.ACCEPTED
    assert [it.text for it in result.replies] == ["Ok" if protocol == "graph" else "Ok: queued as provider-id-1"] * 2


@pytest.mark.parametrize(
    ("protocol", "fault", "expected"),
    [
        ("ses", aws(400, "SendingPausedException"), About.ACCOUNT),
        ("ses", Fault(400, {"__type": "a.b#Throttling", "Message": "no"}), About.RATE),
        ("ses", aws(400, "MessageRejected", "Email address is not verified."), About.SENDER),
        ("ses", aws(400, "MessageRejected", "Message contains a virus."), About.CONTENT),
        ("ses", aws(400, "BadRequestException"), About.UNKNOWN),
        ("ses", aws(403, "InvalidSignatureException"), OutcomeKind.LOGIN_REFUSED),
        ("mailgun", Fault(401, "Forbidden"), OutcomeKind.LOGIN_REFUSED),
        ("mailgun", Fault(400, {"message": "Domain a.org is not allowed to send"}), About.ACCOUNT),
        ("mailgun", Fault(200, "<html>"), OutcomeKind.IN_DOUBT),
        ("mailgun", Fault(400, "<html><body><h1>Bad Request</h1></body></html>"), About.UNKNOWN),
        ("ses", Fault(400, "the proxy has blocked this content"), About.UNKNOWN),
        ("mailgun", Fault(307, "", {"Location": "/token"}), OutcomeKind.HOP_TEMPFAIL),
        ("mailgun", Fault(420, {"message": "Domain a.org is not allowed to send"}), About.RATE),
        ("graph", error(403, "ErrorSendAsDenied"), About.SENDER),
        ("graph", error(404, "ErrorInvalidUser"), About.ACCOUNT),
        ("graph", error(400, "ErrorInvalidRecipients"), About.RECIPIENT),
        ("graph", Fault(503), OutcomeKind.HOP_TEMPFAIL),
        ("graph", Fault(503, "", {"Retry-After": "5"}), About.RATE),
        ("gmail", error(403, "userRateLimitExceeded"), About.RATE),
        ("gmail", error(400, "failedPrecondition"), About.ACCOUNT),
        ("gmail", Fault(500), OutcomeKind.IN_DOUBT),
        ("gmail", Fault(0), OutcomeKind.IN_DOUBT),
    ],
)
async def test_a_failure_is_read_and_the_request_is_not_repeated(
    tmp_path: Path, provider: Provider, protocol: str, fault: Fault, expected: About | OutcomeKind
) -> None:
    provider.faults = [fault]
    async with open_exit(tmp_path, provider.configure(protocol, tmp_path)) as api:
        result = await api.send(MAIL, ANN)
    assert (result.reading.about if result.reading else result.kind) is expected
    assert len(provider.calls) == 1


async def test_the_operators_reading_of_a_text_wins_and_a_repeated_secret_is_not_shown(
    tmp_path: Path, provider: Provider
) -> None:
    provider.faults = [Fault(403, {"message": "odd words\r\nfor dummy-secret"})]
    reader = ReplyReader([ReplySettings("sender", (parse_phrase("odd words"),))])
    async with open_exit(tmp_path, provider.configure("mailgun", tmp_path)) as api:
        result = await api.send(MAIL, ANN, reader=reader)
    assert (result.reading.about, result.reason) == (About.SENDER, "HTTP 403: odd words for (secret)")


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ("<html><head><TITLE>Access\r\ndenied</TITLE><style>h1 {}</style></head>", "HTTP 403: Access denied"),
        ("you sent Basic YXBpOmR1bW15LXNlY3JldA==", "HTTP 403: you sent Basic (secret)"),
    ],
)
async def test_the_page_of_a_proxy_is_shown_by_its_title_and_without_the_login(
    tmp_path: Path, provider: Provider, body: str, reason: str
) -> None:
    provider.faults = [Fault(403, body)]
    async with open_exit(tmp_path, provider.configure("mailgun", tmp_path)) as api:
        assert (await api.send(MAIL, ANN)).reason == reason


@pytest.mark.parametrize("form", ["http://ann:hunter2@{}", "ann:hunter2@{}", "http://ann:hunter2@{}x"])
async def test_https_proxy_needs_no_scheme_and_its_password_is_never_shown(
    tmp_path: Path, provider: Provider, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 407 Who are you\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    sections = provider.configure("mailgun", tmp_path).replace("http://", "https://")
    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as proxy, open_exit(tmp_path, sections) as api:
        monkeypatch.setenv("https_proxy", form.format(f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"))
        monkeypatch.setenv("no_proxy", "")
        monkeypatch.setattr("smtp_edge.base.runtime.http_client.is_loopback", lambda _: False)
        result = await api.send(MAIL, ANN)
    assert result.kind is OutcomeKind.CONNECT_FAILED
    assert result.reason.endswith("USER:PASSWORD@HOST:PORT" if form.endswith("x") else " answers 407")
    assert "hunter2" not in result.reason


@pytest.mark.parametrize(
    ("field", "text", "wait_s"),
    [
        ("7", "", 7),
        ("Thu, 01 Jan 2026 00:01:00 GMT", "", 60),
        ("", "limit exceeded, try again after Thu, 01 Jan 2026 00:02:00 UTC", 120),
        ("", "User-rate limit exceeded. Retry after 2026-01-01T00:03:00.000Z (Mail sending)", 180),
        ("soon", "Try again in 999999999 seconds", 86400),
        ("-1", "Retry after 2026-13-01T00:03:00Z", 0),
    ],
)
def test_the_wait_is_found_in_the_header_or_the_text(field: str, text: str, wait_s: float) -> None:
    assert find_wait_s(Response(429, {"retry-after": field}), text, datetime(2026, 1, 1, tzinfo=UTC)) == wait_s


@pytest.mark.slow
def test_damaged_messages_and_responses_raise_nothing() -> None:
    rng = random.Random(1)
    for _ in range(200):
        data = bytearray(rng.choice(api_fuzz.SEEDS))
        data[rng.randrange(len(data))] = rng.choice(b'"\\{}[]:,;<>@ \r\n\xff0')
        api_fuzz.one_input(bytes(data) + b" " * rng.randrange(4))


async def test_a_refused_token_is_replaced_once(tmp_path: Path, provider: Provider) -> None:
    provider.expired = {"Bearer token-1"}
    async with open_exit(tmp_path, provider.configure("graph", tmp_path)) as api:
        assert (await api.send(MAIL, ANN)).kind is OutcomeKind.ACCEPTED
        provider.expired |= {"Bearer token-2", "Bearer token-3"}
        assert (await api.send(MAIL, ANN)).kind is OutcomeKind.LOGIN_REFUSED
    assert (provider.tokens_count, len(provider.sent)) == (3, 1)


async def test_new_keys_are_used_once_the_file_is_whole(tmp_path: Path, provider: Provider) -> None:
    async with open_exit(tmp_path, provider.configure("ses", tmp_path)) as api:
        for text in ("aws_access_key_id = NEW\n", "aws_access_key_id = NEW\naws_secret_access_key = other\n"):
            (tmp_path / "ses.keys").write_text(text)
            await api.read_files()
            await api.send(MAIL, ANN)
    assert [call.headers["authorization"].split("=")[1].split("/")[0] for call in provider.sent] == ["AKID", "NEW"]


async def test_a_bad_recipient_does_not_take_the_others_with_it(tmp_path: Path, provider: Provider) -> None:
    provider.decide = lambda call: aws(400, "BadRequestException") if BOB in call.recipients else None
    async with open_exit(tmp_path, provider.configure("ses", tmp_path)) as api:
        first = await api.send(MAIL, ANN, BOB, CAT)
        second = await api.send(MAIL, BOB, CAT)
    assert (str(first.replies[0]), first.left_out) == ("250 2.0.0 Ok: queued as provider-id-1", (1, 2))
    assert ([reply.code for reply in second.replies], second.left_out) == ([554, 250], ())


async def test_a_new_mailgun_domain_gets_smaller_requests(tmp_path: Path, provider: Provider) -> None:
    refusal = Fault(403, {"message": "Domain a.org is not allowed to send large batches yet"})
    provider.decide = lambda call: refusal if len(call.recipients) > 2 else None
    async with open_exit(tmp_path, provider.configure("mailgun", tmp_path)) as api:
        result = await api.send(MAIL, ANN, BOB, CAT)
    assert (result.left_out, [call.recipients for call in provider.sent]) == ((1, 2), [[ANN]])


@pytest.mark.parametrize(
    ("content", "to", "envelope"),
    [
        (MAIL, [BOB], {}),
        (b"no field\r\n" + MAIL, [ANN], {}),
        (MAIL, [ANN, '"a,b"@example.net'], {}),
        (MAIL, [ANN], {"requiretls": True}),
    ],
)
async def test_a_message_that_the_api_cannot_carry_is_not_sent(
    tmp_path: Path, provider: Provider, content: bytes, to: list[str], envelope: dict[str, bool]
) -> None:
    sections = provider.configure("graph", tmp_path, 'recipients_max = 2\nother_recipients = "hide"')
    async with open_exit(tmp_path, sections) as api:
        result = await api.send(content, *to, envelope=envelope, last_resort=True)
    assert (result.unable, len(result.replies), provider.calls) == (True, len(to), [])


async def test_the_recipients_that_an_api_cannot_take_are_named(tmp_path: Path, provider: Provider) -> None:
    to = [ANN, '"a,b"@example.net', "café@example.net", "a@bücher.example"]
    async with open_exit(tmp_path, provider.configure("ses", tmp_path)) as api:
        assert (await api.send(MAIL, *to, envelope={"smtputf8": True})).unfit == {1, 2}


async def test_an_international_domain_is_converted(tmp_path: Path, provider: Provider) -> None:
    async with open_exit(tmp_path, provider.configure("ses", tmp_path)) as api:
        await api.send(MAIL, "a@bücher.example", envelope={"smtputf8": True})
    assert [call.recipients for call in provider.sent] == [["a@xn--bcher-kva.example"]]


async def test_the_last_byte_is_withheld_if_another_relay_has_the_message(tmp_path: Path, provider: Provider) -> None:
    async with open_exit(tmp_path, provider.configure("mailgun", tmp_path)) as api:
        result = await api.send(MAIL, ANN, is_own=lambda: False)
    assert (result.kind, provider.calls) == (OutcomeKind.CANCELLED, [])


async def test_a_sent_message_is_awaited_although_the_hop_is_down_until_the_node_stops(
    tmp_path: Path, provider: Provider
) -> None:
    arrived, ended = threading.Event(), threading.Event()

    def hang(_: Call) -> None:
        arrived.set()
        ended.wait(30)

    provider.decide = hang
    async with open_exit(tmp_path, provider.configure("mailgun", tmp_path)) as api:
        attempt = asyncio.create_task(api.send(MAIL, ANN))
        await asyncio.to_thread(arrived.wait, 30)
        api.client.forget(api.target.hop)
        assert api.client.awaits_verdicts
        api.client.give_up_verdicts("stopped")
        result = await attempt
    ended.set()
    assert (result.kind, result.reason) == (OutcomeKind.IN_DOUBT, "no response to the message: stopped")


async def test_a_closed_port_is_a_failure_to_connect(tmp_path: Path, provider: Provider) -> None:
    sections = provider.configure("mailgun", tmp_path).replace(provider.url, f"http://127.0.0.1:{find_port(set())}")
    async with open_exit(tmp_path, sections) as api:
        kinds = {(await api.send(MAIL, ANN)).kind, (await api.client.probe(api.target)).kind}
    assert kinds == {OutcomeKind.CONNECT_FAILED}


@pytest.mark.parametrize(("trusted", "kind"), [(True, OutcomeKind.ACCEPTED), (False, OutcomeKind.TLS_FAILED)])
async def test_the_certificate_is_verified(tmp_path: Path, trusted: bool, kind: OutcomeKind) -> None:
    authority = issue("authority", ca=True)
    (tmp_path / "ca.crt").write_bytes((authority if trusted else issue("other", ca=True)).pem)
    context = server_context(issue("api", authority, names=("localhost",)).write(tmp_path / "server.pem"))
    with Provider(context) as provider:
        sections = provider.configure("mailgun", tmp_path, 'tls_ca = "ca.crt"').replace("127.0.0.1", "localhost")
        async with open_exit(tmp_path, sections) as api:
            assert (await api.send(MAIL, ANN)).kind is kind


@pytest.mark.parametrize(
    ("account", "kind", "limits"),
    [
        (Fault(200, {"SendQuota": {"MaxSendRate": 14.0, "Max24HourSend": -1}}), "accepted", ["14 recipients/second"]),
        (Fault(200, {"SendingEnabled": False}), "hop-tempfail", []),
        (aws(403, "AccessDeniedException"), "accepted", []),
        (aws(403, "UnrecognizedClientException"), "login-refused", []),
    ],
)
async def test_a_probe_of_ses_reads_the_account(
    tmp_path: Path, provider: Provider, account: Fault, kind: str, limits: list[str]
) -> None:
    provider.account = account
    async with open_exit(tmp_path, provider.configure("ses", tmp_path)) as api:
        assert (await api.client.probe(api.target)).kind == kind
    assert [str(limit) for reported in api.limits for limit in reported] == limits


@pytest.mark.usefixtures("steady_monotonic")
@pytest.mark.parametrize(
    ("protocol", "scheme", "step"),
    [("mailgun", "https", Step.CONNECT), ("ses", "http", Step.AUTH), ("mailgun", "http", Step.REQUEST)],
)
async def test_a_message_leaves_a_silent_api_only_before_its_last_byte(
    tmp_path: Path, provider: Provider, monkeypatch: pytest.MonkeyPatch, protocol: str, scheme: str, step: Step
) -> None:
    shorten_patience(monkeypatch)
    listener = Listener()
    can_leave = step is not Step.REQUEST
    with socket.create_server(("127.0.0.1", 0)) as deaf:
        url = f"{scheme}://127.0.0.1:{deaf.getsockname()[1]}"
        async with open_exit(tmp_path, provider.configure(protocol, tmp_path).replace(provider.url, url)) as api:
            attempt = asyncio.create_task(api.send(MAIL, ANN, on_silence=listener))
            await listener.wait(1 if can_leave else 2)
            api.client.give_up_verdicts("stopped")
            result = await attempt
    assert listener.steps == {(step, can_leave)}
    assert result.kind is (OutcomeKind.TIMEOUT if can_leave else OutcomeKind.IN_DOUBT)
    assert bool(result.silence) is can_leave
