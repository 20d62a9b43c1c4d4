"""Sends messages to another node as binary frames on one connection, without an SMTP transaction for each.

`smtp_edge.base.smtp.peer_stream` defines the format. A connection to a peer becomes such a stream when it has carried
two messages in quick succession. The frames of one event loop iteration are sent in one write. From then until the
reply, it is unknown whether the peer has their messages (they are "in doubt"). Frames therefore go only to a peer that
has just accepted a message. A silent peer may be dead, and has to answer MAIL and RCPT first.

    if a frame is followed by                   then the message
    a positive reply                            is accepted
    another reply, or the stream's closing 421  is sent again in an SMTP transaction
    a lost connection, or a timeout             is in doubt
"""

import time
from collections.abc import Callable
from itertools import takewhile

import msgspec

from router.decision import ACCEPTED, Hop, OutcomeKind
from router.reading import Step
from router.uploads import Progress, Upload
from smtp_edge.base.smtp.peer_extension import parse_credit
from smtp_edge.base.smtp.peer_stream import COMMAND, GO_AHEAD, build_frame, fits, parse_number, parse_offer
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.core.send.connection.connector import SmtpConnection
from smtp_edge.core.send.connection.reply_stream import OUT_OF_TURN
from smtp_edge.core.send.silence import UNWATCHED_S, SilenceWatch
from smtp_edge.core.send.transaction.upload_meter import UploadMeter
from smtp_edge.reply import Reply

LIFETIME_S = 30.0
"""A stream of messages to another node is replaced by a new connection after this time.

Certificates are checked only when a connection opens.
"""
JUST_ANSWERED_S = 0.02
"""A peer that accepted a message less than this long ago is assumed to be alive.

It is then sent the next message whole, without first waiting for its reply to the envelope.
"""
QUEUED_S = 0.1
"""A frame waits for the network if it is unacknowledged for this much longer than two round trips."""
BACKED_UP_S = 5.0
"""For this long after frames have waited for the network, mail is sent in transactions, where it waits behind none."""

OnEnd = Callable[[AttemptResult | None], None]
"""A callback for the result of a message that was sent on a stream to another node.

It gets None if the node declined the message, which must then be sent in an ordinary SMTP transaction.
"""


class StreamedJob(msgspec.Struct, eq=False):
    """A message that was sent on a stream to another node, and is waiting for its reply."""

    job: DeliveryJob
    on_end: OnEnd
    began: float
    watch: SilenceWatch | None = None
    meter: UploadMeter | None = None


class StreamSender:
    """Sends messages to another node over one connection, each as a binary frame and without waiting for replies.

    `on_closed` is called when the stream has ended.
    """

    def __init__(self, connection: SmtpConnection, timeout_s: float, on_closed: Callable[[StreamSender], None]) -> None:
        connection.stream.write(COMMAND)
        connection.stream.follower = self._follow
        connection.stream.writes_first = True
        self.connection = connection
        self._timeout_s = timeout_s
        self._on_closed = on_closed
        self._began = time.monotonic()
        self.accepted_at = self._began
        """When the peer last accepted a message, in this stream or in a transaction."""
        self._bytes_max = parse_offer(connection.extensions["xsmtpmesh"])
        self._ready = False
        self.retired = False
        self._closed = False
        self.open: dict[int, StreamedJob] = {}
        """The messages that are waiting for a reply, by frame number."""
        self._count = 0
        self._backed_up_until = 0.0
        self._moved_at = 0.0
        """When the upload of a frame last made progress on a line for which frames wait."""
        self._took_s = 0.0
        """The time for the latest message that was accepted since the last check, or 0 if there was none."""

    def send(self, job: DeliveryJob, on_end: OnEnd) -> bool:
        """Send a message as a frame. Return False if it has to be sent in a transaction instead."""
        now = time.monotonic()
        data = job.data
        if not self._ready or now - self.accepted_at >= JUST_ANSWERED_S or self.connection.stream.full:
            return False
        if now < self._backed_up_until:
            return False
        if data.inline is None or len(job.prefix) + data.size_bytes > self._bytes_max or not fits(job.envelope):
            return False
        if job.verdict_delay_s:  # its refusal would be fetched by a repeat, which the peer stores
            return False
        if job.transfer is None or not job.is_own() or not self.connection.stream.is_open:
            return False
        self.connection.stream.write_soon(build_frame(job.envelope, job.transfer, job.prefix + data.inline), job.is_own)
        self.open[self._count] = StreamedJob(job, on_end, now)
        self._count += 1
        return True

    def measure_uploads(self, now: float) -> dict[Upload, Progress]:
        """Return the progress of the frames that are uploads. They pass one after another."""
        stream = self.connection.stream
        state = stream.read_tcp_state()
        reports = {}
        is_first = True
        for streamed in self.open.values():
            if (upload := streamed.job.upload) is None:
                continue
            streamed.meter = streamed.meter or UploadMeter(stream, upload.size_bytes, streamed.began)
            was_unsent = streamed.meter.unsent_bytes > 0
            progress = streamed.meter.measure(state, now, is_written=not stream.full, is_first=is_first)
            reports[upload] = progress
            is_first &= not was_unsent
            if progress.is_in_network and progress.sending_s > QUEUED_S + 2 * state.round_trip_s:
                self._backed_up_until = now + BACKED_UP_S
                self._moved_at = max(self._moved_at, streamed.meter.moved_at)
        return reports

    def retire(self) -> None:
        """Accept no more messages, and close the stream when every frame has its reply."""
        self._ready = False
        self.retired = True
        if not self.open:
            self._close(None)

    def break_off(self, reason: str) -> None:
        """Close the stream at once. For messages without a reply, it stays unknown whether the peer has them."""
        remote = self.connection.remote
        tls = self.connection.tls
        self._close(AttemptResult(OutcomeKind.IN_DOUBT, reason=f"stream: {reason}", remote=remote, tls=tls))

    def _follow(self) -> None:
        """Process the replies that have arrived, and the loss of the connection."""
        stream = self.connection.stream
        while stream.replies and not self._closed:
            reply = stream.replies.popleft()
            number = parse_number(reply)
            if number is None:
                self._handle_unnumbered(reply)
            elif (streamed := self.open.pop(number, None)) is None:
                self.break_off(OUT_OF_TURN)
            else:
                streamed.on_end(self._accepted(streamed, reply) if reply.positive else None)
        if stream.lost is not None:
            self.break_off(stream.lost)
        elif self.retired:
            self.retire()

    def _handle_unnumbered(self, reply: Reply) -> None:
        """Handle a reply that is about the stream itself: the go-ahead, a refusal to stream, or the closing 421."""
        if reply.code == GO_AHEAD.code and not (self._ready or self._count):
            self._ready = not self.retired
        elif reply.code == 421 or not self._count:
            self._close(None)
        else:
            self.break_off(OUT_OF_TURN)

    def _accepted(self, streamed: StreamedJob, reply: Reply) -> AttemptResult:
        now = time.monotonic()
        self.accepted_at = now
        self._took_s = now - streamed.began
        return AttemptResult(
            ACCEPTED,
            (reply,) * len(streamed.job.envelope.recipients),
            reply,
            latency_s=self._took_s,
            remote=self.connection.remote,
            tls=self.connection.tls,
            credit=parse_credit(reply.text),
            takes_reports=True,
            after_dot=True,
        )

    def check_timeout(self, now: float) -> None:
        """Abort the stream if its oldest message has waited too long for a reply.

        A stream that is older than `LIFETIME_S` takes no more messages, and closes when all have their replies.
        """
        self._check_silence(now)
        oldest = next(iter(self.open.values()), None)
        if oldest is not None and now - oldest.began >= self._timeout_s:
            self.break_off("timeout")
        elif now - self._began >= LIFETIME_S or self.retired:
            self.retire()

    def _check_silence(self, now: float) -> None:
        """Learn the peer's usual time from one message, and tell the jobs whose replies are late. None can leave."""
        patience = self.connection.patience
        assert patience is not None
        if self._took_s:
            patience.note_reply(Step.TRANSFER, self._took_s)
            self._took_s = 0.0
        late = list(takewhile(lambda streamed: now - streamed.began >= UNWATCHED_S, self.open.values()))
        for streamed in late:
            if self._closed:  # by the callback of an earlier job
                return
            streamed.watch = streamed.watch or SilenceWatch(patience, streamed.job, now)
            streamed.watch.check(Step.TRANSFER, max(streamed.began, self._moved_at), now)

    def _close(self, result: AttemptResult | None) -> None:
        """Close the connection, and pass `result` to every message that has no reply."""
        if self._closed:
            return
        self._ready = False
        self.retired = True
        self._closed = True
        stream = self.connection.stream
        stream.follower = None
        if self.open:
            stream.abort()
        else:
            stream.close()
        self._on_closed(self)
        ended = self.open
        self.open = {}
        for streamed in ended.values():
            streamed.on_end(result)


class PeerStreams:
    """The connections on which this node streams messages to other nodes, without an SMTP transaction for each."""

    def __init__(self) -> None:
        self._current: dict[str, StreamSender] = {}
        """The stream that takes new frames, by hop id."""
        self.senders: set[StreamSender] = set()
        """All open streams, including those that take no more messages and only wait for their last replies."""
        self._closed = False

    def send(self, target: DeliveryTarget, job: DeliveryJob, on_end: OnEnd) -> bool:
        """Send a message on the peer's stream. Return False if it has to be sent in a transaction instead."""
        sender = self._current.get(target.hop.id)
        if sender is None:
            return False
        if sender.connection.target is not target and sender.connection.target != target:
            sender.retire()
        return sender.send(job, on_end)

    def adopt(self, connection: SmtpConnection, *, busy: bool, timeout_s: float) -> bool:
        """Record that a peer accepted a message on `connection`, and switch that to streaming if it is worthwhile.

        Return True if it was switched; the caller must then not return it to the pool. That happens if the peer offers
        streaming, has no stream yet, and is `busy`: it got two messages in quick succession.
        """
        hop_id = connection.target.hop.id
        sender = self._current.get(hop_id)
        if sender is not None and not sender.retired:
            sender.accepted_at = time.monotonic()
            return False
        offered = parse_offer(connection.extensions.get("xsmtpmesh", ""))
        is_worthwhile = busy and offered and connection.stream.usable
        if self._closed or not is_worthwhile:
            return False
        sender = StreamSender(connection, timeout_s, self._forget)
        self._current[hop_id] = sender
        self.senders.add(sender)
        return True

    @property
    def awaits_replies(self) -> bool:
        """Whether any node has been sent a message on a stream and has not yet replied to it."""
        return any(sender.open for sender in self.senders)

    def check_timeouts(self, now: float) -> None:
        """Abort the streams whose peers do not reply, and begin to close those that have reached their maximum age."""
        for sender in list(self.senders):
            sender.check_timeout(now)

    def break_off(self, reason: str, hop: Hop | None = None) -> None:
        """End the streams to `hop`, or all streams if it is None."""
        affected = [sender for sender in self.senders if hop in (None, sender.connection.target.hop)]
        for sender in affected:
            sender.break_off(reason)

    def close(self) -> None:
        """Open no more streams, and close each open one when its frames have their replies."""
        self._closed = True
        for sender in list(self.senders):
            sender.retire()

    def _forget(self, sender: StreamSender) -> None:
        self.senders.discard(sender)
        hop_id = sender.connection.target.hop.id
        if self._current.get(hop_id) is sender:
            del self._current[hop_id]
