"""MTA hooks, asked over real HTTP: what a hook is told, what its answers come to, and its faults."""

import asyncio
import base64
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from smtp_edge.config.settings import SinkSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.envelope import Client
from smtp_edge.features.builtin_sinks import mtahooks
from smtp_edge.features.builtin_sinks.mtahooks import MTAHooks
from smtp_edge.sinks.api import Disconnect
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkError
from smtp_edge.sinks.engine.loading import load_sinks
from smtp_edge.sinks.testing import FakeNode, Outcome, ask

MAIL = "Subject: one\r\nX-Same: a\r\nX-Same: b\r\n\r\n.dot\r\nbody Zürich ".encode() + b"\xff\r\n"
ACCEPT: dict[str, Any] = {"action": "accept"}
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Hook:
    """A service that answers as told, and keeps what it was asked."""

    def __init__(self) -> None:
        self.answer: object = ACCEPT
        self.handler: Handler | None = None
        self.asked: list[dict[str, Any]] = []
        self.headers: list[dict[str, str]] = []
        self.port = 0

    async def handle(self, request: web.Request) -> web.StreamResponse:
        self.asked.append(json.loads(await request.read()))
        self.headers.append(dict(request.headers))
        if self.handler is not None:
            return await self.handler(request)
        return web.json_response(self.answer)

    async def judge(
        self, mail: bytes = MAIL, *, on_failure: str = "tempfail", limit_s: float = 30, **settings: Any
    ) -> Outcome:
        sink = MTAHooks(f"http://127.0.0.1:{self.port}/hook", **settings)
        sink.node = FakeNode(Path(), hostname="relay.test")
        configured_sinks = [ConfiguredSink("hook", sink, timeout_s=limit_s, on_failure=on_failure)]
        who = Client("192.0.2.1", 4711, "", "client.test", user="sue", local_address="192.0.2.9", local_port=25)
        return await ask(configured_sinks, mail, recipients=("ann@a.test", "bob@b.test"), client=who)


@asynccontextmanager
async def serving(hook: Hook) -> AsyncIterator[Hook]:
    application = web.Application(client_max_size=64 * 1024 * 1024)
    application.router.add_post("/hook", hook.handle)
    runner = web.AppRunner(application, shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    hook.port = runner.addresses[0][1]
    yield hook
    await runner.cleanup()


@pytest.fixture
async def hook() -> AsyncIterator[Hook]:
    async with serving(Hook()) as opened:
        yield opened


async def test_a_hook_gets_the_context_and_the_exact_message(hook: Hook, tmp_path: Path) -> None:
    (tmp_path / "auth").write_text("Bearer secret\n")
    outcome = await hook.judge(auth_file=str(tmp_path / "auth"))
    assert (outcome.reply, outcome.content) == ("", MAIL)
    (asked,) = hook.asked
    assert 0 <= int(asked["context"].pop("queue")["id"], 16) < 2**64
    assert "Content-Length" in hook.headers[0]
    assert "Transfer-Encoding" not in hook.headers[0]
    assert asked["context"] == {
        "stage": "data",
        "client": {"ip": "192.0.2.1", "port": 4711, "ptr": None, "helo": "client.test", "activeConnections": 1},
        "sasl": {"login": "sue"},
        "server": {"name": "relay.test", "port": 25, "ip": "192.0.2.9"},
        "protocol": {"version": 1},
    }
    assert asked["envelope"] == {
        "from": {"address": "sender@example.net"},
        "to": [{"address": "ann@a.test"}, {"address": "bob@b.test"}],
    }
    assert base64.b64decode(asked["message"]["raw"]) == MAIL
    assert asked["message"]["contents"] == ".dot\r\nbody Zürich \N{REPLACEMENT CHARACTER}\r\n"
    assert asked["message"]["headers"] == [["Subject", " one\r\n"], ["X-Same", " a\r\n"], ["X-Same", " b\r\n"]]
    assert hook.headers[0]["Authorization"] == "Bearer secret"


@pytest.mark.slow
async def test_a_large_message_reaches_the_hook_complete(hook: Hook) -> None:
    mail = b"Subject: large\r\n\r\n" + bytes(range(33, 127)) * 40_000 + b"\r\n"
    await hook.judge(mail)
    assert base64.b64decode(hook.asked[0]["message"]["raw"]) == mail
    await hook.judge(mail, contents=False)
    assert set(hook.asked[1]["message"]) == {"headers", "serverHeaders", "size", "contents"}


@pytest.mark.parametrize(
    ("answer", "reply"),
    [
        (ACCEPT, ""),
        ({"action": "discard"}, "250 2.0.0 Ok"),
        ({"action": "reject"}, "550 5.7.1 refused by a hook"),
        (
            {"action": "reject", "response": {"status": 554, "enhanced_status": "5.7.9", "message": "no"}},
            "554 5.7.9 no",
        ),
        ({"action": "reject", "response": {"status": 451, "message": "later\r\n250 Ok"}}, "451 4.7.1 later??250 Ok"),
        ({"action": "accept", "response": {"disconnect": True, "message": "bye"}}, ""),
        ({"action": "reject", "response": {"disconnect": True, "status": 550, "message": "bye"}}, "550 5.7.1 bye"),
        ({"action": "reject", "response": {"disconnect": True, "status": 421, "message": "bye"}}, "421 4.7.1 bye"),
        ({"action": "reject", "response": {"status": 250}}, "451 4.3.0 local error in processing"),
        ({"action": "reject", "response": {"enhancedStatus": "nonsense"}}, "451 4.3.0 local error in processing"),
    ],
)
async def test_the_hooks_answer_decides_the_reply(hook: Hook, answer: object, reply: str) -> None:
    hook.answer = answer
    assert (await hook.judge()).reply == reply


def test_a_refusal_with_disconnect_ends_the_session() -> None:
    answer = mtahooks.parse_answer(b'{"action": "reject", "response": {"disconnect": true, "message": "bye"}}')
    assert answer.verdict == Disconnect("bye", 550, "5.7.1")


async def test_a_hook_names_recipients_in_lower_case(hook: Hook) -> None:
    changes = [{"type": "deleteRecipient", "value": "ann@a.test"}, {"type": "addRecipient", "value": "bob@b.test"}]
    hook.answer = {"action": "accept", "modifications": changes}
    sink = MTAHooks(f"http://127.0.0.1:{hook.port}/hook")
    outcome = await ask(sink, MAIL, sender="Sue@C.test", recipients=("Ann@A.test", "Bob@b.test"))
    assert hook.asked[0]["envelope"] == {
        "from": {"address": "sue@c.test"},
        "to": [{"address": "ann@a.test"}, {"address": "bob@b.test"}],
    }
    assert (outcome.sender, outcome.recipients) == ("Sue@C.test", ("Bob@b.test",))


async def test_quarantine_holds_the_message_with_the_hooks_words(hook: Hook) -> None:
    hook.answer = {"action": "quarantine", "response": {"message": "odd"}}
    assert (await hook.judge()).held == (("ann@a.test", "odd"), ("bob@b.test", "odd"))


async def test_modifications_are_made_in_their_order(hook: Hook) -> None:
    hook.answer = {
        "action": "accept",
        "modifications": [
            {"type": "addHeader", "name": "X-First", "value": "f\r\n"},
            {"type": "insertHeader", "index": 2, "name": "X-Same", "value": "s"},
            {"type": "changeHeader", "index": 3, "name": "x-same", "value": "B"},
            {"type": "changeHeader", "index": 1, "name": "X-New", "value": "n"},
            {"type": "deleteHeader", "index": 1, "name": "X-Same"},
            {"type": "deleteHeader", "index": 7, "name": "X-Same"},
            {"type": "deleteRecipient", "value": "<bob@B.test>"},
            {"type": "addRecipient", "value": "eve@e.test"},
            {"type": "changeFrom", "value": "", "parameters": {}},
        ],
    }
    outcome = await hook.judge()
    assert (
        outcome.content.partition(b"\r\n\r\n")[0] == b"X-New: n\r\nX-First: f\r\nSubject: one\r\nX-Same: s\r\nx-same: B"
    )
    assert (outcome.sender, outcome.recipients) == ("", ("ann@a.test", "eve@e.test"))


async def test_a_hook_replaces_the_body(hook: Hook) -> None:
    hook.answer = {"action": "accept", "modifications": [{"type": "replaceContents", "value": "Grüße\n"}]}
    assert (await hook.judge()).content == MAIL.partition(b".dot")[0] + "Grüße\r\n".encode()
    signed = b"DKIM-Signature: v=1; h=from; b=x\r\n" + MAIL
    assert (await hook.judge(signed)).content.startswith(b"X-smtpmesh-Modified")
    assert (await hook.judge(signed, signed="refuse")).reply.startswith("451")
    assert (await hook.judge(signed, signed="strip")).content.endswith("Grüße\r\n".encode())


@pytest.mark.slow
@pytest.mark.parametrize(
    "answer",
    [
        [],
        {},
        {"action": "shrug"},
        {"action": "accept", "response": 5},
        {"action": "accept", "modifications": 5},
        {"action": "accept", "modifications": [5]},
        {"action": "accept", "modifications": [{}] * 1001},
        *(
            {"action": "accept", "modifications": [item]}
            for item in (
                {"type": "replaceContents"},
                {"type": "addHeader", "name": "X Y", "value": "z"},
                {"type": "addHeader", "name": "X", "value": "a\0b"},
                {"type": "addHeader", "name": 1, "value": "z"},
                {"type": "insertHeader", "index": -1, "name": "X", "value": "z"},
                {"type": "addRecipient", "value": "no body@"},
                {"type": "changeFrom"},
            )
        ),
    ],
    ids=str,
)
async def test_an_answer_that_makes_no_sense_is_a_failure_and_edits_nothing(hook: Hook, answer: object) -> None:
    hook.answer = answer
    assert (await hook.judge()).reply.startswith("451 4.3.0")
    accepted = await hook.judge(on_failure="accept")
    assert (accepted.reply, accepted.content) == ("", MAIL)


@pytest.mark.parametrize(
    ("item", "added"),
    [
        ({"type": "addHeader", "name": "X", "value": "one\n\ttwo\n"}, b"X: one\r\n\ttwo\r\n"),
        ({"type": "addHeader", "name": "X", "value": "a\r\nB: c\r\n\r\nbody"}, b"X: a\r\n B: c\r\n body\r\n"),
        ({"type": "addHeader", "name": "X", "value": f"{'a' * 150} " * 7}, b"X:" + b" %b\r\n" % (b"a" * 150) * 7),
        ({"type": "addHeader", "name": "X", "value": ""}, b"X: \r\n"),
        ({"type": "deleteHeader", "name": "X-Same", "index": 0}, b""),
        ({"type": "changeHeader", "name": "X-Same", "index": 0, "value": "c"}, b""),
        ({"type": "addRecipient", "value": "nobody"}, b""),
        ({"type": "replaceContents", "value": ""}, b""),
    ],
    ids=["LF", "no blank", "long", "empty", "delete 0", "change 0", "no address", "no body"],
)
async def test_edits_that_stalwart_takes_are_taken(hook: Hook, item: dict[str, object], added: bytes) -> None:
    hook.answer = {"action": "accept", "modifications": [item]}
    outcome = await hook.judge()
    assert (outcome.reply, outcome.content, len(outcome.recipients)) == ("", added + MAIL, 2)


async def test_a_refusal_counts_although_its_modifications_are_invalid(hook: Hook) -> None:
    hook.answer = {"action": "reject", "modifications": [{"type": "changeFrom"}]}
    assert (await hook.judge()).reply.startswith("550 ")


async def hang(request: web.Request) -> web.StreamResponse:
    await asyncio.sleep(30)
    return web.Response()


async def babble(request: web.Request) -> web.StreamResponse:
    return web.Response(body=b"\xff\x00 not JSON")


async def flood(request: web.Request) -> web.StreamResponse:
    return web.Response(body=b" " * (mtahooks.ANSWER_BYTES_MAX + 1))


async def redirect(request: web.Request) -> web.StreamResponse:
    raise web.HTTPFound("/hook")


async def fail(request: web.Request) -> web.StreamResponse:
    raise web.HTTPInternalServerError


@pytest.mark.parametrize("handler", [hang, babble, flood, redirect, fail])
@pytest.mark.parametrize("policy", ["tempfail", "accept", "quarantine"])
async def test_a_service_that_fails_means_what_the_binding_says(hook: Hook, handler: Handler, policy: str) -> None:
    hook.handler = handler
    outcome = await hook.judge(on_failure=policy, limit_s=0.5 if handler is hang else 30)
    assert outcome.reply.startswith("451") is (policy == "tempfail")
    assert bool(outcome.held) is (policy == "quarantine")
    assert outcome.content == (b"" if policy == "tempfail" else MAIL)


async def test_a_service_that_is_down_is_a_failure() -> None:
    async with serving(Hook()) as gone:
        pass
    assert (await gone.judge()).reply.startswith("451")


async def test_each_stage_that_is_asked_for_is_asked_and_no_other(hook: Hook) -> None:
    await hook.judge(stages=["connect", "ehlo", "mail", "rcpt"])
    assert [asked["context"]["stage"] for asked in hook.asked] == ["connect", "ehlo", "mail", "rcpt", "rcpt"]
    assert [len(asked.get("envelope", {}).get("to", [])) for asked in hook.asked] == [0, 0, 0, 1, 2]


def test_a_rule_may_use_what_the_stages_know() -> None:
    def load(stages: list[str]) -> list[ConfiguredSink]:
        settings = {"url": "https://filter.test/", "stages": stages}
        section = {"use": "mtahooks", "rule": "rcpt to=*@a.test", "with": settings}
        return load_sinks([parse_section(SinkSettings, section)])

    assert load(["rcpt", "data"])[0].handles("data")
    assert not load(["rcpt"])[0].handles("data")
    with pytest.raises(SinkError, match="means nothing for the event 'helo'"):
        load(["ehlo", "data"])


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"url": "http://filter.example.org/"}, "http is for loopback only"),
        ({"url": "ftp://localhost/"}, "must have the form https://host/path"),
        ({"url": "https://a:b@localhost/"}, "write them into auth_file"),
        ({"url": "https://localhost/", "stages": []}, "stages must not be empty"),
    ],
)
def test_settings_that_mean_nothing(settings: dict[str, Any], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        MTAHooks(**settings)


def test_an_auth_file_that_holds_nothing(tmp_path: Path) -> None:
    for text, words in (("\n", "is empty"), ("Bearer ä", "one line of ASCII"), ("a\nb\n", "has 2 lines")):
        (tmp_path / "auth").write_text(text)
        with pytest.raises(ValueError, match=words):
            MTAHooks("https://localhost/", auth_file=str(tmp_path / "auth"))
