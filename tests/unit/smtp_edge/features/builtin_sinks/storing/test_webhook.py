"""What the webhook's endpoint may answer and what that means, and which URLs and secrets are taken."""

import asyncio
import base64
import hashlib
import hmac
import json
import re
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import web

from smtp_edge.config.load import load_configuration
from smtp_edge.features.builtin_sinks.webhook import EventWebhook, Webhook, WebhookAnswer, build_id, decide, parse_url
from smtp_edge.reply import Reply
from smtp_edge.sinks.api import Quarantine
from smtp_edge.sinks.engine.chain import SinkError
from smtp_edge.sinks.engine.loading import load_sinks
from smtp_edge.sinks.testing import running
from tests.closed_port import closed_port
from tests.conftest import PEERS
from tests.unit.smtp_edge.features.builtin_sinks.deliveries import RECEIVED, build_delivery
from tests.unit.smtp_edge.features.builtin_sinks.page import PATH

MAIL = b"Subject: x\r\n\r\nhello\r\n.dot\r\n"
SECRET = b"0123456789abcdef"
LIBRARY = PEERS / "standardwebhooks" / "bin" / "python"
NOW = 1_764_000_000.0
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@asynccontextmanager
async def endpoint(handler: Handler) -> AsyncIterator[str]:
    server = web.Server(handler)
    runner = web.ServerRunner(server, shutdown_timeout=0)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}/hook?x=1"
    finally:
        await runner.cleanup()


@asynccontextmanager
async def webhook(url: str, tmp_path: Path, **settings: object) -> AsyncIterator[Webhook]:
    (tmp_path / "secret").write_bytes(b"whsec_" + base64.b64encode(SECRET) + b"\n")
    sink = Webhook(url, str(tmp_path / "secret"), now=lambda: NOW, **settings)  # type: ignore[arg-type]
    await sink.start()
    try:
        yield sink
    finally:
        await sink.stop()


async def test_one_post_for_each_recipient_signed_and_whole(tmp_path: Path) -> None:
    seen: list[tuple[web.Request, bytes]] = []

    async def take(request: web.Request) -> web.Response:
        seen.append((request, await request.read()))
        return web.Response(status=202)

    async with endpoint(take) as url, webhook(url, tmp_path) as sink:
        answers = await sink.deliver(await build_delivery(MAIL, "ann@example.org", "bob@example.org"))
    assert [str(answer) for answer in answers] == ["250 2.0.0 delivered"] * 2
    assert [request.headers["Idempotency-Key"] for request, _ in seen] == [
        build_id("node/Q1/0/ann@example.org"),
        build_id("node/Q1/0/bob@example.org"),
    ]
    request, body = seen[0]
    assert (request.path_qs, request.headers["Content-Length"]) == ("/hook?x=1", str(len(body)))
    assert "Transfer-Encoding" not in request.headers
    signed = build_id("node/Q1/0/ann@example.org").encode() + b".1764000000." + body
    digest = base64.b64encode(hmac.new(SECRET, signed, hashlib.sha256).digest()).decode()
    assert request.headers["Webhook-Signature"] == f"v1,{digest}"
    boundary = request.headers["Content-Type"].removeprefix("multipart/form-data; boundary=").encode()
    assert body == (
        b"--" + boundary + b'\r\nContent-Disposition: form-data; name="envelope"\r\n'
        b"Content-Type: application/json\r\n\r\n"
        b'{"queue_id": "Q1", "sender": "sender@example.net", "recipient": "ann@example.org", '
        b'"received_at": "2026-11-25T12:00:00Z", "attempts": 0, "client": "192.0.2.1 client.test", '
        b'"original_recipient": "ann@example.org"}\r\n'
        b"--" + boundary + b'\r\nContent-Disposition: form-data; name="message"; filename="message.eml"\r\n'
        b"Content-Type: message/rfc822\r\n\r\n" + RECEIVED + MAIL + b"\r\n--" + boundary + b"--\r\n"
    )


@pytest.mark.parametrize(
    ("status", "refused", "answer"),
    [
        (200, "quarantine", Reply(250, "delivered", "2.0.0")),
        (204, "bounce", Reply(250, "delivered", "2.0.0")),
        (302, "bounce", Reply(451, "the endpoint answered 302", "4.3.2")),
        (408, "bounce", Reply(451, "the endpoint answered 408", "4.3.0")),
        (425, "bounce", Reply(451, "the endpoint answered 425", "4.3.2")),
        (429, "bounce", Reply(451, "the endpoint answered 429", "4.3.2")),
        (500, "bounce", Reply(451, "the endpoint answered 500", "4.3.0")),
        (503, "bounce", Reply(451, "the endpoint answered 503", "4.3.2")),
        (400, "bounce", Reply(550, "the endpoint answered 400", "5.7.1")),
        (404, "quarantine", Quarantine("the endpoint answered 404 why")),
    ],
)
def test_the_http_status_decides_the_delivery_result(status: int, refused: str, answer: Reply | Quarantine) -> None:
    assert decide(WebhookAnswer(status, "why"), refused) == answer


async def test_an_endpoint_that_wants_a_pause_gets_it_and_the_others_are_not_asked(tmp_path: Path) -> None:
    asked: list[str] = []

    async def take(request: web.Request) -> web.Response:
        asked.append(request.headers["Idempotency-Key"])
        return web.Response(status=429, headers={"Retry-After": "9" * 20})

    async with endpoint(take) as url, webhook(url, tmp_path) as sink:
        first = await sink.deliver(await build_delivery(MAIL, "ann@example.org", "bob@example.org"))
        (second,) = await sink.deliver(await build_delivery(MAIL, "carol@example.org"))
    assert [str(answer) for answer in first] == ["451 4.3.2 the endpoint answered 429"] * 2
    assert isinstance(second, Reply)
    assert 0 < int(second.text.removeprefix("the endpoint wants to be asked again in ").removesuffix(" s")) <= 3600
    assert asked == [build_id("node/Q1/0/ann@example.org")]


async def post_events(tmp_path, statuses, batch_max):
    """Post an event for each status, of which a request gets the highest. Return the reply codes and the bodies."""
    bodies = []

    async def answer(request):
        bodies.append(await request.json())
        events = bodies[-1] if isinstance(bodies[-1], list) else bodies[-1:]
        return web.Response(status=max(event["status"] for event in events))

    (tmp_path / "secret").write_bytes(b"whsec_" + base64.b64encode(SECRET))
    lines = [json.dumps({"id": f"e{number}", "status": status}) for number, status in enumerate(statuses)]
    text = "\r\n".join(["Content-Type: application/jsonl", "", *lines, ""]).encode()
    delivery = await build_delivery(text, *(f"{number}@events.0" for number in range(len(lines))))
    async with endpoint(answer) as url:
        sink = EventWebhook(delivery.client, url, str(tmp_path / "secret"), 30, "", False, 1, batch_max=batch_max)
        async with running(sink, tmp_path):
            return [reply.code for reply in await sink.deliver(delivery)], bodies


@pytest.mark.parametrize(
    ("statuses", "codes", "sizes"),
    [
        ([200] * 4, [250] * 4, [1, 3]),
        ([200, 400, 200], [250, 451, 250], [1, 1, 1, 3]),
        ([200, 500, 200], [250, 451, 250], [1, 1, 1, 3]),
        ([503] * 3, [451] * 3, [3]),
    ],
)
async def test_events_travel_in_arrays_and_a_bad_one_holds_up_no_other(tmp_path, statuses, codes, sizes):
    replies, bodies = await post_events(tmp_path, statuses, batch_max=3)
    assert (replies, sorted(map(len, bodies))) == (codes, sizes)
    assert all(isinstance(body, list) for body in bodies)


async def test_without_batches_each_event_is_a_request(tmp_path):
    assert await post_events(tmp_path, [200], batch_max=1) == ([250], [{"id": "e0", "status": 200}])


async def test_a_delivered_message_pauses_nothing(tmp_path: Path) -> None:
    async def take(request: web.Request) -> web.Response:
        return web.Response(status=202, headers={"Retry-After": "60"})

    async with endpoint(take) as url, webhook(url, tmp_path) as sink:
        answers = await sink.deliver(await build_delivery(MAIL, "ann@example.org", "bob@example.org"))
    assert [str(answer) for answer in answers] == ["250 2.0.0 delivered"] * 2


VERIFY = """
import base64, json, sys
from standardwebhooks.webhooks import Webhook
given = json.load(sys.stdin)
Webhook(given["secret"]).verify(base64.b64decode(given["body"]), given["headers"], json_parse=False)
"""


@pytest.mark.slow
@pytest.mark.skipif(not LIBRARY.exists(), reason="needs standardwebhooks (deploy/run.py test installs it)")
@pytest.mark.parametrize("prefix", ["whsec_", "", "whsec_MDEyMzQ1Njc4OWFiY2RlZg== whsec_"])
async def test_the_library_of_standard_webhooks_verifies_a_post(tmp_path: Path, prefix: str) -> None:
    seen: list[dict[str, object]] = []
    secret = base64.b64encode(b"another secret of 32 bytes......").decode()

    async def take(request: web.Request) -> web.Response:
        body = base64.b64encode(await request.read()).decode()
        seen.append({"secret": secret, "body": body, "headers": dict(request.headers)})
        return web.Response()

    (tmp_path / "secret").write_text(f"{prefix}{secret}\n")
    async with endpoint(take) as url:
        sink = Webhook(url, str(tmp_path / "secret"))
        await sink.start()
        await sink.deliver(await build_delivery(MAIL))
        await sink.stop()
    command = [LIBRARY, "-c", VERIFY]
    done = await asyncio.to_thread(subprocess.run, command, input=json.dumps(seen[0]), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert re.fullmatch(r"msg_\w+", seen[0]["headers"]["Webhook-Id"])  # type: ignore[index]


async def test_a_refusal_of_one_recipient_says_nothing_of_the_others(tmp_path: Path) -> None:
    async def take(request: web.Request) -> web.Response:
        bad = request.headers["Webhook-Id"] == build_id("node/Q1/0/ann@example.org")
        return web.Response(status=422 if bad else 200, text="no \x07such ticket\nsecret")

    async with endpoint(take) as url, webhook(url, tmp_path) as sink:
        answers = await sink.deliver(await build_delivery(MAIL, "ann@example.org", "bob@example.org"))
    assert answers == [Quarantine("the endpoint answered 422 no such ticket"), Reply(250, "delivered", "2.0.0")]


async def test_a_redirect_is_not_followed(tmp_path: Path) -> None:
    paths: list[str] = []

    async def take(request: web.Request) -> web.Response:
        paths.append(request.path)
        return web.Response(status=307, headers={"Location": "/elsewhere"})

    async with endpoint(take) as url, webhook(url, tmp_path) as sink:
        (answer,) = await sink.deliver(await build_delivery(MAIL))
    assert str(answer) == "451 4.3.2 the endpoint answered 307"
    assert paths == ["/hook"]


async def test_an_answer_without_end_is_not_read_to_its_end(tmp_path: Path) -> None:
    async def take(request: web.Request) -> web.StreamResponse:
        answer = web.StreamResponse()
        await answer.prepare(request)
        while True:
            await answer.write(b"x" * 65536)

    async with endpoint(take) as url, webhook(url, tmp_path) as sink:
        (answer,) = await sink.deliver(await build_delivery(MAIL))
    assert str(answer) == "250 2.0.0 delivered"


@pytest.mark.parametrize(
    "said", [b"", b"\xff\0nonsense\r\n" * 9, b"HTTP/1.1 2OO fine\r\n\r\n", b"HTTP/1.1 200 OK\r\nA"]
)
async def test_an_endpoint_that_is_mad_is_asked_later(tmp_path: Path, said: bytes) -> None:
    async def lie(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(said)
        writer.close()

    server = await asyncio.start_server(lie, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
    async with server, webhook(url, tmp_path) as sink:
        (answer,) = await sink.deliver(await build_delivery(MAIL))
    assert str(answer) == "451 4.4.2 the endpoint does not answer"


async def test_an_endpoint_that_is_down_or_silent_is_asked_later(tmp_path: Path) -> None:
    async with webhook(f"http://127.0.0.1:{closed_port()}/", tmp_path) as sink:
        (down,) = await sink.deliver(await build_delivery(MAIL))

    over = asyncio.Event()

    async def sleep(request: web.Request) -> web.Response:
        await over.wait()
        return web.Response()

    async with endpoint(sleep) as url, webhook(url, tmp_path, timeout_s=0.2) as sink:
        (silent,) = await sink.deliver(await build_delivery(MAIL))
        over.set()
    assert str(down) == "451 4.4.1 the endpoint does not answer"
    assert str(silent) == "451 4.4.2 the endpoint does not answer"


@pytest.mark.parametrize(
    "url", ["https://tickets.example.org/mail?a=b", "http://127.0.0.2:8080/", "http://[::1]/x", "http://localhost/"]
)
def test_a_url_that_is_taken(url: str) -> None:
    assert str(parse_url(url)) == url


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("http://tickets.example.org/", "http is for loopback only, and tickets.example.org is not; write https"),
        ("http://127.0.0.1.example.org/", "http is for loopback only"),
        ("http://10.0.0.1/", "http is for loopback only"),
        ("ftp://127.0.0.1/", "must have the form https://host/path"),
        ("/mail", "must have the form https://host/path"),
        ("https://user:word@example.org/", "url contains a user or a password"),
        ("https://[::1/", "is not a URL"),
    ],
)
def test_an_invalid_url_is_refused_with_the_reason(url: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        parse_url(url)


@pytest.mark.parametrize(
    ("text", "settings", "reason"),
    [
        (b"short", {}, "has 5 bytes; it needs at least 16"),
        (b"whsec_***", {}, "the text after whsec_ in .* is not base64"),
        (SECRET, {"timeout_s": 0}, "timeout_s must be a number"),
    ],
)
def test_a_setting_that_means_nothing_is_named(
    tmp_path: Path, text: bytes, settings: dict[str, object], reason: str
) -> None:
    (tmp_path / "secret").write_bytes(text)
    with pytest.raises(ValueError, match=reason):
        Webhook("https://example.org/", str(tmp_path / "secret"), **settings)  # type: ignore[arg-type]


async def test_the_receiver_of_the_manual_verifies_a_bare_message_and_its_envelope(tmp_path):
    manual = {}
    section = PATH.with_name("automation.md").read_text("utf-8").partition("## Receiving mail by webhook")[2]
    exec(re.search(r"```python\n(.*?)```", section, re.DOTALL)[1], manual)
    secret = "whsec_" + base64.b64encode(SECRET).decode()
    seen = []

    async def take(request):
        seen.append((dict(request.headers), await request.read()))
        return web.Response()

    delivery = await build_delivery(MAIL + b"\xff\r\n", "a@x.test", "b@x.test", sender='"zoë; b"@x.test')
    async with endpoint(take) as url, webhook(url, tmp_path, body="message") as sink:
        sink._now = time.time
        await sink.deliver(replace(delivery, _sources={"a@x.test": ["support+42@x.test"]}))
    (headers, body), (other, other_body) = seen
    original_to = b"X-Original-To: support+42@x.test\r\n"
    assert b"support+42" not in other_body
    assert (headers["Content-Type"], body) == ("message/rfc822", original_to + RECEIVED + MAIL + b"\xff\r\n")
    envelope = manual["read_envelope"](secret, headers, body)
    assert (envelope["sender"], envelope["original_recipient"]) == ('"zoë; b"@x.test', "support+42@x.test")
    swapped = headers | {name: value for name, value in other.items() if name.startswith("Smtpmesh")}
    for forged in ((swapped, body), (headers, body + b"x")):
        with pytest.raises(ValueError, match="wrong signature"):
            manual["read_envelope"](secret, *forged)


async def test_the_password_goes_to_the_endpoint_and_follows_no_redirect(tmp_path):
    seen = []

    async def take(request):
        seen.append((request.path, request.headers["Authorization"]))
        return web.Response(status=307, headers={"Location": "/other"})

    (tmp_path / "password").write_bytes(b"open sesame\r\n")
    login = {"user": "Aladdin", "password_file": str(tmp_path / "password")}
    async with endpoint(take) as url, webhook(url, tmp_path, **login) as sink:
        await sink.deliver(await build_delivery(MAIL))
    assert seen == [("/hook", "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==")]


@pytest.mark.parametrize(
    "section",
    [
        '[events]\nsecret_file = "secret"\nuser = "ann"\npassword_file = "secret"',
        '[[sink]]\nuse = "webhook"\n[sink.with]\nsecret_file = "secret"\nuser = "ann"\npassword_file = "secret"',
        '[[sink]]\nuse = "mtahooks"\n[sink.with]',
    ],
)
def test_plain_http_needs_the_key_that_its_refusal_names(tmp_path, monkeypatch, section):
    def load(more):
        node = 'node.name = "a"\nsmart_host = [{ name = "s", host = "127.0.0.1" }]\nroute = [{ via = ["s"] }]\n'
        (tmp_path / "node.toml").write_text(f'{node}{section}\nurl = "http://my_app:3000"\n{more}')
        return load_sinks(load_configuration(tmp_path / "node.toml", files=False)[0].sink)

    (tmp_path / "secret").write_bytes(SECRET)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SinkError, match="set allow_http = true"):
        load("")
    assert len(load("allow_http = true")) == 1
