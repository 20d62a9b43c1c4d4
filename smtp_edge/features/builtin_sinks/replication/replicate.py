"""The `replicate` sink, which mails changes of database tables to an `applier` sink elsewhere in the cluster.

Triggers write each change into the table `smtpmesh_outbox`, in the transaction that makes the change. The change is
marked as sent once its message is on stable storage. After a crash between these steps the change is sent again, and
the applier recognises the repeat by the change's version, which is its id in the outbox.

Manual: docs/builtin-sinks.md.
"""

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from email.utils import format_datetime

import structlog

from smtp_edge.features.builtin_sinks.replication.databases import OutboxRow, Unavailable
from smtp_edge.features.builtin_sinks.replication.open_database import open_database
from smtp_edge.features.builtin_sinks.replication.table_changes import (
    CHANGES_MAX,
    Poisoned,
    RowChange,
    build_message,
    dump_change,
    parse_tables,
)
from smtp_edge.features.builtin_sinks.secret import load_password, load_secret
from smtp_edge.sinks.api import DeliveryOutcome, Mail, Recipient, Sink, StoreError

log = structlog.get_logger()

BATCH_BYTES_MAX = 1024 * 1024
"""Most bytes of JSON in one message. A single larger change is sent in a message of its own."""
RETRY_S = 5.0
"""The pause after an error before the database is asked for unsent changes again."""
FORGET_EVERY_S = 3600.0


class Replicate(Sink):
    """A sink that mails the changes of database tables. Raises ValueError for invalid settings, or OSError.

    Settings:
        database: The database whose changes are sent, written as for [applier](#applier).
        password_file: File with the database password.
        statement_timeout_s: Time limit of a statement.
        tables: The tables and their columns, as for [applier](#applier); other columns are not sent.
        to: The address of the applier.
        sender: The envelope sender, who gets the bounces of messages that could not be delivered.
        secret_file: File with the secret that signs the messages.
        install: Create the triggers that record changes.
        batch_max: Changes in a message.
        poll_s: How often the database is asked for new changes, in seconds.
        keep_days: How long sent changes are kept in `smtpmesh_outbox`.
    """

    alone = True

    def __init__(
        self,
        database: str,
        tables: Mapping[str, object],
        to: str,
        sender: str,
        password_file: str = "",
        secret_file: str = "",
        install: bool = True,
        batch_max: int = 100,
        poll_s: float = 0.5,
        statement_timeout_s: float = 10,
        keep_days: float = 7,
    ) -> None:
        for name, address in (("to", to), ("sender", sender)):
            is_visible_ascii = address.isascii() and address.isprintable() and " " not in address
            if address.count("@") != 1 or not is_visible_ascii:
                raise ValueError(f"{name} = {address!r} is not an address")
        if not 1 <= batch_max <= CHANGES_MAX:
            raise ValueError(f"batch_max must be 1 to {CHANGES_MAX}")
        if poll_s <= 0 or keep_days < 1:
            raise ValueError("poll_s must be a number of seconds above 0, and keep_days at least 1")
        self._to = to
        self._sender = sender
        self._secret = self.watch_files(lambda: load_secret(secret_file) if secret_file else b"", secret_file)
        self._tables = parse_tables(tables)
        password = self.watch_files(lambda: load_password(password_file), password_file)
        self._database = open_database(database, password, self._tables, statement_timeout_s)
        self._installed = not install
        self._batch_max = batch_max
        self._poll_s = poll_s
        self._keep_days = keep_days
        self._task: asyncio.Task[None] | None = None
        self._faults: Sequence[str] = ()

    def list_faults(self) -> Sequence[str]:
        """Return the error of the last attempt to send changes, if it had one."""
        return self._faults

    async def start(self) -> None:
        """Start the task that sends changes. It keeps retrying while the database is down."""
        self._task = asyncio.create_task(self._run(), name="replicate")

    async def stop(self) -> None:
        """Stop sending changes and close the database."""
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
        await self._database.close()

    async def outcome(self, outcome: DeliveryOutcome) -> None:
        """Log an error if one of this sink's messages has failed, expired or been held."""
        ours = outcome.sender == self._sender and any(to.address == self._to for to in outcome.recipients)
        if ours and outcome.state in ("failed", "expired", "held"):
            # Event replicate.lost: A message with changes has failed, expired or been held.
            log.error("replicate.lost", queue_id=outcome.queue_id, state=outcome.state, reply=outcome.reply)

    # -- the task ------------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        """Send unsent changes until cancelled, and in idle moments delete old records. Errors only cause a pause."""
        loop = asyncio.get_running_loop()
        forget_at = loop.time()
        while True:
            pause_s = self._poll_s
            try:
                if await self._send_next():
                    pause_s = 0.0
                elif loop.time() >= forget_at:
                    forget_at = loop.time() + FORGET_EVERY_S
                    await self._database.forget(self._keep_days)
                self._faults = ()
            except (Unavailable, Poisoned, StoreError) as error:
                # Event replicate.later: Changes could not be read or queued. The sink tries again.
                log.warning("replicate.later", reason=str(error))
                self._faults = (f"cannot send changes: {error}",)
                pause_s = RETRY_S
            except Exception:  # keep the task alive after an unexpected error
                # Event replicate.failed: The sink had an unexpected error, and tries again.
                log.exception("replicate.failed")
                pause_s = RETRY_S
            await asyncio.sleep(pause_s)

    async def _send_next(self) -> int:
        """Send the oldest unsent changes in one message, and return their number."""
        if not self._installed:
            await self._database.install(list(self._tables.values()))
            self._installed = True
        rows = await self._database.read_outbox(self._batch_max)
        if not rows:
            return 0
        texts = self._fill(rows)
        sent = [row.id for row in rows[: len(texts)]]
        content = build_message(texts, self._header(sent[0], sent[-1]), self._secret.value)
        queue_id = await self.node.submit(Mail(self._sender, (Recipient(self._to),), content))
        await self._database.mark_sent(sent, queue_id)
        # Event replicate.sent: Changes of the database were queued as a message.
        log.info("replicate.sent", queue_id=queue_id, changes=len(sent), first=sent[0], last=sent[-1])
        return len(sent)

    def _fill(self, rows: Sequence[OutboxRow]) -> list[str]:
        """Encode as many of the first rows as fit into one message, but at least one."""
        texts: list[str] = []
        size_bytes = 0
        for row in rows:
            columns = self._tables[row.table].columns
            values = {column: value for column, value in (row.row or {}).items() if column in columns}
            text = dump_change(RowChange(row.table, row.key, row.op, row.id, values))
            size_bytes += len(text)
            if texts and size_bytes > BATCH_BYTES_MAX:
                break
            texts.append(text)
        return texts

    def _header(self, first: int, last: int) -> dict[str, str]:
        at = datetime.now(UTC)
        return {
            "From": self._sender,
            "To": self._to,
            "Date": format_datetime(at),
            "Message-ID": f"<{first}-{last}.{int(at.timestamp() * 1000)}@{self.node.hostname}>",
            "Subject": f"changes {first} to {last}",
            "Auto-Submitted": "auto-generated",
        }
