"""One inbound SMTP session: the greeting, the turns of commands and replies, and the end.

The session answers the commands in place of aiosmtpd, for speed (pipelined commands are answered in one write, mail
data is read in large pieces) and because aiosmtpd changes the case of parameters and has no enhanced status codes
(RFC 2034).

    connection.py       the transport under it
    protocol.py         the state of the session, and commands that are answered at once
    data_commands.py    DATA and BDAT
    auth_command.py     AUTH
    stream_receiver.py  the stream of a peer
    session_sinks.py    what sinks do in a session

Simple commands and small messages are answered as they arrive. The session gets a task only when something has to be
awaited, which for most clients without TLS is never.

No reply repeats what the client sent; the details of a refusal are in the log. A session is never cancelled while a
message is being stored, even if its client is gone, so that every stored message is counted.
"""

from __future__ import annotations

import asyncio
import re
import ssl
import time
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

import structlog

from smtp_edge.reply import LOCAL_ERROR, Goodbye, Reply
from smtp_edge.server.data.receive_memory import ReceiveMemory
from smtp_edge.server.policy.client_limits import ClientEvent
from smtp_edge.server.session.auth import RESPONSE_BYTES_MAX, AuthCommand
from smtp_edge.server.session.command_parser import decode_hello, decode_line, split_line
from smtp_edge.server.session.connection import HangUp, InboundConnection
from smtp_edge.server.session.data_commands import DataReceiver
from smtp_edge.server.session.options import Acceptor, SessionOptions
from smtp_edge.server.session.protocol import BAD_SEQUENCE, BYE, UNKNOWN_VERB, ProtocolState
from smtp_edge.server.session.proxy_protocol import ProxiedClient
from smtp_edge.server.session.read_buffer import LINE_TOO_LONG
from smtp_edge.server.session.sinks import SessionSinks
from smtp_edge.server.session.stream_receiver import StreamReceiver
from smtp_edge.smtp import peer_stream
from smtp_edge.smtp.address import SyntaxFault
from smtp_edge.smtp.peer_extension import KEYWORD

log = structlog.get_logger()

INLINE_COMMANDS_MAX = 8
"""Commands of one segment that are answered without waking the session's task."""
COMMANDS_PER_TURN_MAX = 64
"""Commands answered in a row before other sessions run. A refused command ends the turn too, so that a client that
floods the server with bad commands does not slow down the others."""
OUT_BYTES_MAX = 32 * 1024
"""Replies to pipelined commands are collected up to this size and then sent."""
LAST_IN_GROUP = frozenset({b"HELO", b"EHLO", b"DATA", b"AUTH"})
"""After these a client has to wait for the reply (RFC 2920 section 3.1, RFC 4954). STARTTLS checks it by itself."""
HELLO_VERBS = frozenset({b"HELO", b"EHLO"})
HTTP_VERBS = frozenset({b"GET", b"POST", b"PUT", b"HEAD", b"CONNECT", b"OPTIONS", b"DELETE"})
"""A web page can make a browser connect to this port; the session ends before the request can contain SMTP commands."""
BAD_CODES = frozenset({500, 501, 502, 503, 504, 555})
BARE_LF = Reply(500, "lines end in CRLF", "5.5.2")
PLAIN_COMMAND = re.compile(rb"([A-Za-z]+)(|(?: [ -~]*))\r\n")
"""The form of nearly all commands: a word, visible ASCII, CRLF."""
BROKEN = Reply(421, "local error, closing", "4.3.0")
OUT_OF_TURN = Reply(554, "talking before your turn", "5.5.0")


class SessionRegistry(Protocol):
    """The listener that a session belongs to."""

    memory: ReceiveMemory

    def enter(self, session: SmtpSession) -> Reply | None:
        """A session begins: None, or the refusal if there are too many."""
        ...

    def leave(self, session: SmtpSession) -> None:
        """The session has ended; called once for each `enter`."""
        ...


class SmtpSession(InboundConnection):
    """A session with one client, from its connection to the end."""

    def __init__(
        self,
        options: SessionOptions,
        acceptor: Acceptor,
        registry: SessionRegistry,
        *,
        loop: asyncio.AbstractEventLoop,
        proxied: ProxiedClient | None = None,
        connection: Any = None,
    ) -> None:
        """`connection` is the registry's own record of a client that it has counted already."""
        super().__init__(options, loop)
        self.connection = connection
        self._acceptor, self._registry, self._proxied = acceptor, registry, proxied
        self.state: ProtocolState
        """Set by `connection_made`."""
        self._line_max = options.limits.command_line_bytes_max
        self._running = self._busy = self._ending = self._draining = self._streaming = False
        self._sinks: SessionSinks | None = None
        self._reply_to_review: tuple[bytes, Reply] | None = None
        """A verb and its reply, which the session's task shows to the sinks before the client gets it."""
        self._awaited_verbs: dict[bytes, Callable[[str], Awaitable[Reply | None]]] = {}
        """Commands whose answer may have to wait; all others are in `state.verbs`."""

    # -- called by the transport and the listener ----------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin the session. With implicit TLS the handshake is over."""
        self.state = ProtocolState(self.options, self._acceptor, self._attach(transport, self._proxied))
        self.receiver = DataReceiver(
            self.state,
            self.read_buffer,
            self._acceptor,
            self._registry.memory,
            self.watch,
            self._flush,
            self._answer_message,
        )
        if self.options.greets_at_once:
            self._greet_inline()
        else:
            self._create_task(self._run(self._greet))

    @property
    def address(self) -> str:
        """The client's address; behind a load balancer, the one that the PROXY header names."""
        return self.state.client.address

    def check_timeout(self, now: float) -> None:
        """End the session if the client has been silent or slow for too long."""
        self.watch.between_transactions = self.state.transaction is None
        reply = self.watch.find_timeout(now)
        if reply is None:
            return
        self.read_buffer.fail(HangUp(reply))
        if self._paused:
            self.abort()

    def close_soon(self) -> None:
        """End the session after the current command."""
        self._ending = True
        if self._streaming or not (self._busy or self.receiver.in_data):
            self._interrupt()

    def drain(self, draining: bool) -> None:
        """End the session as soon as no transaction is open; False revokes it."""
        self._draining = draining
        idle = self._streaming or (not self._busy and self.state.transaction is None)
        if draining and idle:
            self._interrupt()

    def _interrupt(self) -> None:
        if self._streaming:
            self.read_buffer.fail(Goodbye(self._closing()))
        elif self._running and self._handler_coroutine is not None:
            self._handler_coroutine.cancel()
        else:  # a task that is cancelled before its first step would not close the session
            self.read_buffer.fail(HangUp(self._closing()))

    # -- dialogue ------------------------------------------------------------------------------------------------------

    def _greet_inline(self) -> None:
        """Greet a client about whom nobody has to be asked, and go on without a task."""
        self.read_buffer.start_reader = self._take_over
        try:
            self._out = self._admit().wire
        except Exception as error:
            self.read_buffer.fail(error)
        else:
            self._pass_turn()
            self.read_buffer.inline_handler = self._answer_inline

    def _take_over(self) -> None:
        self._create_task(self._run(self._answer_next))

    async def _run(self, first_step: Callable[[], Awaitable[None]]) -> None:
        self._running = True
        self._awaited_verbs = {
            b"STARTTLS": self._starttls,
            b"AUTH": AuthCommand(self.state, self._exchange_auth, self._approve_login).run,
            b"BDAT": self.receiver.bdat,
        }
        if self.options.mesh:
            self._awaited_verbs[KEYWORD.encode()] = self._stream
        if self.options.sinks is not None:
            self._sinks = SessionSinks(self.options.sinks, self.state, self._demand_turn)
            self.receiver.hooks = self._sinks.hooks
            self._awaited_verbs |= self._sinks.take_verbs()
        try:
            await first_step()
            await self._serve_commands()
        except Goodbye as goodbye:
            self._out += goodbye.reply.wire
            if self.state.client.helo and goodbye.reply.code != 221:
                await self._linger()
        except HangUp as hang_up:
            self._out += hang_up.reply.wire
        except asyncio.CancelledError:
            self._out += self._closing().wire
        except (ConnectionError, ssl.SSLError):
            pass
        except Exception:
            log.exception("session.bug", client=self.address)
            self._out += BROKEN.wire
        finally:
            try:
                self._close()
                await self.receiver.discard()
            finally:
                if self._sinks is not None:
                    await self._sinks.close()

    def _close(self) -> None:
        self.read_buffer.clear()
        self._registry.leave(self)
        self._write_out()
        self._wire.close()

    def _admit(self) -> Reply:
        """The greeting. Goodbye if the client is refused."""
        refusal = self._registry.enter(self)
        if refusal is not None:
            raise Goodbye(refusal)
        if self.options.peer_of is not None:
            self._identify_peer(self.options.peer_of)
        return self.state.greeting()

    async def _greet(self) -> None:
        greeting = self._admit()
        if self._sinks is not None:
            await self._sinks.connect()
        delay_s = self.options.limits.greeting_delay_s
        if delay_s:
            await asyncio.sleep(delay_s)
            self._demand_turn("before the greeting")
        self._out += greeting.wire

    def _identify_peer(self, peer_of: Callable[[bytes], str]) -> None:
        certificate = self._wire.get_extra_info("ssl_object").getpeercert(binary_form=True)
        try:
            self.state.set_peer(peer_of(certificate or b""))
        except ValueError as error:
            log.warning("mesh.peer_refused", client=self.address, reason=str(error))
            raise Goodbye(Reply(554, "not a member of this cluster", "5.7.1")) from None

    async def _answer_next(self) -> None:
        """Deal with what the task was started for. A client that was refused gets no answer to what it has sent."""
        self.read_buffer.check()
        line_max = self._line_max
        await self._answer(await self._read_line(line_max), line_max)
        if self._ending or self._draining:
            self._end_if_asked()

    async def _serve_commands(self) -> None:
        """Answer commands until an exception ends the session."""
        line_max = self._line_max
        while True:
            for _ in range(COMMANDS_PER_TURN_MAX):
                line = None if self.receiver.in_data else self.read_buffer.take_line(line_max)
                good = await self._answer(line or await self._await_line(line_max), line_max)
                if self._ending or self._draining:
                    self._end_if_asked()
                if not good:
                    break
            await asyncio.sleep(0)

    def _end_if_asked(self) -> None:
        if not self.receiver.in_data and (self._ending or self.state.transaction is None):
            raise Goodbye(self._closing())

    async def _await_line(self, line_max: int, *, command: bool = True) -> bytes:
        """Send the collected replies and read a line. The idle timeout is for the line, not for its pieces."""
        self._pass_turn()
        if self._paused:
            await self._writer.drain()
        if command and not self.receiver.chunked:  # between chunks, a command may leave a file to be removed
            self.read_buffer.inline_handler = self._answer_inline
        return await self._read_line(line_max)

    async def _read_line(self, line_max: int) -> bytes:
        """Wait for a whole line. Empty if a message has arrived instead, or a reply has to be reviewed by sinks."""
        receiver = self.receiver
        try:
            line: bytes | None = b""
            while not (receiver.arrived or self._reply_to_review):
                if receiver.passing:  # a client that has left gets its reply first, if it still reads
                    await receiver.wait_passed()
                    self.read_buffer.check()
                    continue
                if not receiver.in_data and (line := self.read_buffer.take_line(line_max)) is not None:
                    break
                await self.read_buffer.wait()
                if self._paused:
                    await self._writer.drain()
        finally:
            self.read_buffer.inline_handler = None
        self.watch.stop()
        return line or b""

    def _answer_inline(self, data: bytes) -> tuple[int, bool]:
        """Answer simple commands as they arrive, without waking the session's task.

        Returns how many bytes were handled, and whether the task has to look at the rest: long or malformed lines, and
        commands whose answer has to wait.
        """
        receiver = self.receiver
        if self._reply_to_review is not None or self._paused or receiver.arrived:
            return 0, True
        if receiver.passing:
            return 0, False
        state, at, size, count = self.state, 0, len(data), 0
        while command := PLAIN_COMMAND.match(data, at, at + self._line_max):
            verb, argument, end = command[1].upper(), command[2].decode().strip(), command.end()
            answer = state.verbs.get(verb)
            if (answer is None and verb != b"DATA") or (end < size and verb in LAST_IN_GROUP):
                if verb == b"BDAT" and (taken := receiver.take_only_chunk(argument, data, end)):
                    return end + taken, receiver.arrived  # the replies so far go with the one to the message
                break
            at, count = end, count + 1
            try:
                try:
                    reply = receiver.data(argument) if answer is None else answer(state, argument)
                except Exception as error:
                    reply = self._reply_to_error(error)
                if reply is BYE:
                    self._quit_inline()
                    return at, False
                if receiver.hooks is not None and self._sinks is not None and self._sinks.may_refuse(verb, reply):
                    self._reply_to_review = verb, reply
                    return at, True
                if reply.code in BAD_CODES:
                    state.count_bad_command()
                self._out += reply.wire
                if self._ending or self._draining:
                    self._end_if_asked()
            except Goodbye as goodbye:
                self.read_buffer.fail(goodbye)
                return at, False
            if at == size or reply.code >= 400 or count == INLINE_COMMANDS_MAX:
                break
        if at:
            self._pass_turn()
        return at, self._paused or (at < size and (size - at > self._line_max or data.find(b"\n", at) >= 0))

    def _quit_inline(self) -> None:
        if self._handler_coroutine is None:
            self._out += BYE.wire
            self._close()
        else:
            self.read_buffer.fail(Goodbye(BYE))

    def _answer_message(self, reply: Reply) -> None:
        """Send the reply to a message without waking the session's task."""
        try:
            if reply.code in BAD_CODES:
                self.state.count_bad_command()
            self._out += reply.wire
            if self._ending or self._draining:
                self._end_if_asked()
        except Goodbye as goodbye:
            self.read_buffer.fail(goodbye)
            return
        self._pass_turn()
        self.read_buffer.offer_again()

    async def _answer(self, line: bytes, line_max: int) -> bool:
        """Answer a command line; False if the command was refused."""
        self._busy = True
        try:
            arrived = self.receiver.arrived
            reply = await (self.receiver.finish() if arrived else self._find_reply(line, line_max))
        except Exception as error:
            reply = self._reply_to_error(error)
        finally:
            self._busy = False
        if reply is not None:
            if reply.code in BAD_CODES:
                self.state.count_bad_command()
            self._out += reply.wire
        if self.receiver.is_stale:
            await self.receiver.discard()
        if len(self._out) > OUT_BYTES_MAX:
            await self._flush()
        return reply is None or reply.code < 400

    async def _find_reply(self, line: bytes, line_max: int) -> Reply | None:
        """The reply to a command line; None if it has been sent already."""
        if self._reply_to_review is not None and self._sinks is not None:
            (verb, reply), self._reply_to_review = self._reply_to_review, None
            return await self._sinks.review(verb, reply)
        if len(line) > line_max:
            return LINE_TOO_LONG
        if not line.endswith(b"\r\n") and self.options.mail_data.bare_newlines == "refuse":
            return BARE_LF
        verb, argument = split_line(line)
        if verb in LAST_IN_GROUP:
            self._demand_turn(verb.decode("ascii"))
        answer = self.state.verbs.get(verb)
        if verb == b"DATA":
            return self.receiver.data(decode_line(argument))
        if answer is not None:
            odd = verb in HELLO_VERBS and self.state.takes_odd_names
            reply = answer(self.state, decode_hello(argument) if odd else decode_line(argument))
            if reply is BYE:
                raise Goodbye(BYE)
            if self._sinks is not None and self._sinks.may_refuse(verb, reply):
                return await self._sinks.review(verb, reply)
            return reply
        awaited = self._awaited_verbs.get(verb)
        if awaited is not None:
            return await awaited(decode_line(argument))
        if verb in HTTP_VERBS:
            raise Goodbye(UNKNOWN_VERB)
        return UNKNOWN_VERB

    def _demand_turn(self, verb: str) -> None:
        """Goodbye if the client has sent more without waiting for the reply to `verb`, and `pipelining` is strict."""
        if len(self.read_buffer) and self.options.pipelining == "strict":
            log.info("session.out_of_turn", client=self.address, verb=verb)
            raise Goodbye(OUT_OF_TURN)

    def _reply_to_error(self, error: Exception) -> Reply:
        """The reply to a command that raised an exception. Exceptions that end the session are raised again.

        An error of this program is answered 451, so that the client keeps the message and tries again.
        """
        if isinstance(error, SyntaxFault):
            return Reply(error.code, str(error), error.status)
        if isinstance(error, Goodbye | HangUp | ConnectionError):
            raise error
        log.exception("session.bug", client=self.address, exc_info=error)
        self.state.end_transaction()
        return LOCAL_ERROR

    def _closing(self) -> Reply:
        return Reply(421, f"{self.options.hostname} is closing", "4.3.2")

    def _pass_turn(self) -> None:
        """Start the client's clock, and send the collected replies at the end of this turn of the event loop."""
        self.watch.await_client(time.monotonic(), data=self.receiver.in_data)
        self._end_of_turn.call(self._write_out)

    # -- the stream of a peer ------------------------------------------------------------------------------------------

    async def _stream(self, argument: str) -> Reply:
        """Returns only a refusal: no command follows a stream, whatever ends it."""
        state = self.state
        if argument.upper() != peer_stream.STREAM:
            raise SyntaxFault(f"syntax: {KEYWORD} {peer_stream.STREAM}")
        if not state.extended or state.transaction is not None:
            return BAD_SEQUENCE
        receiver = StreamReceiver(
            state.described_client, self.options.mail_data, self._acceptor, self._registry.memory, self._send_streamed
        )
        self._streaming = True
        self._send_streamed(peer_stream.GO_AHEAD.wire)
        try:
            await receiver.serve(self.read_buffer)
        except Exception as error:
            self._reply_to_error(error)
            raise Goodbye(BROKEN) from error

    def _send_streamed(self, replies: bytes) -> None:
        self._out += replies
        self.watch.await_client(time.monotonic())
        self._write_out()
        if self._paused:  # it sends, and does not read
            self.abort()

    # -- TLS and AUTH --------------------------------------------------------------------------------------------------

    async def _starttls(self, argument: str) -> Reply | None:
        context = self.options.choose_tls(self.options.starttls, self.address)
        if context is None or self.state.client.tls or self.state.transaction is not None:
            return BAD_SEQUENCE
        if argument:
            return Reply(501, "no parameters allowed", "5.5.4")
        if len(self.read_buffer):
            raise Goodbye(Reply(554, "commands after STARTTLS in the clear", "5.7.0"))
        refusal = self.options.check_rate(ClientEvent.HANDSHAKE, self.address)
        if refusal is not None:
            return refusal
        self._out += Reply(220, "ready to start TLS", "2.0.0").wire
        self._write_out()  # no drain: the handshake may begin as soon as this is read
        try:
            tls = await self._shake_hands(context)
        except OSError as error:
            log.info("tls.failed", client=self.address, listener=self.options.listener, reason=_explain_tls(error))
            raise ConnectionError("no TLS") from error
        self.state.begin_tls(tls)
        return None

    async def _exchange_auth(self, challenge: str) -> bytes:
        """Send a challenge of AUTH and wait for the client's response."""
        self._out += f"334 {challenge}\r\n".encode()
        line = self.read_buffer.take_line(RESPONSE_BYTES_MAX)
        if line is None:
            line = await self._await_line(RESPONSE_BYTES_MAX, command=False)
        if len(line) > RESPONSE_BYTES_MAX:
            raise SyntaxFault("line too long", "5.5.2", code=500)
        self._demand_turn("AUTH")
        return line.rstrip(b"\r\n")

    async def _approve_login(self) -> Reply | None:
        """Ask the sinks about a client that has logged in: None, or the refusal."""
        return await self._sinks.auth() if self._sinks is not None else None


def _explain_tls(error: BaseException) -> str:
    return getattr(error, "reason", None) or str(error) or type(error).__name__
