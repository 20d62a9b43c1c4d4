"""Plays a dialogue against a listener, on each event loop and with each way to split the client's data.

`DOORS` names the product's listener implementations; every dialogue must give the same replies on each. `CUTS` are ways
to split the client's bytes into segments. Nodes run on uvloop where it is installed, else on asyncio's loop; the two
differ in how they treat closed sockets.
"""

import asyncio
import contextlib
import importlib.util
import itertools
import random
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Protocol, assert_never

from gossip.pki.identity import Authority, Identity
from smtp_edge.auth.users import hash_password
from smtp_edge.config.sections.listeners import AccessSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.listeners.listener import SharedListenerOptions
from smtp_edge.envelope import ReceivedMessage
from smtp_edge.reply import Reply
from tests.dialogs.script import Act, Check, Hear, Script, Send
from tests.steady_loop import SteadyLoop
from tests.support.parts.listening import (
    HOSTNAME,
    QUEUE,
    Remembering,
    SmallMailMemory,
    build_identity,
    chain_of,
    open_listener,
    open_peer_listener,
    write_certificate,
)
from tests.waiting import LIMIT_S

CRUMBS_MAX = 200
"""Pieces into which a segment is cut: single bytes if it is no longer than that."""


class Place(Protocol):
    """A listener that accepts connections."""

    host: str
    port: int
    acceptor: Remembering


Open = Callable[[Path, dict[str, Any], SharedListenerOptions], AbstractAsyncContextManager[Place]]


@asynccontextmanager
async def by_aiosmtpd(directory: Path, settings: dict[str, Any], shared: SharedListenerOptions) -> AsyncIterator[Place]:
    """The session on aiosmtpd's class."""
    async with open_listener(directory, shared, **settings) as door:
        yield door


DOORS: Mapping[str, Open] = {"aiosmtpd": by_aiosmtpd}


LOOPS: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {"asyncio": SteadyLoop}
if importlib.util.find_spec("uvloop"):
    import uvloop

    LOOPS["uvloop"] = uvloop.new_event_loop


def in_one(data: bytes) -> list[bytes]:
    """As the dialogue says it."""
    return [data]


def in_crumbs(data: bytes) -> list[bytes]:
    """Byte by byte, or in `CRUMBS_MAX` pieces; the same each time."""
    if len(data) <= CRUMBS_MAX:
        return [data[n : n + 1] for n in range(len(data))]
    places = [0, *sorted(random.Random(len(data)).sample(range(1, len(data)), CRUMBS_MAX - 1)), len(data)]
    return [data[start:end] for start, end in itertools.pairwise(places)]


CUTS: Mapping[str, Callable[[bytes], list[bytes]]] = {"whole": in_one, "crumbs": in_crumbs}


# -- what a dialogue may ask about accepted mail -----------------------------------------------------------------------


def _joined(words: Any) -> bytes:
    return ", ".join(words).encode()


FACTS: Mapping[str, Callable[[ReceivedMessage, bytes], bytes]] = {
    "sender": lambda message, data: message.envelope.sender.encode(),
    "recipients": lambda message, data: _joined(r.address for r in message.envelope.recipients),
    "orcpt": lambda message, data: _joined(r.orcpt for r in message.envelope.recipients),
    "notify": lambda message, data: _joined(str(r.notify).removeprefix("Notify.") for r in message.envelope.recipients),
    "body": lambda message, data: message.envelope.body_type.value.encode(),
    "smtputf8": lambda message, data: str(message.envelope.smtputf8).encode(),
    "envid": lambda message, data: message.envelope.envid.encode(),
    "ret": lambda message, data: message.envelope.ret.encode(),
    "requiretls": lambda message, data: str(message.envelope.requiretls).encode(),
    "client": lambda message, data: message.client.address.encode(),
    "port": lambda message, data: str(message.client.port).encode(),
    "name": lambda message, data: message.client.name.encode(),
    "helo": lambda message, data: message.client.helo.encode(),
    "protocol": lambda message, data: message.client.protocol.encode(),
    "user": lambda message, data: message.client.user.encode(),
    "forwarded": lambda message, data: str(message.client.forwarded).encode(),
    "token": lambda message, data: (message.transfer.token if message.transfer else "").encode(),
    "data": lambda message, data: data,
    "size": lambda message, data: str(message.data.size_bytes).encode(),
    "spooled": lambda message, data: str(message.data.path is not None).encode(),
}
"""Of the last accepted message and its mail data (dot-stuffed, as it is kept)."""


# -- scenery -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Scenery:
    """What is dear to make and the same for all dialogues."""

    certificate: Path
    key: Path
    trust: ssl.SSLContext
    relay: Identity
    peer: Identity


def build_scenery(directory: Path) -> Scenery:
    """Certificates."""
    authority = Authority.create("test", at=datetime.now(UTC))
    names = build_identity(authority, "self"), build_identity(authority, "peer")
    return Scenery(*write_certificate(directory), *names)


@asynccontextmanager
async def _open(script: Script, door: Open, directory: Path, scenery: Scenery) -> AsyncIterator[Place]:
    settings = {key: value for key, value in script.settings.items() if key not in ("from", "whole")}
    access = tuple(parse_section(AccessSettings, rule) for rule in settings.pop("access", ()))
    sections = settings.pop("sink", ())
    sinks = chain_of(directory, *sections) if sections else None
    shared = SharedListenerOptions(HOSTNAME, QUEUE, memory=SmallMailMemory(), access=access, sinks=sinks)
    answers = {key: _reply(settings.pop(key)) for key in ("admission", "answer") if key in settings}
    if settings.get("tls", "none") != "none":
        settings |= {"certificate": scenery.certificate, "key": scenery.key}
    if "users" in settings:
        settings["auth_users"] = directory / "users"
        lines = [f"{user}:{hash_password(password)}\n" for user, password in settings.pop("users").items()]
        settings["auth_users"].write_text("".join(lines), "utf-8")
    if "sender_map" in settings:
        settings["senders"] = directory / "senders"
        settings["senders"].write_text("\n".join(settings.pop("sender_map")), "utf-8")
    opened = open_peer_listener(directory, scenery.relay, sinks) if settings.pop("mesh", False) else None
    async with opened or door(directory, settings, shared) as place:
        place.acceptor.admission = answers.get("admission")
        if "answer" in answers:
            place.acceptor.answer = lambda message: answers["answer"]
        yield place
        await _wait_clean(shared.memory, directory / "spool" / "incoming")


async def _wait_clean(memory: ReceiveMemory, incoming: Path) -> None:
    """Whatever was said and however it ended, nothing of half a message stays: a moment later, for a file."""
    async with asyncio.timeout(LIMIT_S):
        while memory.kept_bytes or any(incoming.glob("*")):  # noqa: ASYNC110, ASYNC240
            await asyncio.sleep(0.005)


def _reply(text: str) -> Reply:
    code, status, words = text.split(" ", 2)
    return Reply(int(code), words, status)


# -- the play ----------------------------------------------------------------------------------------------------------


class Player:
    """A client that follows a script."""

    def __init__(self, script: Script, scenery: Scenery, cut: Callable[[bytes], list[bytes]]) -> None:
        self._script, self._scenery, self._cut = script, scenery, cut
        self._gone = False

    async def play(self, place: Place) -> None:
        """AssertionError with file and line where it goes otherwise."""
        address = self._script.settings.get("from")
        local = (address, 0) if address else None
        self._reader, self._writer = await asyncio.open_connection(place.host, place.port, local_addr=local)
        self._acceptor = place.acceptor
        try:
            for number, step in self._script.steps:
                async with asyncio.timeout(LIMIT_S):
                    fault = await self._do(step)
                assert fault is None, f"{self._script.path}, line {number}: {fault}"
            if not self._script.ends_itself:
                async with asyncio.timeout(LIMIT_S):
                    await self._take_leave()
        except TimeoutError:
            raise AssertionError(f"{self._script.path}, line {number}: waited in vain for {step}") from None
        finally:
            self._writer.close()
            with contextlib.suppress(OSError, ssl.SSLError):
                await self._writer.wait_closed()

    async def _do(self, step: Send | Hear | Act | Check) -> str | None:
        match step:
            case Send():
                await self._send(step.data)
            case Hear():
                heard = await self._line()
                if step.line is None:
                    return None if heard is None else f"expected the end, heard {heard!r}"
                if heard is None or not step.fits(heard):
                    return f"expected {step.line!r}, heard {heard!r}"
            case Act():
                await self._act(step)
            case Check():
                return await self._check(step)
            case _:
                assert_never(step)
        return None

    async def _send(self, data: bytes) -> None:
        for piece in self._cut(data):
            if self._writer.is_closing():
                return  # the server has had enough; what it said last is there to be heard
            self._writer.write(piece)
            await asyncio.sleep(0)

    async def _line(self) -> str | None:
        try:
            line = await self._reader.readline()
        except ConnectionError:  # what the server did not read turns its end into a reset
            return None
        assert not line or line.endswith(b"\r\n"), f"a line without its end: {line!r}"
        return line[:-2].decode() if line else None

    async def _act(self, step: Act) -> None:
        match step.what:
            case "tls":
                mesh = self._script.settings.get("mesh", False)
                context = self._scenery.peer.client_context() if mesh else self._scenery.trust
                await self._writer.start_tls(context, server_hostname=None if mesh else "relay.test")
            case "hello":
                await self._hello()
            case "ehlo":
                await self._ehlo()
            case "eof":
                self._writer.write_eof()
            case "hang up":
                self._writer.transport.abort()
            case "wait":
                await asyncio.sleep(step.seconds)
            case other:
                raise AssertionError(f"unknown act {other!r}")

    async def _hello(self) -> None:
        assert (await self._line() or "").startswith("220 "), "no greeting"
        await self._ehlo()

    async def _ehlo(self) -> None:
        await self._send(b"EHLO client.test\r\n")
        while (await self._line() or "250 ").startswith("250-"):
            pass

    async def _check(self, check: Check) -> str | None:
        messages = self._acceptor.messages
        if check.fact == "count":
            found = str(len(messages)).encode()
        elif not messages:
            return "nothing was accepted"
        else:
            found = FACTS[check.fact](messages[-1], self._acceptor.bodies()[-1])
        return None if found == check.value else f"expected {check.value[:200]!r}, found {found[:200]!r}"

    async def _take_leave(self) -> None:
        self._writer.write(b"QUIT\r\n")
        heard = [line async for line in self._rest()]
        assert heard == ["221 2.0.0 Bye"], f"{self._script.path}, at its end: heard {heard}"

    async def _rest(self) -> AsyncIterator[str]:
        while (line := await self._line()) is not None:
            yield line


async def play(script: Script, door: Open, cut: Callable[[bytes], list[bytes]], directory: Path, sc: Scenery) -> None:
    """Open a listener and play the dialogue against it. AssertionError."""
    async with _open(script, door, directory, sc) as place:
        await Player(script, sc, cut).play(place)
