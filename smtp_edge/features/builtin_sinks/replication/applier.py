"""The `applier` sink, which applies database changes that arrive by mail, each exactly once.

The `replicate` sink sends these messages, and `table_changes.py` defines their format. A key that identifies the
message is stored in the same transaction as its changes. A message that arrives again, after a crash or a lost reply,
therefore changes nothing and gets 250.

Manual: docs/builtin-sinks.md.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import structlog

from smtp_edge.features.builtin_sinks.replication.databases import Conflict, NotYet, Unavailable, apply_message
from smtp_edge.features.builtin_sinks.replication.open_database import open_database
from smtp_edge.features.builtin_sinks.replication.table_changes import (
    Poisoned,
    RowChange,
    parse_changes,
    parse_tables,
    read_document,
)
from smtp_edge.features.builtin_sinks.secret import load_password, load_secret
from smtp_edge.sinks.api import Delivery, Quarantine, Reply, Sink

log = structlog.get_logger()

SIZE_BYTES_MAX = 4 * 1024 * 1024
"""The largest message that is applied, because it is read into memory. Larger ones are held for the operator."""
FORGET_EVERY_S = 3600.0
CONFLICTS_MAX = 10
"""The number of attempts after which a message that violates a unique constraint is held for the operator."""
FAULTS_MAX = 5
"""Most messages whose errors `health` shows. They are those that have failed last."""
FAULT_SHOWN_S = 2 * 3600.0
"""How long an error is shown unless its message is applied. This exceeds the usual pause between two attempts."""
APPLIED = Reply(250, "applied", "2.0.0")
REPEATED = Reply(250, "applied before", "2.0.0")
LATER = Reply(451, "the database cannot be written now", "4.3.2")
NOT_YET = Reply(451, "it needs a change that has not arrived yet", "4.2.0")
"""The 451 reply to a message whose change refers to a row that has not been replicated yet.

Only that message is deferred, because the database works and other mail can still be applied.
"""


class _Fault(NamedTuple):
    text: str
    until: float


class Applier(Sink):
    """A sink that applies mailed changes to a database. Raises ValueError for invalid settings, or OSError.

    Settings:
        database: `postgresql://USER@HOST/DATABASE` or `sqlite:/PATH`. PostgreSQL needs the [extra](install.md)
            `postgres`; on another machine it needs an [`sslmode`](postgresql.md#tls).
        tables: For each table its `key` column and its `columns` with their types: `integer`, `number`, `text`,
            `boolean`, `json`. Nothing else is written.
        secret_file: The secret that `replicate` signs with, at least 16 bytes. Mail without that signature is held.
        password_file: File with the database password.
        statement_timeout_s: Time limit of a statement, in seconds.
        remember_days: How long message keys are kept; must exceed the time that mail can wait in a queue.
    """

    def __init__(
        self,
        database: str,
        tables: Mapping[str, object],
        secret_file: str,
        password_file: str = "",
        statement_timeout_s: float = 10,
        remember_days: float = 30,
    ) -> None:
        if remember_days < 1:
            raise ValueError("remember_days must be at least 1, and longer than mail stays in a queue")
        if not secret_file:
            raise ValueError("secret_file must name a file, or any sender could write into the tables")
        self._tables = parse_tables(tables)
        self._secret = self.watch_files(lambda: load_secret(secret_file), secret_file)
        password = self.watch_files(lambda: load_password(password_file), password_file)
        self._database = open_database(database, password, self._tables, statement_timeout_s)
        self._remember_days = remember_days
        self._forget_at = 0.0
        self._faults: dict[str, _Fault] = {}
        """The last errors by the key of their message, oldest first."""

    def list_faults(self) -> Sequence[str]:
        """Return the errors of the messages that wait because they could not be applied."""
        now = asyncio.get_running_loop().time()
        return [fault.text for fault in reversed(self._faults.values()) if now < fault.until]

    def _record_fault(self, delivery: Delivery, error: Exception) -> None:
        until = asyncio.get_running_loop().time() + FAULT_SHOWN_S
        self._faults[delivery.key] = _Fault(f"cannot apply a change: {error}", until)
        if len(self._faults) > FAULTS_MAX:
            del self._faults[next(iter(self._faults))]

    def _hold(self, delivery: Delivery, error: Exception) -> Quarantine:
        # Event applier.parked: The changes in a message can never be applied, so the message is held.
        log.warning("applier.parked", queue_id=delivery.queue_id, reason=str(error))
        self._faults.pop(delivery.key, None)  # `health` shows held mail with its reason
        return Quarantine(str(error))

    async def stop(self) -> None:
        """Close the database."""
        await self._database.close()

    async def deliver(self, delivery: Delivery) -> Sequence[Reply | Quarantine]:
        """Apply the message's changes once for each recipient, and return the replies. Raises MailDataLost."""
        try:
            changes = await self._read(delivery)
        except Poisoned as error:
            return [self._hold(delivery, error)] * len(delivery.envelope.recipients)
        keys = [delivery.key_of(recipient) for recipient in delivery.envelope.recipients]
        answers = [await self._apply(delivery, key, changes) for key in keys]
        await self._forget()
        return answers

    async def _read(self, delivery: Delivery) -> list[RowChange]:
        if delivery.size_bytes > SIZE_BYTES_MAX:
            raise Poisoned(f"it has {delivery.size_bytes} bytes; {SIZE_BYTES_MAX} are taken")
        document = await asyncio.to_thread(read_document, await delivery.read(), self._secret.value)
        return await asyncio.to_thread(parse_changes, document, self._tables)

    async def _apply(self, delivery: Delivery, key: str, changes: Sequence[RowChange]) -> Reply | Quarantine:
        """Apply the changes under one key. Mail that can never be applied is held, and other failures defer it."""
        try:
            applied = await apply_message(self._database, key, changes)
        except Poisoned as error:
            return self._hold(delivery, error)
        except (NotYet, Unavailable) as error:
            if isinstance(error, Conflict) and delivery.attempts >= CONFLICTS_MAX:
                return self._hold(delivery, error)
            if delivery.attempts or isinstance(error, Unavailable):  # it is normal that a message overtakes another
                self._record_fault(delivery, error)
            # Event applier.later: The changes in a message cannot be applied yet, so the message waits.
            log.warning("applier.later", queue_id=delivery.queue_id, reason=str(error))
            return NOT_YET if isinstance(error, NotYet) else LATER
        self._faults.pop(delivery.key, None)
        # Event applier.applied: The changes in a message were applied to the database.
        log.debug(
            "applier.applied",
            queue_id=delivery.queue_id,
            repeated=applied.repeated,
            changes=applied.changes,
            stale=applied.stale,
        )
        return REPEATED if applied.repeated else APPLIED

    async def _forget(self) -> None:
        """Delete the expired records of which messages have been applied, at most once every `FORGET_EVERY_S`."""
        now = asyncio.get_running_loop().time()
        if now < self._forget_at:
            return
        self._forget_at = now + FORGET_EVERY_S
        try:
            await self._database.forget(self._remember_days)
        except (Unavailable, Poisoned) as error:
            # Event applier.forget: The old records of applied messages could not be deleted.
            log.warning("applier.forget", reason=str(error))
