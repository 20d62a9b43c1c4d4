"""A listener with `protocol = "http"`, on loopback, in front of an acceptor that remembers."""

import asyncio
import base64
import dataclasses
import email
import email.policy
import io
import json
import random
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from smtp_edge.auth.users import hash_password
from smtp_edge.base.monitoring.causes import WARNING
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.config.checks.listeners import find_problems
from smtp_edge.config.sections.listeners import AccessSettings, LimitsSettings, ListenerSettings
from smtp_edge.config.settings import NodeSettings, Settings
from smtp_edge.config.values.section import parse_section
from smtp_edge.config.workers import share
from smtp_edge.core.queue.entry import KnownRequest
from smtp_edge.core.receive.listeners.listener import SharedListenerOptions
from smtp_edge.core.receive.policy.own_refusals import OwnRefusals
from smtp_edge.envelope import BodyType
from smtp_edge.features.http.drafts import parse_json, parse_raw
from smtp_edge.features.http.options import HttpOptions
from smtp_edge.features.http.problems import Problem
from smtp_edge.features.http.session import build_sessions
from smtp_edge.reply import NO_SPACE, Reply
from smtp_edge.sinks.api import Reject, Sink
from tests.bench.fuzzers import http_fuzz
from tests.support.parts.listening import (
    HOSTNAME,
    QUEUE,
    chain_of,
    open_listener,
    write_certificate,
)
from tests.unit.smtp_edge.features.http.posting import (
    MESSAGE,
    RAW,
    build_head,
    open_http,
    post,
    read_response,
    wait_until_idle,
)


class RefusesBob(Sink):
    async def data(self, message: Any) -> Reject:
        return Reject("not for Bob")


def login(password: str) -> dict[str, str]:
    return {"Authorization": "Basic " + base64.b64encode(f"ann:{password}".encode()).decode()}


async def test_json_arrives_as_it_was_written_and_without_bcc(tmp_path: Path) -> None:
    content = random.Random(1).randbytes(100_000)
    name, subject, text = "Jörg, eve@example.com", "Grüße =?utf-8?q?x?= " + "y" * 1200, ".\nä \n" + "z" * 2000
    given = {
        "from": f"{name} <me@example.org>",
        "to": ['"=?utf-8?q?a?= \\"<x@y>" <ann@example.net>'],
        "bcc": ["secret@example.net", "ann@example.net"],
        "subject": subject,
        "text": text,
        "html": "<p>日本語</p>",
        "headers": {"Reply-To": "help@example.org"},
        "attachments": [
            {"name": 'ä"; x=.pdf', "type": "application/pdf", "content": base64.b64encode(content).decode()}
        ],
    }
    async with open_http(tmp_path) as door:
        status, answer = await post(door, given)
    (stored,) = door.acceptor.bodies()
    parsed = email.message_from_bytes(stored.replace(b"\r\n.", b"\r\n"), policy=email.policy.default)
    assert (status, answer) == (202, {"id": "Q1", "message_id": parsed["Message-ID"], "node": "relay"})
    recipients = door.acceptor.messages[0].envelope.recipients
    assert [item.address for item in recipients] == ["ann@example.net", "secret@example.net"]
    assert b"secret" not in stored
    assert stored.isascii()
    assert max(map(len, stored.split(b"\r\n"))) <= 998
    assert [(item.display_name, item.addr_spec) for item in parsed["From"].addresses] == [(name, "me@example.org")]
    assert [item.addr_spec for item in parsed["To"].addresses] == ["ann@example.net"]
    assert (parsed["Subject"], parsed["Reply-To"]) == (subject, "help@example.org")
    assert parsed.get_body(("plain",)).get_content() == text.replace("\n", "\r\n")
    assert parsed.get_body(("html",)).get_content() == "<p>日本語</p>"
    assert [(part.get_filename(), part.get_content()) for part in parsed.iter_attachments()] == [
        ('ä"; x=.pdf', content)
    ]


@pytest.mark.parametrize("start", [b"", b"\xef\xbb\xbf", b"From me Mon Jan  5 10:00:00 2026\n"])
@pytest.mark.parametrize("end", [b"\n", b"\r\n", b"\r\r\n"])
async def test_a_raw_message_may_be_saved_in_any_usual_way(tmp_path: Path, start: bytes, end: bytes) -> None:
    kept = b"From: Me <me@example.org>\nDate: today\nMessage-ID: <1@x>\nTo: ann@example.net\n"
    async with open_http(tmp_path) as door:
        status, answer = await post(
            door, start + (kept + b"BCC: a@b.test,\n c@d.test\n\n.\n\xc3\xa4").replace(b"\n", end), RAW
        )
    assert (status, answer["message_id"]) == (202, "<1@x>")
    assert door.acceptor.bodies() == [(kept + b"\n..\n\xc3\xa4\n").replace(b"\n", b"\r\n")]
    envelope = door.acceptor.messages[0].envelope
    assert (envelope.sender, envelope.body_type) == ("me@example.org", BodyType.EIGHT_BIT_MIME)
    assert [item.address for item in envelope.recipients] == ["ann@example.net", "a@b.test", "c@d.test"]


async def test_parameters_replace_the_addresses_of_the_header(tmp_path: Path) -> None:
    async with open_http(tmp_path) as door:
        assert (await post(door, b"To: a@b.test\nBcc: e@f.test\n\nhi\n", RAW, "?from=%3C%3E&to=j%C3%B6@d.test"))[
            0
        ] == 202
    envelope = door.acceptor.messages[0].envelope
    assert (envelope.sender, envelope.recipients[0].address, envelope.smtputf8) == ("", "jö@d.test", True)
    assert b"e@f.test" not in door.acceptor.bodies()[0]


async def test_bad_requests_are_refused_with_their_status(tmp_path: Path) -> None:
    cases: list[tuple[int, Any, dict[str, str]]] = [
        (400, MESSAGE | {"subject": "a\r\nBcc: eve@example.com"}, {}),
        (400, MESSAGE | {"headers": {"bCC": "eve@example.com"}}, {}),
        (400, MESSAGE | {"headers": {"X: y\r\nBcc": "eve@example.com"}}, {}),
        (400, MESSAGE | {"to": ["A <a@example.net>, B <b@example.net>"]}, {}),
        (400, MESSAGE | {"to": ["a@example.net, b@example.net"]}, {}),
        (400, MESSAGE | {"to": ["a@example.net, B <b@example.net>"]}, {}),
        (400, MESSAGE | {"to": [], "bcc": ["a@example.net; <b@example.net>"]}, {}),
        (400, b'{"t\\u006f" : ["b@example.net"], ' + json.dumps(MESSAGE).encode()[1:], {}),
        (400, MESSAGE | {"from": "me@example.org> ENVID=x"}, {}),
        (400, MESSAGE | {"to": []}, {}),
        (400, MESSAGE | {"txt": ""}, {}),
        (400, json.dumps(MESSAGE).encode("utf-16"), {}),
        (400, b'{"to":' + b"[" * 50_000, {}),
        (400, b"From: a@b.test\nTo: c@d.test\nbroken\nBcc: e@f.test\n\n", RAW),
        (400, b"From: a@b.test\nTo: c@d.test\nbroken\nCc: e@f.test\n\n", RAW),
        (400, b"From: a@b.test\rTo: c@d.test\r\rtext\r", RAW),
        (400, MESSAGE, {"X-Long": "x" * 5000}),
        (403, MESSAGE, {"Origin": "null"}),
        (403, MESSAGE, login("secret")),
        (413, MESSAGE | {"bcc": ["a@b.test", "c@d.test"]}, {}),
        (413, MESSAGE | {"cc": [""] * 100_000}, {}),
        (415, MESSAGE, {"Content-Type": "text/plain"}),
        (415, MESSAGE, {"Content-Encoding": "gzip"}),
    ]
    async with open_http(tmp_path, recipients_max=2) as door:
        answers = [await post(door, body, headers) for _, body, headers in cases]
    assert [(status, answer["status"]) for status, answer in answers] == [(case[0], case[0]) for case in cases]
    assert door.acceptor.messages == []


@pytest.mark.parametrize(
    ("header", "wanted"),
    [
        ('To: "Doe, A@b" <a@x>, (c@x (old)) b@x,, Team: "c d"@x, D. <d@[192.0.2.1]>;', 'a@x|b@x|"c d"@x|d@[192.0.2.1]'),
        ("To: undisclosed-recipients:;\nBcc: a@x <a@x>;\n b@x, root", "a@x|b@x|root"),
        ("To: a@x Bob <b@x>", None),
        ("To: a@x b@x", None),
        ("To: a@x: b@x;", None),
        ("To: <a@x> <b@x>", None),
        ("To: a@x (Ann, b@x", None),
        ('To: "Ann <a@x>, b@x', None),
        ("To: Ann <a@x, b@x", None),
        ("To: Doe, Ann <a@x>", None),
        ("To: Cron Daemon", None),
        ("From: me@x\nTo: a@x,\nb@x", None),
        ("From: me@x\nTo: a@x\nBcc: Bob\n<b@x>", None),
        ("From: me@x\nTo: a@x\nThe text begins at once.", "a@x"),
        ("Resent-To: a@x\nX-Note: 1\nResent-Cc: b@x\nReceived: by y\nResent-Bcc: c@x\nTo: d@x", "a@x|b@x"),
        ("Resent-From: me@x\nResent-To: a@x\nResent-Cc: b@x\nResent-From: you@x\nTo: d@x", None),
        ("Resent-From: me@x\nReceived: by y\nResent-To: a@x\nTo: d@x", None),
    ],
)
def test_a_header_gives_exactly_the_recipients_of_rfc_5322_or_is_refused(header: str, wanted: str | None) -> None:
    try:
        found = "|".join(parse_raw(io.BytesIO(f"{header}\nFrom: me@x\n\n".encode()), None, (), 1000).recipients)
    except Problem:
        found = None
    assert found == wanted


async def test_an_address_in_the_url_that_is_not_utf_8_is_refused(tmp_path: Path) -> None:
    async with open_http(tmp_path) as door:
        answers = [await post(door, b"From: a@b.test\n\n", RAW, f"?to=j{o}rg@b.test") for o in ("%F6", "%C3%B6")]
    assert [status for status, _ in answers] == [400, 202]


@given(st.text('"\\{}:,é'))
@example("\\")
@example('"')
def test_no_text_hides_a_repeated_key_or_fakes_one(text: str) -> None:
    body = json.dumps({"from": "a@x", "to": ["b@x"], "subject": "", "text": text}).encode()
    file = io.BytesIO(body)
    parse_json(file, 1000)
    assert b'"subject"' not in file.read()  # nothing is left of the request
    with pytest.raises(Problem) as refused:
        parse_json(io.BytesIO(body[:-1] + rb', "t\u006f": []}'), 1000)
    assert refused.value.detail == "the key 'to' occurs twice"


def test_json_may_repeat_a_key_in_other_objects_and_in_text() -> None:
    file = {"name": "a", "type": "text/plain", "content": ""}
    body = MESSAGE | {"text": '"to": {', "attachments": [file, file], "cc": ['"a@x" <b@x>', "c@x <c@x>"]}
    assert parse_json(io.BytesIO(json.dumps(body).encode()), 1000).recipients == ["ann@example.net", "b@x", "c@x"]


async def test_quotes_enclose_a_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_http(tmp_path) as door:
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr("smtp_edge.features.http.submission._parse_key", str)
            await post(door, headers={"Idempotency-Key": '"old"'})
        for key in ('"old"', 'a"b', '"a\\"b"'):
            assert (await post(door, headers={"Idempotency-Key": key}))[0] == 202
    assert len(door.acceptor.messages) == 2


async def test_one_refused_recipient_refuses_the_message(tmp_path: Path) -> None:
    rule = parse_section(AccessSettings, {"action": "defer", "recipient": ["later@example.net"]})
    sinks = chain_of(tmp_path, {"use": f"{__name__}:RefusesBob", "rule": "rcpt to=bob@example.net"})
    logged: list[Any] = []
    async with open_http(tmp_path, {"access": [rule], "sinks": sinks, "on_refusal": logged.append}) as door:
        status, answer = await post(door, MESSAGE | {"cc": ["later@example.net", "x@nowhere.test"]})
        assert (status, [item["reply"][:3] for item in answer["refused"]]) == (403, ["450", "550"])
        assert (await post(door, MESSAGE | {"cc": ["later@example.net"]}))[0] == 503
        assert (await post(door, MESSAGE | {"cc": ["bob@example.net"]}))[0] == 403
        assert door.acceptor.messages == []
        assert (await post(door))[0] == 202
    assert [item.stage for item in logged] == ["rcpt", "rcpt", "rcpt", "data"]


@pytest.mark.slow
async def test_logins_need_tls_and_guessing_is_limited(tmp_path: Path) -> None:
    certificate, key, tls = write_certificate(tmp_path)
    tls.check_hostname = False
    (tmp_path / "users").write_text(f"ann:{hash_password('right')}\n")
    settings = {"auth_users": str(tmp_path / "users"), "allow_networks": [], "limits": {"auth_failures_per_client": 1}}
    async with open_http(tmp_path, **settings) as door:
        assert (await post(door, headers=login("right")))[0] == 403
    async with open_http(tmp_path, tls="implicit", certificate=str(certificate), key=str(key), **settings) as door:
        assert (await post(door, tls=tls))[0] == 401
        client, body, statuses = await door.dial(tls), json.dumps(MESSAGE).encode(), []
        for headers in (login("right"), {}, login("right"), login("wrong"), login("again")):
            client.write(build_head(len(body), headers) + body)
            statuses.append((await read_response(client))[0])
        assert statuses == [202, 401, 202, 401, 503]
        door.listener.drain(True)
        assert (await post(door, tls=tls))[0] == 503
    assert [(item.client.user, item.client.protocol) for item in door.acceptor.messages] == [("ann", "HTTPS")] * 2


async def test_networks_may_be_in_a_table(tmp_path: Path) -> None:
    async with open_http(tmp_path, allow_networks=["cidr:{ {127.0.0.0/8 OK} }"]) as door:
        assert (await post(door, MESSAGE | {"text": "x" * 100_000}))[0] == 202


async def test_a_key_is_for_one_request(tmp_path: Path) -> None:
    key, body = {"Idempotency-Key": "k"}, json.dumps(MESSAGE).encode()
    async with open_http(tmp_path) as door:
        assert (await post(door, MESSAGE | {"to": ["x@nowhere.test"]}, key))[0] == 403
        slow = await door.dial()
        slow.write(build_head(len(body), key | {"Expect": "100-continue"}))
        assert await read_response(slow) == (100, None)
        assert (await post(door, headers=key))[0] == 409
        slow.write(body)
        first = await read_response(slow)
        door.acceptor.admission = NO_SPACE
        assert (first[0], await post(door, headers=key)) == (202, first)
        assert (await post(door, MESSAGE | {"text": "Ho"}, key))[0] == 422
        assert (await post(door))[0] == 503
    assert len(door.acceptor.messages) == 1


async def test_a_drained_relay_answers_a_repeat_but_takes_nothing_new(tmp_path: Path) -> None:
    key, large = {"Idempotency-Key": "k"}, MESSAGE | {"text": "x" * 100_000}
    async with open_http(tmp_path) as door:
        first = await post(door, large, key)
        door.listener.drain(True)
        assert (first[0], await post(door, large, key)) == (202, first)
        assert (await post(door, headers=key))[0] == 422
        assert (await post(door, headers={"Idempotency-Key": "new"}))[0] == 503
        assert (await post(door))[0] == 503
    assert len(door.acceptor.messages) == 1


async def test_a_client_beyond_the_limit_on_connections_gets_the_answer_to_a_repeat(tmp_path: Path) -> None:
    key, body = {"Idempotency-Key": "k"}, json.dumps(MESSAGE).encode()
    async with open_http(tmp_path, connections_max=1) as door:
        first = await post(door, headers=key)  # its connection stays open
        assert (first[0], await post(door, headers=key)) == (202, first)
        new = await door.dial()
        new.write(build_head(len(body), {"Idempotency-Key": "new", "Expect": "100-continue"}))
        assert (await read_response(new))[0] == 503
    assert len(door.acceptor.messages) == 1


@pytest.mark.parametrize(
    ("changed", "status", "words"),
    [
        ({"listener": {"size_bytes_max": 1500}}, 422, "was accepted as Q1"),
        ({"shared": {"limits": LimitsSettings(header_bytes_max=1500)}}, 422, "was accepted as Q1"),
        ({"headers": login("old")}, 403, "an earlier request with this Idempotency-Key may have been accepted"),
    ],
)
async def test_the_refusal_of_a_repeat_does_not_deny_the_first_request(tmp_path: Path, changed, status, words) -> None:
    key, body = RAW | {"Idempotency-Key": "k"}, b"From: a@example.org\nTo: b@example.net\n" + b"X-A: b\n" * 300 + b"\n"
    async with open_http(tmp_path) as door:
        assert (await post(door, body, key))[0] == 202
        shared = dataclasses.replace(door.shared, **changed.get("shared", {}))
        settings = replace(door.listener.settings, **changed.get("listener", {}))
        door.listener.apply(door.listener.prepare(settings, shared))
        found, problem = await post(door, body, key | changed.get("headers", {}))
    assert (found, words in problem["detail"]) == (status, True)


async def test_a_drained_relay_closes_idle_connections_but_waits_for_the_body_of_a_repeat(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smtp_edge.features.http.session.LINGER_S", 0.5)
    key, body = {"Idempotency-Key": "k"}, json.dumps(MESSAGE).encode()
    async with open_http(tmp_path) as door:
        first = await post(door, headers=key)
        door.listener.drain(True)
        slow = await door.dial()
        slow.write(build_head(len(body), key | {"Expect": "100-continue"}))
        assert await read_response(slow) == (100, None)
        assert await (await door.dial()).reader.read() == b""
        slow.write(body)
        assert await read_response(slow) == first
        assert await slow.reader.read() == b""


async def test_large_and_slow_bodies_are_refused_before_they_end(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_http(tmp_path, size_bytes_max=2000, idle_timeout_s=0.2) as door:
        for status, start in (
            (413, build_head(10**12, {"Expect": "100-continue"})),
            (413, build_head(None) + b"fffff\r\n" + b"x" * 2001),
            (408, build_head(100) + b"{"),
        ):
            client = await door.dial()
            client.write(start)
            assert (await read_response(client))[0] == status
            client.close()
    assert [record for record in caplog.records if record.name.startswith("aiohttp")] == []


async def test_a_client_that_leaves_frees_its_key(tmp_path: Path) -> None:
    key = {"Idempotency-Key": "k"}
    async with open_http(tmp_path) as door:
        client = await door.dial()
        client.write(build_head(100, key | {"Expect": "100-continue"}))
        await read_response(client)
        client.close()
        await wait_until_idle(door)
        assert (await post(door, headers=key))[0] == 202


@pytest.mark.slow
async def test_a_reload_closes_idle_connections_and_applies_to_new_ones(tmp_path: Path) -> None:
    async def find_nothing(key: str) -> None:
        return None

    async with open_http(tmp_path) as door:
        assert (await post(door))[0] == 202
        shared = SharedListenerOptions(
            HOSTNAME, QUEUE, protocols={"http": partial(build_sessions, HttpOptions("relay", tmp_path, find_nothing))}
        )
        door.listener.apply(door.listener.prepare(replace(door.listener.settings, allow_networks=()), shared))
        await wait_until_idle(door)
        assert (await post(door))[0] == 403


async def test_a_repeat_whose_copy_only_another_worker_can_confirm_must_connect_anew(tmp_path: Path) -> None:
    async def find(key: str) -> KnownRequest:
        return KnownRequest(key, "Q2", may_lack_copy=True)

    protocols = {"http": partial(build_sessions, HttpOptions("relay", tmp_path, find))}
    shared = SharedListenerOptions(HOSTNAME, QUEUE, protocols=protocols)
    async with open_listener(tmp_path, shared, protocol="http") as door:
        assert (await post(door, headers={"Idempotency-Key": "1"}))[0] == 503
        await wait_until_idle(door)
        assert not door.acceptor.messages


def test_http_has_no_starttls() -> None:
    listener = ListenerSettings(protocol="http", tls="starttls", certificate=Path("tls.crt"))
    assert ["HTTP has no STARTTLS" in str(problem) for problem in find_problems([listener], (), ())] == [True]


def test_workers_divide_the_limits_of_http_like_those_of_smtp() -> None:
    listeners = ListenerSettings(), ListenerSettings(name="api", protocol="http")
    own = share(
        Settings(node=NodeSettings(name="a"), listener=listeners, limits=LimitsSettings(messages_per_minute=100)), 4
    )
    found = [(item.connections_max, own.limits.overridden_by(item.limits).messages_per_minute) for item in own.listener]
    assert found == [(250, 25), (250, 25)]


@pytest.mark.parametrize(
    ("given", "stored"),
    [
        (b"Subject : a\r\ntext\r\n", b"Subject : a\r\ntext\r\n"),
        (b"\xef\xbb\xbfSubject: a\r\n\r\nb\r\n", b"\xef\xbb\xbfSubject: a\r\n\r\nb\r\n"),
        (b"Subject: a\nBcc: c@example.org\n\nb\n", b"Subject: a\r\n\r\nb\r\n"),
        (b"\xef\xbb\xbfBcc: c@example.org\r\n\r\nb\r\n", None),
    ],
)
async def test_the_raw_mail_of_a_stranger_is_not_repaired(tmp_path: Path, given: bytes, stored: bytes | None) -> None:
    async with open_http(tmp_path, allow_networks=["192.0.2.0/24"], relay_domains=["example.org"]) as door:
        status, answer = await post(door, given, RAW, "?from=a@example.net&to=b@example.org")
    assert (status, answer.get("message_id")) == ((202, "") if stored else (400, None))
    assert door.acceptor.bodies() == [stored] * bool(stored)


async def test_a_stranger_cannot_upload_a_large_body(tmp_path: Path) -> None:
    async with open_http(tmp_path, allow_networks=["192.0.2.0/24"]) as door:
        client = await door.dial()
        client.write(build_head(10**6))
        assert (await read_response(client))[0] == 403


async def test_connections_are_limited_and_a_drain_lets_a_request_finish(tmp_path: Path) -> None:
    body = json.dumps(MESSAGE).encode()
    async with open_http(tmp_path, connections_max=1) as door:
        first = await door.dial()
        first.write(build_head(len(body), {"Expect": "100-continue"}))
        await read_response(first)
        assert (await post(door))[0] == 503
        door.listener.drain(True)
        first.write(body)
        assert (await read_response(first))[0] == 202
        assert await first.reader.read() == b""
        await wait_until_idle(door)


@pytest.mark.slow
def test_damaged_requests_are_refused_or_give_a_clean_header() -> None:
    rng = random.Random(45)
    for _ in range(500):
        data = bytearray(rng.choice(http_fuzz.SEEDS))
        for _ in range(rng.randrange(3)):
            at = rng.randrange(len(data))
            data[at : at + rng.randrange(2)] = rng.choice(
                [b"\\n", b"\n", b"\r", b'\\"', b"<", b",", b"\xc3\xa4", b"\xff"]
            )
        http_fuzz.one_input(bytes(data))


async def test_a_body_of_tiny_chunks_is_parsed_in_turns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    parse = web.RequestHandler.data_received
    turns_bytes = [0]

    def count_and_parse(handler: web.RequestHandler, data: bytes) -> None:
        if not turns_bytes[-1] and data:
            asyncio.get_running_loop().call_soon(turns_bytes.append, 0)
        turns_bytes[-1] += len(data)
        parse(handler, data)

    monkeypatch.setattr(web.RequestHandler, "data_received", count_and_parse)
    body = json.dumps({**MESSAGE, "text": "word\n" * 5000}).encode()
    async with open_http(tmp_path) as door:
        client = await door.dial()
        client.write(build_head(None) + b"".join(b"1\r\n%c\r\n" % byte for byte in body) + b"0\r\n\r\n")
        status, _ = await read_response(client)
    assert status == 202
    assert door.acceptor.bodies()[0].count(b"word\r\n") == 5000
    assert max(turns_bytes) <= 32 * 1024


async def test_nothing_is_parsed_after_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This fails if a release of aiohttp changes the private queue in which the session looks for errors."""
    parse = web.RequestHandler.data_received
    parsed = []

    def parse_before_more_arrives(handler: web.RequestHandler, data: bytes) -> None:
        if not parsed:
            asyncio.get_running_loop().call_soon(handler.data_received, b"more")
        parsed.append(data)
        parse(handler, data)

    monkeypatch.setattr(web.RequestHandler, "data_received", parse_before_more_arrives)
    async with open_http(tmp_path) as door:
        client = await door.dial()
        client.write(b"\0\r\n\r\n")
        status, _ = await read_response(client)
    assert (status, parsed) == (400, [b"\0\r\n\r\n"])


@pytest.mark.parametrize("body", [b"{", MESSAGE], ids=["malformed", "refused"])
async def test_five_requests_in_a_row_that_are_turned_away_warn(tmp_path, body):
    problems = Problems()
    async with open_http(tmp_path, {"own_refusals": OwnRefusals(problems)}) as door:
        door.acceptor.admit = lambda _size: Reply(451, "try again later", "4.7.1")
        for _ in range(5):
            assert not any(finding.level for finding in problems.current())
            await post(door, body)
        assert [finding.level for finding in problems.current()] == [WARNING]
        door.acceptor.admit = lambda _size: None
        await post(door)
        assert problems.current() == []
