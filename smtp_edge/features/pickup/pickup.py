"""Takes the mail that `sendmail` has left in the drop folder, and queues it like that of a client that may relay.

The `data` sinks are asked, with `sendmail` as the name of the listener. The first `[[listener]]` gives the size limit
and the domain for addresses that have none. No client waits for a reply, so a permanent refusal becomes a bounce, and
after a temporary one the file stays and `health` reports it. A file is removed when its mail is queued; a crash between
the two sends the mail twice. `smtp_edge.base.smtp.drop_folder` describes the folder.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from email.utils import format_datetime
from functools import partial
from pathlib import Path

import structlog

from router.policy import Submission
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.smtp.address import can_exist, parse_mailbox
from smtp_edge.base.smtp.drop_folder import Dropped, LocalEnvelope, NotMail, open_dropped, prepare_folder
from smtp_edge.base.smtp.headers.stranger_mark import is_marked
from smtp_edge.base.smtp.line_ends import TextChunks
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.base.storage.spool import MailDataLost, sync_directory
from smtp_edge.config.sections.listeners import SENDMAIL, ListenerSettings
from smtp_edge.config.settings import Settings
from smtp_edge.core.dispatch.accept.acceptor import QueueAcceptor
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.data.repair import HeaderFilter, find_header_end, separate_text
from smtp_edge.core.receive.data.writer import Edit, MailDataOptions, MailDataWriter
from smtp_edge.core.receive.session.command_parser import take_mail_parameters, take_rcpt_parameters
from smtp_edge.core.receive.session.completion import Completion
from smtp_edge.core.receive.session.protocol import NO_SUCH_DOMAIN
from smtp_edge.envelope import HEADER_KEPT_MAX, BodyType, Client, Envelope, MailData, ReceivedMessage, Recipient
from smtp_edge.reply import LOCAL_ERROR, Goodbye, Reply
from smtp_edge.sinks.engine.session_hooks import SessionHooks

log = structlog.get_logger()

CLIENT = Client("127.0.0.1", helo="localhost", protocol="ESMTP", listener=SENDMAIL)
POLL_S = 0.5
"""The pause between two listings of the folder, and so the usual delay of local mail."""
RETRY_S = 10.0
"""The wait before a file whose mail could not be queued is tried again."""
STOP_S = 5.0
"""How long a stopping node waits for the files that are being queued. One that stays would be sent twice."""
AT_ONCE_MAX = 8
"""Most files that are taken at the same time."""
CHUNK_BYTES = 256 * 1024
JUNK_S = 7 * 86400
"""An entry that is not mail, such as the file of a `sendmail` that was killed, is removed at this age."""


class Pickup:
    """Moves mail from the drop folder into the queue. Several workers may share a folder."""

    def __init__(
        self, folder: str, context: Context, acceptor: QueueAcceptor, settings: Callable[[], Settings]
    ) -> None:
        self._folder = folder
        self._context = context
        self._acceptor = acceptor
        self._settings = settings
        self._memory = ReceiveMemory(64 * 1024 * 1024)
        self._retry_at: dict[str, float] = {}
        self._deferred: dict[str, str] = {}
        """The files with mail that could not be queued, each with the reason."""
        self._queued: set[str] = set()
        """The files whose mail is queued, but which could not be removed."""
        self._stopping = False
        self._batch = asyncio.Lock()

    async def run(self) -> None:
        """Take new files until the node stops."""
        while True:
            await self._take_all()
            await asyncio.sleep(POLL_S)

    async def stop(self) -> None:
        """Take no further file, and give those that are being queued a moment to be removed."""
        self._stopping = True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_S), self._batch:
                pass

    async def _take_all(self) -> None:
        """Try each file that is due, the oldest first, and report what is left to `health`."""
        problems = self._context.problems
        try:
            names = await asyncio.to_thread(self._list)
        except OSError as error:
            text = f"mail from sendmail is not taken from {self._folder}: {error.strerror or error}"
            problems.show(Cause.SENDMAIL_WAITS, "", text)
            return
        self._retry_at = {name: self._retry_at[name] for name in names if name in self._retry_at}
        self._deferred = {name: self._deferred[name] for name in names if name in self._deferred}
        due = [name for name in names if self._retry_at.get(name, 0) <= time.monotonic()]
        for at in range(0, len(due), AT_ONCE_MAX):
            async with self._batch:
                if not self._stopping:
                    await asyncio.gather(*map(self._take, due[at : at + AT_ONCE_MAX]))
        if reason := next(iter(self._deferred.values()), ""):
            text = f"mail from sendmail waits in {self._folder} ({len(self._deferred)}): {reason}"
            problems.show(Cause.SENDMAIL_WAITS, "", text)
        else:
            problems.clear(Cause.SENDMAIL_WAITS)

    def _list(self) -> list[str]:
        prepare_folder(self._folder)
        return sorted(os.listdir(self._folder))

    async def _take(self, name: str) -> None:
        """Queue the mail of one file and remove the file. After a failure, record when the file is tried again."""
        self._deferred.pop(name, None)
        try:
            dropped = await asyncio.to_thread(open_dropped, self._folder, name)
            with dropped.file:
                if name not in self._queued:
                    reply = await self._queue(dropped)
                    # Event sendmail.taken: The node has processed a message that `sendmail` left in the drop folder.
                    log.info("sendmail.taken", file=name, user_id=dropped.user_id, reply=str(reply))
                    if not reply.positive:
                        self._defer(name, str(reply))
                        return
                self._queued.add(name)
                await asyncio.to_thread(self._remove, name)
                self._queued.discard(name)
        except FileNotFoundError, BlockingIOError:  # another worker has the file
            pass
        except NotMail:
            age_s = await asyncio.to_thread(self._remove_if_old, name)
            self._retry_at[name] = time.monotonic() + min(age_s, 3600)  # a young file is probably still being written
        except (OSError, StoreError, MailDataLost) as error:
            self._defer(name, str(error))
        except Exception:
            # Event sendmail.bug: A message in the drop folder caused an unexpected error, and is tried again later.
            log.exception("sendmail.bug", file=name)
            self._defer(name, str(LOCAL_ERROR))

    def _defer(self, name: str, reason: str) -> None:
        self._deferred[name] = reason
        self._retry_at[name] = time.monotonic() + RETRY_S

    def _remove(self, name: str) -> None:
        """Remove a file for good, so that a power failure does not bring back mail that has been sent."""
        os.unlink(os.path.join(self._folder, name))
        sync_directory(Path(self._folder))

    def _remove_if_old(self, name: str) -> float:
        """Remove an entry that is not mail if it is older than `JUNK_S`. Return its age in seconds."""
        age_s = 0.0
        with contextlib.suppress(OSError):
            age_s = time.time() - os.lstat(os.path.join(self._folder, name)).st_ctime
            if age_s > JUNK_S:
                self._remove(name)
                # Event sendmail.junk_removed: An old entry of the drop folder that is not mail was removed.
                log.warning("sendmail.junk_removed", file=name)
        return age_s

    async def _queue(self, dropped: Dropped) -> Reply:
        """Queue the mail of a file, or a bounce for it. Raises OSError, StoreError or MailDataLost."""
        listener = next(iter(self._settings().listener), None) or ListenerSettings()
        hostname = self._context.configuration.hostname
        completion = Completion(listener.origin_domain or hostname, listener.parent_domain, hostname)
        try:
            envelope = _build_envelope(dropped.envelope, completion)
        except ValueError as error:  # without a valid envelope there can be no bounce, so the operator must decide
            return Reply(451, f"a file of userid {dropped.user_id} has a bad envelope: {error}", "4.1.0")
        if (full := self._acceptor.admit(0)) is not None:
            return full
        data, header, is_ascii = await self._read(dropped, listener, partial(completion.edit, envelope.sender))
        envelope = replace(envelope, body_type=BodyType.SEVEN_BIT if is_ascii else BodyType.EIGHT_BIT_MIME)
        if isinstance(data, Reply):
            reply = data
        else:
            traced = SENDMAIL not in listener.omit_received
            stranger = is_marked(data.header)
            message = ReceivedMessage(CLIENT, envelope, data, stranger=stranger, anonymous=True, traced=traced)
            reply = await self._offer(message)
        if not reply.permanent:
            return reply
        refused = tuple((recipient, reply) for recipient in envelope.recipients)
        only_header = MailData(len(header), inline=header, header=header)
        return await self._acceptor.accept(ReceivedMessage(CLIENT, envelope, only_header, refused=refused))

    async def _read(
        self, dropped: Dropped, listener: ListenerSettings, edit: Edit
    ) -> tuple[MailData | Reply, bytes, bool]:
        """Return the message or its refusal, the header for a bounce, and whether the message is ASCII."""
        settings = self._settings()
        hostname = self._context.configuration.hostname
        limits = settings.limits.overridden_by(listener.limits)
        options = MailDataOptions.from_settings(listener, limits, settings.queue)
        options = replace(options, bare_newlines="normalise", line_bytes_max=0, kept_bytes_max=0)
        header_filter = HeaderFilter(options.header_bytes_max, is_own=True, removes_bcc=True)
        writer = MailDataWriter(
            options, self._acceptor.spool, self._memory, TextChunks(repair=True), edit, header_filter
        )
        origin = f"by {hostname} (smtpmesh sendmail, from userid {dropped.user_id})"
        chunk = f"Received: {origin};\r\n\t{format_datetime(datetime.now(UTC))}\r\n".encode()
        try:
            chunk += separate_text(await asyncio.to_thread(dropped.file.read, CHUNK_BYTES))
            start = TextChunks(repair=True).feed(chunk)[: HEADER_KEPT_MAX - 2]
            header = start[: find_header_end(start)] or start[: start.rfind(b"\n") + 1] + b"\r\n"
            is_ascii = True
            while chunk and writer.refusal is None:
                writer.feed(chunk)
                is_ascii = is_ascii and chunk.isascii()
                chunk = await asyncio.to_thread(dropped.file.read, CHUNK_BYTES)
            return writer.finish() or await writer.finish_file(), header, is_ascii
        finally:
            await writer.abort()  # a finished message is not affected

    async def _offer(self, message: ReceivedMessage) -> Reply:
        """Ask the sinks about a message and queue it. Recipients without a route are bounced."""
        acceptor = self._acceptor
        configuration = self._context.configuration
        hooks = SessionHooks(configuration.sinks, configuration.selectors.select)
        try:
            screened = await hooks.data(message, acceptor.spool) if hooks.concerns(message) else message
        except Goodbye as goodbye:
            return goodbye.reply
        finally:
            await hooks.close(CLIENT)
        if isinstance(screened, Reply):
            return screened
        submission = Submission(screened.envelope.sender)
        refused = dict(screened.refused)
        for recipient in set(screened.envelope.recipients) - refused.keys() - dict(screened.held).keys():
            if not can_exist(recipient.domain):
                refused[recipient] = NO_SUCH_DOMAIN
            elif (refusal := acceptor.check_recipient(CLIENT, recipient, 0, submission)) and refusal.permanent:
                refused[recipient] = refusal  # a limit that only defers does so again for the whole message
        return await acceptor.accept(replace(screened, refused=tuple(refused.items())))


def _build_envelope(given: LocalEnvelope, completion: Completion) -> Envelope:
    """Check and complete the envelope of a file, which any local user can have written. Raises ValueError."""

    def parse(address: str) -> str:
        if not address.isprintable():
            raise ValueError("an address has a control character")
        return parse_mailbox(address + completion.find_suffix(address), lenient=True)

    sender = given.sender and parse(given.sender)
    addresses = dict.fromkeys(map(parse, given.recipients))
    notify, _ = take_rcpt_parameters({"NOTIFY": given.notify})
    mail = take_mail_parameters({"RET": given.ret, "ENVID": given.envid}, tls=False)
    if not addresses:
        raise ValueError("there are no recipients")
    recipients = tuple(Recipient(address, notify=notify) for address in addresses)
    smtputf8 = not "".join([sender, *addresses]).isascii()
    return Envelope(sender, recipients, smtputf8=smtputf8, envid=mail.envid, ret=mail.ret)
