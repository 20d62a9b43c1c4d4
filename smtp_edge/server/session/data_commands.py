"""Mail data of one session: DATA and BDAT, up to the reply that passes responsibility.

    DATA     354, lines up to CRLF.CRLF, reply
    BDAT     octets by count, a reply for each chunk; BDAT LAST ends the message (RFC 3030)

A chunk that is refused (no MAIL, no recipient, too large) is read all the same and discarded: a pipelining client has
sent it already, and its octets must never be taken for commands. A refused chunk ends the transaction.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Coroutine

import msgspec
import structlog

from smtp_edge.envelope import BodyType, Client, MailData, ReceivedMessage
from smtp_edge.reply import Goodbye, Reply
from smtp_edge.runtime.log_formats import Record
from smtp_edge.runtime.logs import record_writer, round_s
from smtp_edge.server.data.parser import BdatConversion, BinaryChunks, DataReader, TextChunks
from smtp_edge.server.data.receive_memory import ReceiveMemory
from smtp_edge.server.data.whole_message import read_whole, read_whole_chunk
from smtp_edge.server.data.writer import TOO_LARGE, MailDataWriter
from smtp_edge.server.session.options import Acceptor
from smtp_edge.server.session.protocol import OK, InboundTransaction, ProtocolState
from smtp_edge.server.session.read_buffer import ReadBuffer
from smtp_edge.server.session.timeouts import SlowClientWatch
from smtp_edge.sinks.engine.session_hooks import SessionHooks

log = structlog.get_logger()

DRAIN_FACTOR = 2
"""Mail data is read up to this multiple of SIZE, so that the client gets its 552; then the connection is closed."""
GO_AHEAD = Reply(354, "end data with <CR><LF>.<CR><LF>")
_CHUNK = re.compile(r"(\d{1,19})( +LAST)?", re.IGNORECASE | re.ASCII)


class IncomingMessage(msgspec.Struct, eq=False):
    """A message of which the mail data is arriving."""

    transaction: InboundTransaction
    began: float
    """Monotonic seconds."""
    writer: MailDataWriter | None = None
    """None before the first data, and if that was all of it."""
    whole: MailData | None = None
    """All of it, if it came in one piece."""

    @property
    def size_bytes(self) -> int:
        """What has arrived."""
        return self.whole.size_bytes if self.whole is not None else self.writer.size_bytes if self.writer else 0

    async def finish(self) -> MailData | Reply:
        """The complete mail data, or why it is refused."""
        if self.whole is not None:
            return self.whole
        assert self.writer is not None
        return await self.writer.finish()


class DataReceiver:
    """DATA and BDAT of one session. `flush` sends the replies that were collected."""

    def __init__(
        self,
        state: ProtocolState,
        read_buffer: ReadBuffer,
        acceptor: Acceptor,
        memory: ReceiveMemory,
        watch: SlowClientWatch,
        flush: Callable[[], Awaitable[None]],
        answer: Callable[[Reply], None],
    ) -> None:
        """`answer` sends the reply to a message that did not need the session's task."""
        self._answer, self._info = answer, record_writer(log)
        self._state, self._read_buffer, self._acceptor = state, read_buffer, acceptor
        self._memory, self._watch, self._flush = memory, watch, flush
        self.hooks: SessionHooks | None = None
        """Asks the sinks about each message; None if there are none."""
        self._options = state.options.mail_data
        self.message: IncomingMessage | None = None
        self.chunked = False
        """A part of a message has come by BDAT, which any command may end."""
        self._reader = DataReader()
        self.in_data = False
        """What the client sends is mail data, from the reply to DATA until that to the message."""
        self.arrived = False
        """The final dot has come: call `finish`."""
        self.passing = False
        """The final dot has come, and the reply will come by itself."""
        self._passed: asyncio.Future[None] | None = None
        self._rest: Coroutine[None, None, Reply] | None = None
        """What `finish` has to await for the reply, if the message is with the acceptor already."""

    def data(self, argument: str) -> Reply:
        """DATA. After the reply the mail data is taken as it arrives, without waking the session's task."""
        transaction = self._state.begin_data(argument)
        self.message = IncomingMessage(transaction, time.monotonic())
        self.in_data = True
        self._read_buffer.hand_to(self._take_data, self._end_data)
        return GO_AHEAD

    def _take_data(self, segment: bytes) -> bytes | None:
        message = self.message
        assert message is not None
        writer = message.writer
        if writer is None:
            whole = read_whole(segment, self._options)
            if whole is not None and self._memory.take(whole[0].size_bytes):
                message.whole, rest = whole
                return rest
            writer = message.writer = MailDataWriter(self._options, self._acceptor.spool, self._memory)
            self._reader = DataReader()
        reader = self._reader
        writer.feed(reader.feed(segment))
        if writer.size_bytes > self._options.size_bytes_max * DRAIN_FACTOR:
            raise Goodbye(TOO_LARGE)
        return reader.rest

    def _end_data(self) -> bool:
        """The final dot has come. False if the acceptor takes the message without the session's task."""
        message = self.message
        assert message is not None
        if self.hooks is None:
            data = message.whole or (message.writer.finish_inline() if message.writer is not None else None)
            if data is not None and self._pass_on(message, data):
                return False
        self.arrived = True
        return True

    def _pass_on(self, message: IncomingMessage, data: MailData) -> bool:
        """Give the message to the acceptor; True if its reply will come by itself."""
        size_bytes = data.size_bytes

        def answer(reply: Reply) -> None:
            self.message, self.passing = None, False
            self._end(message)
            self._log(message, reply, size_bytes)
            self._answer(reply)
            if self._passed is not None and not self._passed.done():
                self._passed.set_result(None)

        try:
            received = self._state.build_message(message.transaction, data, time.monotonic() - message.began)
            self._rest = self._acceptor.receive(received, answer)
        except Exception as error:  # the session's task answers it as that of any command
            self._rest = _fail(error)
        if self._rest is not None:
            return False
        self.passing = True
        self._watch.stop()
        return True

    async def wait_passed(self) -> None:
        """Wait for the reply to a message that is `passing`."""
        self._passed = asyncio.get_running_loop().create_future()
        try:
            await self._passed
        finally:
            self._passed = None

    def take_only_chunk(self, argument: str, segment: bytes, start: int) -> int:
        """BDAT LAST with a whole message behind it, from `start` on: it goes on as after a final dot.

        Returns the size of the chunk. 0: nothing was done, call `bdat`.
        """
        match, transaction = _CHUNK.fullmatch(argument), self._state.transaction
        if match is None or match[2] is None or transaction is None or self.message is not None:
            return 0
        size = int(match[1])
        if not transaction.recipients or transaction.mail.body_type is BodyType.BINARY_MIME:
            return 0
        whole = read_whole_chunk(segment[start : start + size], self._options) if start + size <= len(segment) else None
        if whole is None or not self._memory.take(whole.size_bytes):
            return 0
        self.message, self.in_data = IncomingMessage(transaction, time.monotonic(), whole=whole), True
        self._end_data()
        return size

    async def bdat(self, argument: str) -> Reply:
        """BDAT."""
        match = _CHUNK.fullmatch(argument)
        if match is None:  # the length of its data is unknown
            raise Goodbye(Reply(501, "syntax: BDAT size [LAST]", "5.5.4"))
        size, last = int(match[1]), match[2] is not None
        began = time.monotonic()
        transaction = self._state.begin_chunk()
        if isinstance(transaction, Reply):
            await self._skip(size)
            return transaction
        message = self._message_of(transaction)
        message.began, writer = began, message.writer
        assert writer is not None
        try:
            await self._take_chunk(size, writer)
        except BaseException:
            await self.discard()
            raise
        return await self.finish() if last or writer.refusal is not None else OK

    async def discard(self) -> None:
        """Delete an incomplete message."""
        message, self.message = self.message, None
        self.chunked = self.in_data = self.arrived = False
        if self._rest is not None:
            self._rest.close()
            self._rest = None
        if message is not None:
            await self._abort(message)

    @property
    def is_stale(self) -> bool:
        """True if the transaction of an incomplete message has ended: call `discard`."""
        return self.chunked and self.message is not None and self.message.transaction is not self._state.transaction

    async def finish(self) -> Reply:
        """End the mail data. The reply is the acceptor's, or that of an earlier check."""
        message = self.message
        assert message is not None
        self.message, self.chunked, self.arrived = None, False, False
        rest, self._rest = self._rest, None
        size_bytes = 0
        try:
            if rest is not None:
                size_bytes, reply = message.size_bytes, await rest
            else:
                data = await message.finish()
                size_bytes = data.size_bytes if isinstance(data, MailData) else 0
                reply = await self._accept(message, data) if isinstance(data, MailData) else data
        except BaseException:
            await self._abort(message)
            raise
        finally:
            self._end(message)
        self._log(message, reply, size_bytes)
        return reply

    # -- private -------------------------------------------------------------------------------------------------------

    async def _accept(self, message: IncomingMessage, data: MailData) -> Reply:
        """The reply of the sinks or of the acceptor."""
        received = self._state.build_message(message.transaction, data, time.monotonic() - message.began)
        checked = received if self.hooks is None else await self._ask_sinks(self.hooks, received)
        return checked if isinstance(checked, Reply) else await self._acceptor.accept(checked)

    async def _abort(self, message: IncomingMessage) -> None:
        self._release(message)
        if message.writer is not None:
            await message.writer.abort()

    def _release(self, message: IncomingMessage) -> None:
        """Give back its memory."""
        if message.writer is not None:
            message.writer.close()
        elif message.whole is not None:
            self._memory.give_back(message.whole.size_bytes)
            message.whole = None

    def _end(self, message: IncomingMessage) -> None:
        """The message has its reply."""
        self._release(message)
        self.in_data = False
        self._state.count_message()
        self._state.end_transaction()

    async def _ask_sinks(self, hooks: SessionHooks, message: ReceivedMessage) -> ReceivedMessage | Reply:
        """The message as the sinks have changed it, or their refusal."""
        return await hooks.data(message, self._acceptor.spool) if hooks.concerns(message) else message

    def _message_of(self, transaction: InboundTransaction) -> IncomingMessage:
        """The message that a chunk belongs to."""
        if self.message is None or self.message.transaction is not transaction:
            writer = MailDataWriter(self._options, self._acceptor.spool, self._memory, self._conversion(transaction))
            self.message, self.chunked = IncomingMessage(transaction, time.monotonic(), writer), True
        return self.message

    def _conversion(self, transaction: InboundTransaction) -> BdatConversion:
        if transaction.mail.body_type is BodyType.BINARY_MIME:
            return BinaryChunks()
        return TextChunks(repair=self._options.bare_newlines == "normalise")

    async def _take_chunk(self, size: int, writer: MailDataWriter) -> None:
        if size > self._options.size_bytes_max:
            writer.refuse(TOO_LARGE)
        if writer.refusal is None:
            await self._stream_count(size, writer.feed)
        else:
            await self._skip(size)

    async def _skip(self, size: int) -> None:
        """Read a chunk and discard it. Goodbye if it is far too large."""
        if size > self._options.size_bytes_max * DRAIN_FACTOR:
            raise Goodbye(TOO_LARGE)
        await self._stream_count(size, lambda _octets: None)

    async def _stream_count(self, size: int, take: Callable[[bytes], None]) -> None:
        """Read a chunk. If it has not all arrived, the client may be waiting for earlier replies (RFC 2920 3.2)."""
        if len(self._read_buffer) < size:
            await self._flush()
        missing = size

        def take_some(segment: bytes) -> bytes | None:
            nonlocal missing
            if len(segment) < missing:
                missing -= len(segment)
                take(segment)
                return None
            take(segment[:missing])
            return segment[missing:]

        if size:
            self._watch.await_client(time.monotonic(), data=True)
            try:
                await self._read_buffer.stream_to(take_some)
            finally:
                self._watch.stop()

    def _log(self, message: IncomingMessage, reply: Reply, size_bytes: int) -> None:
        transaction, took_s = message.transaction, time.monotonic() - message.began
        count = len(transaction.recipients)
        self._info(describe_transaction(self._state.client, transaction.sender, count, size_bytes, reply, took_s))


async def _fail(error: Exception) -> Reply:
    raise error


class TransactionRecord(Record, frozen=True):
    """A message has its final reply."""

    event = "transaction"
    listener: str
    client: str
    peer: str
    user: str
    sender: str
    recipients: int
    size_bytes: int
    reply: str
    duration_s: float
    """From the beginning of the mail data."""


def describe_transaction(
    client: Client, sender: str, recipients_count: int, size_bytes: int, reply: Reply, duration_s: float
) -> TransactionRecord:
    """The record of a message."""
    return TransactionRecord(
        client.listener,
        client.address,
        client.peer_id,
        client.user,
        sender,
        recipients_count,
        size_bytes,
        reply.line,
        round_s(duration_s),
    )
