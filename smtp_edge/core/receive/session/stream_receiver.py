"""Receives the messages that another node sends as binary frames over one connection, and replies to each.

`smtp_edge.base.smtp.peer_stream` describes the protocol. Each message is passed on to be queued as soon as it arrives.
Replies that are ready in the same iteration of the event loop are written together. The session sends its closing reply
only after every accepted frame has been answered.
"""

import asyncio
import time
from collections.abc import Callable
from functools import partial

import structlog

from router.policy import Submission
from smtp_edge.base.monitoring.logs import record_writer
from smtp_edge.base.runtime.loop_batch import get_loop_batch
from smtp_edge.base.smtp.dot_stuffing import is_stuffed
from smtp_edge.base.smtp.line_ends import has_bare
from smtp_edge.base.smtp.peer_stream import DECLINED, FrameFault, build_numbered, parse_frame, split_frames
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.data.repair import find_header_end
from smtp_edge.core.receive.data.writer import MailDataOptions, check_header
from smtp_edge.core.receive.session.data_commands import describe_transaction
from smtp_edge.core.receive.session.options import Acceptor
from smtp_edge.envelope import HEADER_KEPT_MAX, Client, Envelope, MailData, ReceivedMessage, Transfer
from smtp_edge.reply import LOCAL_ERROR, Goodbye, Reply

log = structlog.get_logger()

OPEN_COUNT_MAX = 1000
"""Most messages of one stream from another node that may wait for a reply. Further ones are declined."""
NO_FRAME = Reply(421, "that is no frame, closing", "4.5.0")


class StreamReceiver:
    """Receives the messages that another node streams over one session, each as a binary frame.

    `send` writes replies to that node.
    """

    def __init__(
        self,
        client: Client,
        options: MailDataOptions,
        acceptor: Acceptor,
        memory: ReceiveMemory,
        send: Callable[[bytes], None],
    ) -> None:
        self._client = client
        self._options = options
        self._acceptor = acceptor
        self._memory = memory
        self._send = send
        self._loop = asyncio.get_running_loop()
        self._info = record_writer(log)
        self._unread = bytearray()
        """The bytes of a frame that has not arrived completely."""
        self._count = 0
        self._open_count = 0
        self._replies: list[str] = []
        self._answered: asyncio.Event | None = None
        """An event that is set when all received messages have their replies.

        It exists only while the stream is ending.
        """

    async def finish(self) -> None:
        """Wait until every message received on this stream has a reply, and send those replies."""
        if self._open_count:
            self._answered = asyncio.Event()
            await self._answered.wait()
        self._flush()

    def read(self, buffer: bytearray) -> None:
        """Empty `buffer`, and pass on each complete message in it to be queued.

        Raises Goodbye for a malformed frame.
        """
        self._unread += buffer
        buffer.clear()
        try:
            frames, size = split_frames(self._unread)
        except FrameFault as fault:
            # Event mesh.bad_stream: A session was ended because another node sent mail in a form that cannot be
            #   decoded.
            log.warning("mesh.bad_stream", peer=self._client.peer_id, reason=str(fault))
            raise Goodbye(NO_FRAME) from None
        del self._unread[:size]
        parsed = list(map(parse_frame, frames))  # each step for all frames: see `runtime.loop_batch`
        for message in list(map(self._build_message, parsed)):
            number = self._count
            self._count += 1
            if message is None or self._open_count >= OPEN_COUNT_MAX or not self._memory.take(message.data.size_bytes):
                self._reply(number, DECLINED)
            else:
                self._receive(number, message)

    def _build_message(self, parsed: tuple[Envelope, Transfer, bytes] | None) -> ReceivedMessage | None:
        """Build the message from a decoded frame, or return None to decline the frame.

        It is declined if an ordinary SMTP transaction might refuse or change any part of it. The peer then sends it in
        such a transaction.
        """
        if parsed is None:
            return None
        envelope, transfer, text = parsed
        options = self._options
        header = text[: find_header_end(text) or len(text)]
        if len(text) > min(options.inline_bytes_max, options.size_bytes_max) or not is_stuffed(text) or has_bare(text):
            return None
        if check_header(header, options) is not None:
            return None
        data = MailData(len(text), text, None, header[:HEADER_KEPT_MAX])
        submission = Submission(envelope.sender, stranger=transfer.stranger, selected=transfer.selected)
        for recipient in envelope.recipients:
            if self._acceptor.check_recipient(self._client, recipient, data.size_bytes, submission) is not None:
                return None
        return ReceivedMessage(self._client, envelope, data, transfer)

    def _receive(self, number: int, message: ReceivedMessage) -> None:
        """Pass the message of the frame with this number on to be queued."""
        self._open_count += 1
        answer = partial(self._answer, number, message, time.monotonic())
        try:
            self._acceptor.receive(message, answer)
        except Exception:
            log.exception("session.bug", client=self._client.address)
            answer(LOCAL_ERROR)

    def _answer(self, number: int, message: ReceivedMessage, began: float, reply: Reply) -> None:
        """Log and send the final reply to a message, and release its memory."""
        envelope = message.envelope
        size_bytes = message.data.size_bytes
        took_s = time.monotonic() - began
        self._memory.give_back(size_bytes)
        self._info(
            describe_transaction(self._client, envelope.sender, len(envelope.recipients), size_bytes, reply, took_s)
        )
        self._reply(number, reply)
        self._open_count -= 1
        if self._answered is not None and not self._open_count:
            self._answered.set()

    def _reply(self, number: int, reply: Reply) -> None:
        """Queue the reply to a frame. All replies of this turn of the event loop are written together."""
        if not self._replies:
            get_loop_batch(self._loop).call(self._flush, first=True)
        self._replies.append(build_numbered(number, reply))

    def _flush(self) -> None:
        if self._replies:
            replies = self._replies
            self._replies = []
            self._send("".join(replies).encode("utf-8", "replace"))
