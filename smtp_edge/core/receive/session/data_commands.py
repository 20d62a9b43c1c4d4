"""Handles the DATA and BDAT commands of an inbound session, from the first byte of a message to the final reply.

    DATA     354, lines up to CRLF.CRLF, reply
    BDAT     octets by count, a reply for each chunk; BDAT LAST ends the message (RFC 3030)

A chunk that is refused (no MAIL, no recipient, too large) is still read and then discarded: a pipelining client has
sent it already, and its octets must never be taken for commands. A refusal of the data also ends the transaction.
"""

import re
import time
from collections.abc import Coroutine
from dataclasses import replace
from functools import partial

import msgspec
import structlog

from smtp_edge.base.monitoring.log_formats import Record
from smtp_edge.base.monitoring.logs import record_writer, round_s
from smtp_edge.base.smtp.line_ends import TextChunks
from smtp_edge.core.receive.data.parser import BdatConversion, BinaryChunks, DataReader
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.data.repair import HeaderFilter
from smtp_edge.core.receive.data.writer import TOO_LARGE, Edit, MailDataWriter, mend_only
from smtp_edge.core.receive.session.client_name import ClientName
from smtp_edge.core.receive.session.options import Acceptor
from smtp_edge.core.receive.session.protocol import OK, InboundTransaction, ProtocolState
from smtp_edge.envelope import BodyType, Client, MailData, ReceivedMessage
from smtp_edge.reply import Goodbye, Reply
from smtp_edge.sinks.engine.session_hooks import SessionHooks

log = structlog.get_logger()

DRAIN_FACTOR = 2
"""A message that is too large is still read, up to this multiple of the size limit, so that the client gets its 552.

Beyond that, the connection is closed.
"""
GO_AHEAD = Reply(354, "end data with <CR><LF>.<CR><LF>")
_CHUNK = re.compile(r"(\d{1,19})( +LAST)?", re.IGNORECASE | re.ASCII)

type Answer = Reply | ReceivedMessage | Coroutine[None, None, Answer] | None
"""What the handler of an SMTP command returns to the session's command loop.

A `Reply` is sent to the client. A `ReceivedMessage` is passed on to be queued. A coroutine is run, and returns another
such value. None means that more input is needed first.
"""


class IncomingMessage(msgspec.Struct, eq=False):
    """A message whose mail data is arriving."""

    transaction: InboundTransaction
    writer: MailDataWriter
    began: float
    """When the mail data began, in monotonic seconds."""
    size_bytes: int = 0
    """Size of the complete mail data, for the log. It stays 0 if the data is refused."""


class Chunk(msgspec.Struct):
    """The progress of reading the octets that follow one BDAT command."""

    missing_bytes: int
    last: bool
    refusal: Reply | None
    """The reply to give after reading and discarding the chunk, if BDAT was not allowed; otherwise None."""


class DataReceiver:
    """Receives the mail data of one session."""

    def __init__(self, state: ProtocolState, acceptor: Acceptor, memory: ReceiveMemory) -> None:
        self._state = state
        self._acceptor = acceptor
        self._memory = memory
        self._options = state.options.mail_data
        self._write_record = record_writer(log)
        self._completion = state.options.completion
        """What the listener's settings ask for. The defaults for own clients complete only the envelope."""
        self.hooks: SessionHooks | None = None
        """Passes each complete message to the sinks (plug-ins) for a verdict.

        None if no sink takes part in sessions.
        """
        self.client_name = ClientName(state)
        self.message: IncomingMessage | None = None
        self._source: DataReader | Chunk | None = None
        self.in_data = False
        """Whether a message is being received or awaits its final reply, so that input must not be read as commands."""
        self.complete = False
        """Whether all mail data has arrived.

        The next reply is then the final one, and must be passed to `end_message`.
        """
        self.odd_line_end = False
        """Whether the current command has ended in something other than CRLF. The session sets this."""

    @property
    def seems_finished(self) -> bool:
        """True if the client may be waiting for the reply to a dot that has not ended the mail data."""
        return isinstance(self._source, DataReader) and self._source.seems_finished

    def data(self, argument: str) -> Reply:
        """Answer DATA. Raises SyntaxFault if the command is not allowed now."""
        transaction = self._state.begin_data(argument)
        # Only the listener's own setting allows another final dot; the default for own clients does not.
        odd = self.odd_line_end and self._options.bare_newlines == "normalise" and not self._state.is_stranger
        self.message = self._begin_message(transaction, None)
        self._source = DataReader(any_line_end=odd)
        self.in_data = True
        return GO_AHEAD

    def bdat(self, argument: str) -> Answer:
        """Handle a BDAT command, and prepare to read its chunk.

        Raises Goodbye, which ends the session, if the chunk's size is malformed or far too large.
        """
        match = _CHUNK.fullmatch(argument)
        if match is None:
            raise Goodbye(Reply(501, "syntax: BDAT size [LAST]", "5.5.4"))
        size_bytes = int(match[1])
        if size_bytes > self._options.size_bytes_max * DRAIN_FACTOR:
            raise Goodbye(TOO_LARGE)
        transaction = self._state.begin_chunk()
        chunk = Chunk(size_bytes, match[2] is not None, transaction if isinstance(transaction, Reply) else None)
        self._source = chunk
        self.in_data = True
        if not isinstance(transaction, Reply):
            if self.message is None:
                self.message = self._begin_message(transaction, self._choose_conversion(transaction))
            if size_bytes > self._options.size_bytes_max:
                self.message.writer.refuse(TOO_LARGE)
        return None if size_bytes else self._read_chunk(chunk, bytearray())

    def read(self, buffer: bytearray) -> Answer:
        """Remove mail data from the front of `buffer`. Return None if more is needed.

        Raises Goodbye if the message is far too large.
        """
        source = self._source
        message = self.message
        if isinstance(source, Chunk):
            return self._read_chunk(source, buffer)
        assert source is not None
        assert message is not None
        message.writer.feed(source.feed(buffer))
        buffer[:] = source.rest or b""
        if message.writer.size_bytes > self._options.size_bytes_max * DRAIN_FACTOR:
            raise Goodbye(TOO_LARGE)
        return None if source.rest is None else self._end_of_data(message, None)

    def end_message(self, reply: Reply) -> None:
        """Log the final reply to a `complete` message, release its memory and end its transaction."""
        message = self.message
        state = self._state
        assert message is not None
        self.message = None
        self._source = None
        self.in_data = False
        self.complete = False
        message.writer.close()
        sender = message.transaction.sender
        count = len(message.transaction.recipients)
        took_s = time.monotonic() - message.began
        self._write_record(describe_transaction(state.client, sender, count, message.size_bytes, reply, took_s))
        if reply.positive:
            state.options.own_refusals.note_accepted(state.client)
        state.count_message()
        state.end_transaction()

    async def discard(self) -> None:
        """Delete a message that will get no final reply, if there is one."""
        message = self.message
        self.message = None
        if message is not None:
            await message.writer.abort()

    def _begin_message(self, transaction: InboundTransaction, conversion: BdatConversion | None) -> IncomingMessage:
        """Create the writer for a message, with the repairs of the header that apply to this client."""
        options = self._state.rules.mail_data
        is_normalised_by_default = options.bare_newlines != self._options.bare_newlines and not isinstance(
            conversion, BinaryChunks
        )
        edit: Edit | None = mend_only if is_normalised_by_default else None
        if self._completion is not None and not self._state.is_stranger:
            edit = partial(self._completion.edit, transaction.sender)
        writer = MailDataWriter(options, self._acceptor.spool, self._memory, conversion, edit, self._build_filter())
        return IncomingMessage(transaction, writer, time.monotonic())

    def _build_filter(self) -> HeaderFilter | None:
        """Return the filter for a client's header. The mail of a peer has passed one at its first node."""
        state = self._state
        if state.client.peer_id:
            return None
        options = state.rules.mail_data
        bytes_max = min(options.header_bytes_max, options.size_bytes_max)
        return HeaderFilter(bytes_max, is_own=not state.is_stranger, removes_bcc=state.options.settings.remove_bcc)

    def _choose_conversion(self, transaction: InboundTransaction) -> BdatConversion:
        if transaction.mail.body_type is BodyType.BINARY_MIME:
            return BinaryChunks()
        return TextChunks(repair=self._state.rules.mail_data.bare_newlines == "normalise")

    def _read_chunk(self, chunk: Chunk, buffer: bytearray) -> Answer:
        """Move the octets of a BDAT chunk from `buffer` to the message. Return None while more of them are missing."""
        octets = bytes(buffer[: chunk.missing_bytes])
        message = self.message
        del buffer[: len(octets)]
        chunk.missing_bytes -= len(octets)
        if message is not None:
            message.writer.feed(octets)
        if chunk.missing_bytes:
            return None
        if message is not None and (chunk.last or message.writer.refusal is not None):
            return self._end_of_data(message, None)
        self._source = None
        self.in_data = False
        return chunk.refusal or OK

    def _end_of_data(self, message: IncomingMessage, data: MailData | Reply | None) -> Answer:
        """Return the next step for a message whose last byte has arrived: refuse it, ask the sinks, or queue it.

        `data` is None at first. This is called again once a spool file is durable, or the client's name is known.
        """
        self.complete = True
        data = data or message.writer.finish()
        if data is None:
            return self._finish_file(message)
        if isinstance(data, Reply):
            return data
        message.size_bytes = data.size_bytes
        received = self._state.build_message(message.transaction, data, time.monotonic() - message.began)
        if received.stranger:
            if self.client_name.is_awaited():
                return self._await_name(message, data)
            received = replace(received, client=self.client_name.add_to(received.client))
        if self.hooks is not None and not message.transaction.is_canary and self.hooks.concerns(received):
            return self.hooks.data(received, self._acceptor.spool)
        return received

    async def _await_name(self, message: IncomingMessage, data: MailData) -> Answer:
        await self.client_name.wait()
        return self._end_of_data(message, data)

    async def _finish_file(self, message: IncomingMessage) -> Answer:
        return self._end_of_data(message, await message.writer.finish_file())


class TransactionRecord(Record, frozen=True):
    """The log record of a message that has its final reply."""

    # Event transaction: A client's message has got its final reply. `peer` is the node that has passed it on, if any.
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
    """Time from the beginning of the mail data to the reply."""


def describe_transaction(
    client: Client, sender: str, recipients_count: int, size_bytes: int, reply: Reply, duration_s: float
) -> TransactionRecord:
    """Build the log record of a message that has its final reply."""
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
