"""The `mtahooks` sink, which asks an HTTP service about sessions and messages with Stalwart's MTA Hooks protocol.

Requests and modifications have the same form and effects as in Stalwart (crates/smtp/src/inbound/hooks). The field
`message.raw`, the whole message in base64, is an extension. It exists because `contents` cannot carry bytes that are
not UTF-8.

Manual: docs/builtin-sinks.md.
"""

import base64
import codecs
import json
import math
import re
import secrets
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import aiohttp
import structlog

from smtp_edge.base.runtime.http_client import open_session, read_body
from smtp_edge.base.runtime.tls_context import create_client_context
from smtp_edge.features.builtin_sinks.chunks import regroup
from smtp_edge.features.builtin_sinks.http_url import parse_http_url
from smtp_edge.features.builtin_sinks.milter.edits import apply_body
from smtp_edge.features.builtin_sinks.secret import load_password
from smtp_edge.sinks.api import (
    Client,
    Discard,
    Disconnect,
    Envelope,
    Message,
    OutsideServer,
    Quarantine,
    Recipient,
    Reject,
    Sink,
    TempFail,
    Verdict,
)
from smtp_edge.sinks.message.fields import LINE_BYTES_MAX, Field, make_field

log = structlog.get_logger()

ANSWER_BYTES_MAX = 1024 * 1024
MODIFICATIONS_MAX = 1000
TEXT_MAX = 400
REPLACE = "replaceContents"
BASE64_BYTES = 57 * 1024
"""The unit in which a message is base64-encoded. It is a multiple of 3, so that pieces join without padding."""
_LINE_BREAK = re.compile(r"[\r\n]+")
_FOLDED_LINE = re.compile(r".{1,200}(?=[ \t]+[^ \t]|\Z)|.{1,200}")
"""Matches the next line of a long header value. 200 characters fit into 998 bytes, even in UTF-8 with a field name."""


class HookError(Exception):
    """The hook's answer cannot be used. The exception's text gives the reason."""


class MTAHooks(Sink):
    """A sink that calls an MTA hook. Raises ValueError for invalid settings, or OSError for unreadable files.

    Settings:
        url: The service's address: `https`, or `http` for loopback addresses.
        allow_http: Allow `http` to any host, such as another container. Requests are then not encrypted.
        stages: When the service is asked: `connect`, `ehlo`, `auth`, `mail`, `rcpt` or `data`.
        auth_file: File with the value of the Authorization field, for example `Bearer SECRET`.
        ca_file: CA certificates in PEM; empty = those of the system.
        contents: `false` sends the header without the body.
        signed: If the hook replaces the body of a signed message: as for [milter](#milter).
    """

    def __init__(
        self,
        url: str,
        stages: Sequence[Literal["connect", "ehlo", "auth", "mail", "rcpt", "data"]] = ("data",),
        auth_file: str = "",
        ca_file: str = "",
        contents: bool = True,
        signed: Literal["auto", "refuse", "strip", "annotate", "resign"] = "auto",
        allow_http: bool = False,
    ) -> None:
        self._signed = signed
        if not stages:
            raise ValueError("stages must not be empty")
        self._url = parse_http_url(url, instead_of_password="write them into auth_file", allow_http=allow_http)
        self._contents = contents
        self.events = ["helo" if stage == "ehlo" else stage for stage in stages]
        self._header = self.watch_files(lambda: _build_header(auth_file), auth_file)
        self._tls = self.watch_files(lambda: create_client_context(ca_file), ca_file)
        self._session: aiohttp.ClientSession | None = None
        name = f"the MTA hook at {self._url.origin()}"
        errors = (aiohttp.ClientError, HookError)
        self._server = OutsideServer(name, math.inf, probe=self._probe, errors=errors)
        self.outside_servers = (self._server,)
        self.always_needs_server = True

    async def start(self) -> None:
        """Create the HTTP client; it connects with the first request."""
        self._session = open_session()

    async def stop(self) -> None:
        """Close all connections."""
        if self._session is not None:
            await self._session.close()

    async def connect(self, client: Client) -> Verdict | None:
        """Ask the hook about a new connection (stage `connect`)."""
        return await self._ask("connect", client)

    async def helo(self, client: Client) -> Verdict | None:
        """Ask the hook about the client's EHLO or HELO (stage `ehlo`)."""
        return await self._ask("ehlo", client)

    async def auth(self, client: Client) -> Verdict | None:
        """Ask the hook about a client that has logged in (stage `auth`)."""
        return await self._ask("auth", client)

    async def mail(self, client: Client, envelope: Envelope) -> Verdict | None:
        """Ask the hook about the envelope sender (stage `mail`)."""
        return await self._ask("mail", client, envelope)

    async def rcpt(self, client: Client, envelope: Envelope, recipient: Recipient) -> Verdict | None:
        """Ask the hook about a new recipient, which is the last address in the request's `to` (stage `rcpt`)."""
        return await self._ask("rcpt", client, envelope)

    async def data(self, message: Message) -> Verdict | None:
        """Ask the hook about the message and apply its modifications (stage `data`).

        Raises ServerOut, HookError, ProtectedError, StoreError or MailDataLost.
        """
        members = describe("data", message.client, self.node.hostname, message.envelope)
        hook_id = secrets.token_hex(8)  # the queue id does not exist yet, and Stalwart's ids have 64 bits
        members["context"]["queue"] = {"id": hook_id}
        # Many WSGI servers drop a chunked body. Building it twice keeps a large message out of memory.
        size_bytes = sum([len(chunk) async for chunk in _build_body(members, message, contents=self._contents)])
        answer = await self._post(_build_body(members, message, contents=self._contents), size_bytes)
        # Event mtahooks.answered: An MTA hook has answered about a message, which it knows as `hook_id`.
        log.info("mtahooks.answered", hook_id=hook_id, sender=message.envelope.sender)
        if isinstance(answer.verdict, Reject | TempFail | Discard | Disconnect):
            return answer.verdict  # the message is not kept, so even an invalid modification does not matter
        modify(message, answer.modifications)
        body = [_string(item, "value").encode() for item in answer.modifications if item.get("type") == REPLACE]
        if any(body):  # as in Stalwart, an empty replacement leaves the body unchanged
            await apply_body(message, body, self._signed)
        return answer.verdict

    async def _ask(self, stage: str, client: Client, envelope: Envelope | None = None) -> Verdict | None:
        body = _encode(describe(stage, client, self.node.hostname, envelope))
        return (await self._post(body, len(body))).verdict

    async def _post(self, body: bytes | AsyncIterator[bytes], size_bytes: int) -> HookAnswer:
        """Send a request to the hook and parse its answer. Raises ServerOut or HookError."""
        assert self._session is not None
        header = {**self._header.value, "Content-Length": str(size_bytes)}
        async with (
            self._server.call(),
            self._session.post(
                self._url, data=body, headers=header, allow_redirects=False, ssl=self._tls.value
            ) as answer,
        ):
            if not 200 <= answer.status < 300:
                raise HookError(f"the hook answered {answer.status}")
            text = await read_body(answer, ANSWER_BYTES_MAX + 1)
        if len(text) > ANSWER_BYTES_MAX:
            raise HookError(f"the answer is larger than {ANSWER_BYTES_MAX} bytes")
        return parse_answer(text)

    async def _probe(self) -> None:
        """Ask the hook about a connection from this machine. It may object if it does not know that stage."""
        assert self._session is not None
        body = _encode(describe("connect", Client("127.0.0.1"), self.node.hostname))
        header = self._header.value
        async with self._session.post(
            self._url, data=body, headers=header, allow_redirects=False, ssl=self._tls.value
        ) as answer:
            if answer.status >= 500:
                raise HookError(f"the hook answered {answer.status}")


# -- requests ----------------------------------------------------------------------------------------------------------


def describe(stage: str, client: Client, hostname: str, envelope: Envelope | None = None) -> dict[str, Any]:
    """Build the `context` and `envelope` members of a hook request."""
    version, _, cipher = client.tls.partition(" ")
    context: dict[str, Any] = {
        "stage": stage,
        "client": {
            "ip": client.address,
            "port": client.port,
            "ptr": client.name or None,
            "helo": client.helo or None,
            "activeConnections": 1,  # as Stalwart itself sends it
        },
        "sasl": {"login": client.user} if client.user else None,
        "tls": {"version": version, "cipher": cipher} if client.tls else None,
        "server": {"name": hostname, "port": client.local_port, "ip": client.local_address or None},
        "protocol": {"version": 1},
    }
    members: dict[str, Any] = {"context": {key: value for key, value in context.items() if value is not None}}
    if envelope is not None:
        members["envelope"] = {
            "from": {"address": envelope.sender.lower()},
            "to": [{"address": recipient.address.lower()} for recipient in envelope.recipients],
        }
    return members


async def _build_body(members: dict[str, Any], message: Message, *, contents: bool) -> AsyncIterator[bytes]:
    """Yield the JSON request for a message in chunks, so that the whole message is never in memory."""
    part: dict[str, Any] = {
        "headers": [[field.name, _raw_value(field)] for field in message.fields],
        "serverHeaders": [],
        "size": message.size_bytes,
    }
    if not contents:
        yield _encode({**members, "message": {**part, "contents": ""}})
        return
    opening = _encode({**members, "message": part})
    yield opening[:-2] + b',"contents":"'
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    async for chunk in message.body():
        yield json.dumps(decoder.decode(chunk))[1:-1].encode()
    yield json.dumps(decoder.decode(b"", final=True))[1:-1].encode()
    yield b'","raw":"'
    async for piece in regroup(message.content(), BASE64_BYTES):
        yield base64.b64encode(piece)
    yield b'"}}'


def _encode(members: dict[str, Any]) -> bytes:
    return json.dumps(members, separators=(",", ":")).encode()


def _raw_value(field: Field) -> str:
    """Return everything after a header field's colon, including whitespace and line ends."""
    return field.raw.partition(b":")[2].decode("utf-8", "replace")


# -- answers -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class HookAnswer:
    """A hook's answer: its verdict, and the modifications that it requests."""

    verdict: Verdict | None
    modifications: tuple[dict[str, Any], ...] = ()


def parse_answer(text: bytes) -> HookAnswer:
    """Parse the JSON answer of a hook. Raises HookError."""
    try:
        answer = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise HookError(f"the answer is not JSON: {error}") from None
    if not isinstance(answer, dict):
        raise HookError("the answer is not a JSON object")
    action = answer.get("action")
    response = answer.get("response") or {}
    modifications = answer.get("modifications") or []
    if not isinstance(response, dict) or not isinstance(modifications, list):
        raise HookError("response must be an object, and modifications a list")
    if len(modifications) > MODIFICATIONS_MAX or not all(isinstance(item, dict) for item in modifications):
        raise HookError(f"modifications must be at most {MODIFICATIONS_MAX} objects")
    return HookAnswer(_judge(action, response), tuple(modifications))


def _judge(action: object, response: dict[str, Any]) -> Verdict | None:
    """Translate the `action` and `response` of an answer into a verdict. Raises HookError."""
    text = str(response.get("message") or "refused by a hook")
    text = "".join(character if " " <= character <= "~" else "?" for character in text)[:TEXT_MAX]
    match action:
        case "accept":
            return None  # not `Accept`, so that the remaining sinks are still asked
        case "discard":
            return Discard()
        case "quarantine":
            return Quarantine(text)
        case "reject":
            refusal = _build_refusal(response, text)
            return Disconnect(text, refusal.code, refusal.status) if response.get("disconnect") is True else refusal
        case _:
            raise HookError(f"action must be one of accept, discard, quarantine, reject: {str(action)[:40]!r}")


def _build_refusal(response: dict[str, Any], text: str) -> Reject | TempFail:
    """Build the verdict for the action `reject`, which is temporary with a 4yz status. Raises HookError."""
    code = response.get("status", 550)
    if not isinstance(code, int):
        code = 550
    status = str(response.get("enhanced_status") or response.get("enhancedStatus") or "")
    try:
        if 400 <= code < 500:
            return TempFail(text, code, status or "4.7.1")
        return Reject(text, code, status or "5.7.1")
    except ValueError as error:
        raise HookError(f"response: {error}") from None


def modify(message: Message, modifications: Sequence[dict[str, Any]]) -> None:
    """Apply a hook's header and envelope modifications in order. Raises HookError if one is invalid."""
    for item in modifications:
        kind = item.get("type")
        try:
            _modify(message, kind, item)
        except (ValueError, TypeError, KeyError) as error:
            raise HookError(f"modification {str(kind)[:40]!r}: {error}") from None


def _modify(message: Message, kind: object, item: dict[str, Any]) -> None:
    """Apply one modification of the type `kind`. Raises ValueError, TypeError or KeyError if it is malformed."""
    match kind:
        case "addHeader":
            message.add_header(_string(item, "name"), _value(item))
        case "insertHeader":
            message.fields = _insert(
                message.fields, _index(item, default=0), make_field(_string(item, "name"), _value(item))
            )
        case "changeHeader" if _value(item) and _string(item, "name") not in message.headers:
            message.add_header(_string(item, "name"), _value(item))
        case "changeHeader" | "deleteHeader":
            name = _string(item, "name")
            field = make_field(name, _value(item)) if kind == "changeHeader" and _value(item) else None
            message.fields = _replace(message.fields, name, _index(item, default=1), field)
        case "addRecipient" | "addRcpt":
            if "@" in _address(item) and not _find_recipients(message, item):  # Stalwart ignores other values
                message.add_recipient(_address(item))
        case "deleteRecipient" | "deleteRcpt":
            for address in (_address(item), *_find_recipients(message, item)):
                message.remove_recipient(address)
        case "changeFrom":
            message.set_sender(_address(item))
        case "replaceContents":
            _string(item, "value")  # only validated here; `apply_body` applies it last
        case _:
            raise ValueError("there is no such modification")


def _find_recipients(message: Message, item: dict[str, Any]) -> list[str]:
    """Return the recipients that a modification names. The hook has seen them in lower case."""
    wanted = _address(item).lower()
    return [recipient.address for recipient in message.envelope.recipients if recipient.address.lower() == wanted]


def _insert(fields: tuple[Field, ...], index: int, field: Field) -> tuple[Field, ...]:
    """Insert `field` before the `index`-th field of the same name (from 1), or before the last if there are fewer.

    If `index` is 0 or no field has that name, insert it at the top.
    """
    places = [place for place, old in enumerate(fields) if old.is_named(field.name)][:index]
    place = places[-1] if places else 0
    return (*fields[:place], field, *fields[place:])


def _replace(fields: tuple[Field, ...], name: str, index: int, field: Field | None) -> tuple[Field, ...]:
    """Return the fields with the `index`-th one called `name` (from 1) replaced, or deleted if `field` is None.

    If there is no such field, they are returned unchanged.
    """
    places = [place for place, old in enumerate(fields) if old.is_named(name)]
    if not 1 <= index <= len(places):
        return fields
    place = places[index - 1]
    replacement = () if field is None else (field,)
    return (*fields[:place], *replacement, *fields[place + 1 :])


def _string(item: dict[str, Any], key: str) -> str:
    value = item[key]
    if not isinstance(value, str):
        raise ValueError(f"{key} is not a string")
    return value


def _address(item: dict[str, Any]) -> str:
    """Return the address in a modification, without the angle brackets that some hooks add."""
    return _string(item, "value").strip().removeprefix("<").removesuffix(">").strip()


def _value(item: dict[str, Any]) -> str:
    """Return the header value in a modification, stripped and folded so that it makes one valid field.

    Stalwart copies the value unchecked, so hooks send bare LF and overlong lines. A line that does not begin with
    whitespace is indented, because it would otherwise start another field.
    """
    line_bytes_max = LINE_BYTES_MAX - len(f"{_string(item, 'name')}: ")
    lines: list[str] = []
    for line in _LINE_BREAK.split(_string(item, "value").strip(" \t\r\n")):
        if len(line.encode("utf-8", "replace")) <= line_bytes_max:
            lines.append(line)
        else:
            lines += _FOLDED_LINE.findall(line)
    return "\r\n".join(line if line[0] in " \t" else f" {line}" for line in lines if line.strip(" \t")).lstrip(" ")


def _index(item: dict[str, Any], *, default: int) -> int:
    index = item.get("index", default)
    if not isinstance(index, int) or isinstance(index, bool) or index < 0:
        raise ValueError("index must be an integer of at least 0")
    return index


# -- settings ----------------------------------------------------------------------------------------------------------


def _build_header(path: str) -> dict[str, str]:
    """Build the HTTP header of all requests, with the Authorization field from the file `path` if that is set."""
    text = load_password(path)
    if not text.isprintable() or not text.isascii():
        raise ValueError(f"auth_file {path} does not hold one line of ASCII, as: Bearer SECRET")
    return {"Content-Type": "application/json"} | ({"Authorization": text} if text else {})
