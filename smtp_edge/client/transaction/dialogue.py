"""One mail transaction on an open connection (RFC 5321 section 3.3, RFC 2033 for LMTP; pipelined by RFC 2920).

    sent                                      if the connection is lost here
    MAIL, RCPT...        (one group)          disconnected: nothing happened
    DATA                 (same group)         disconnected
    prefix, mail data                         disconnected
    the final dot, or the last BDAT           in doubt: the remote may have the message

Silence ends a transaction, and slowness does not (RFC 5321 section 4.5.3.2): each reply, and each piece of data that
the remote takes, gives it the full time again. After the final dot that is longer, because the remote may deliver the
message before it answers, and a second copy would follow.

The message is in doubt from the write of the final dot, not from its arrival: after that only a reply shows whether the
remote has it. LMTP gives a reply for each recipient; if the connection is lost between them, those without one are in
doubt.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field

from smtp_edge.client.attempt import AttemptResult, DeliveryJob
from smtp_edge.client.connection.connector import SmtpConnection
from smtp_edge.client.connection.limits_extension import NO_LIMITS, choose_recipients
from smtp_edge.client.connection.reply_stream import ConnectionLost
from smtp_edge.client.transaction.mail_data import send_chunks, send_stuffed
from smtp_edge.client.transaction.parameters import build_mail, build_rcpt, find_obstacle, needs_scan, scan, uses_bdat
from smtp_edge.client.transaction.result import (
    TransactionProgress,
    best,
    broken,
    closing,
    decided,
    ended,
    unable,
    worst,
)
from smtp_edge.reply import Reply
from smtp_edge.runtime.timeouts import within

GROUP_RECIPIENTS_MAX = 500
"""RCPTs in flight without reading: replies of a larger group could fill both ends' buffers."""


class StaleConnection(Exception):
    """The connection was closed before the remote answered anything: no mail was sent, try a new one."""


@dataclass(slots=True, eq=False)
class OutboundTransaction:
    """One message on one connection."""

    connection: SmtpConnection
    job: DeliveryJob
    progress: TransactionProgress = field(default_factory=TransactionProgress)
    begun: bool = False
    """MAIL, RCPTs and DATA or BDAT were sent (`QuickTransaction`); `progress` has the replies that were read."""

    @property
    def dot_sent(self) -> bool:
        """True if the remote may have the message, which only its reply can show."""
        return self.progress.dot_sent

    async def run(self, busy: set[OutboundTransaction], *, timeout_s: float, final_timeout_s: float) -> AttemptResult:
        """Send the message. The timeouts are for the silence of the remote, before and after the final dot.

        `busy` has the transactions under way, and this one while it is.
        Faults of the remote are results, except StaleConnection. MailDataLost: a local fault.
        Afterwards the connection is usable only if `connection.stream.usable`; it is aborted when in an unknown state.
        """
        connection, job, progress = self.connection, self.job, self.progress
        began = progress.began

        def until() -> float:
            allowed_s = final_timeout_s if progress.dot_sent else timeout_s
            return max(began, progress.dot_at, connection.stream.moved_at()) + allowed_s

        busy.add(self)
        try:
            if not self.begun and (obstacle := await self._prepare()) is not None:
                return unable(connection, job, obstacle)
            async with within(timeout_s, again=until):
                reply = await self._converse()
        except (ConnectionLost, TimeoutError, OSError) as error:
            connection.stream.abort()
            if self._is_stale(error):
                raise StaleConnection from error
            known = decided(job, progress)
            if known is None:
                return broken(connection, job, progress, error)
            reply = known
        except BaseException:
            connection.stream.abort()
            raise
        finally:
            busy.discard(self)
        return ended(connection, job, progress, reply)

    async def _prepare(self) -> Reply | None:
        """Choose the recipients, as the remote limits them; or why it cannot take the message."""
        connection, job = self.connection, self.job
        obstacle = find_obstacle(connection, job)
        if obstacle is None and needs_scan(connection, job):
            obstacle = await asyncio.to_thread(scan, connection, job)
        if obstacle is None and connection.limits is not NO_LIMITS:
            self.progress.chosen = choose_recipients(connection.limits, connection.domains, job.envelope.recipients)
        return obstacle

    def break_off(self, reason: str) -> None:
        """End it from outside: `run` returns as if the connection were lost."""
        self.progress.broken_off = True
        self.connection.stream.break_off(reason)

    def _is_stale(self, error: Exception) -> bool:
        unused = isinstance(error, ConnectionLost) and not self.progress.answered and self.connection.used_count
        return bool(unused) and not (self.progress.broken_off or self.progress.dot_sent)

    # -- the dialogue --------------------------------------------------------------------------------------------------

    async def _converse(self) -> Reply:
        """The reply that ends the transaction: a refusal, or the one to the whole message."""
        connection, progress = self.connection, self.progress
        if connection.needs_reset:
            await self._reset()
        bdat = uses_bdat(connection, self.job)
        if self.begun:
            await self._read_group(len(self.job.envelope.recipients))
        elif "pipelining" in connection.extensions:
            await self._send_groups(with_data=not bdat)
        else:
            await self._send_one_by_one()
        refusal = None if progress.all_taken else await self._find_refusal()
        if refusal is None and not progress.dot_sent:
            refusal = await (self._send_by_bdat() if bdat else self._send_by_data())
        if refusal is not None:
            return refusal
        progress.stage = "final dot"
        reply = await (self._read_finals() if connection.target.protocol == "lmtp" else connection.stream.read_reply())
        if 300 <= reply.code < 400:
            raise ConnectionLost(f"no reply to mail data: {reply}")
        progress.took_s = time.monotonic() - progress.began
        progress.final = True
        return reply

    async def _reset(self) -> None:
        """Send RSET after a transaction that ended early; close the connection if the remote refuses it."""
        self.connection.stream.write(b"RSET\r\n")
        reply = await self.connection.stream.read_reply()
        if not reply.positive:
            raise ConnectionLost(f"RSET: {reply}")
        self.progress.answered = True
        self.connection.needs_reset = False

    async def _send_groups(self, *, with_data: bool) -> None:
        """MAIL, RCPTs and DATA in few writes."""
        connection, job, progress, stream = self.connection, self.job, self.progress, self.connection.stream
        recipients = progress.asked(job)
        commands = build_mail(connection, job)
        for start in range(0, len(recipients), GROUP_RECIPIENTS_MAX):
            group = recipients[start : start + GROUP_RECIPIENTS_MAX]
            for recipient in group:
                commands += build_rcpt(connection, job, recipient)
            if with_data and start + len(group) == len(recipients):
                commands += "DATA\r\n"
                progress.data_asked = True
            stream.write(commands.encode())
            commands = ""
            await self._read_group(start + len(group))
            if progress.refusal is not None:
                return

    async def _read_group(self, count: int) -> None:
        """Read the replies to MAIL and to the first `count` RCPTs, as far as that has not been done."""
        progress, stream = self.progress, self.connection.stream
        if progress.stage == "MAIL":
            progress.note_mail(await stream.read_reply())
            if progress.refusal is not None and progress.refusal.code == 421:
                progress.data_asked = False
                return
        while len(progress.replies) < count:
            progress.note_rcpt(stream.take_reply() or await stream.read_reply())

    async def _send_one_by_one(self) -> None:
        """MAIL and RCPTs to a remote without PIPELINING."""
        connection, job, progress, stream = self.connection, self.job, self.progress, self.connection.stream
        stream.write(build_mail(connection, job).encode())
        progress.note_mail(await stream.read_reply())
        if progress.refusal is not None:
            return
        for recipient in progress.asked(job):
            stream.write(build_rcpt(connection, job, recipient).encode())
            reply = await stream.read_reply()
            progress.note_rcpt(reply)
            if reply.code == 421:
                return

    async def _find_refusal(self) -> Reply | None:
        """The reply that ends the transaction after a refusal of MAIL or of recipients; None if some were accepted."""
        progress = self.progress
        last = closing(progress.replies)
        if last is not None or (progress.refusal is None and any(reply.positive for reply in progress.replies)):
            return last
        await self._withdraw()
        return progress.refusal or worst(progress.replies)

    async def _withdraw(self) -> None:
        """No recipient is left: end a pipelined DATA (RFC 2920 section 3.1), and reset the session.

        A remote that refuses MAIL but accepts recipients would deliver an empty message: close the connection instead.
        """
        stream = self.connection.stream
        self.connection.needs_reset = True
        if self.progress.data_asked:
            reply = await stream.read_reply()
            if reply.code != 354:
                return
            if any(rcpt.positive for rcpt in self.progress.replies):
                stream.abort()
                return
            stream.write(b".\r\n")
            await stream.read_reply()

    async def _send_by_data(self) -> Reply | None:
        """Send DATA and the mail data; returns the reply if it was refused."""
        progress, stream = self.progress, self.connection.stream
        progress.stage = "DATA"
        if not progress.data_asked:
            stream.write(b"DATA\r\n")
        go_ahead = stream.take_reply() or await stream.read_reply()
        if go_ahead.code < 400 and go_ahead.code != 354:
            raise ConnectionLost(f"no reply to DATA: {go_ahead}")
        if go_ahead.code != 354:
            self.connection.needs_reset = True
            return go_ahead
        progress.stage = "mail data"
        return await send_stuffed(stream, self.job, progress.enter_doubt)

    async def _send_by_bdat(self) -> Reply | None:
        """Send the mail data in chunks; returns the reply if one was refused."""
        self.progress.stage = "BDAT"
        refused = await send_chunks(self.connection.stream, self.job, self.progress.enter_doubt)
        self.connection.needs_reset = self.connection.needs_reset or refused is not None
        return refused

    async def _read_finals(self) -> Reply:
        """LMTP: a reply for each recipient that was accepted; the one that stands for them."""
        progress = self.progress
        for _ in range(sum(reply.positive for reply in progress.replies)):
            reply = await self.connection.stream.read_reply()
            if 300 <= reply.code < 400:
                return reply
            progress.finals.append(reply)
        return best(progress.finals)
