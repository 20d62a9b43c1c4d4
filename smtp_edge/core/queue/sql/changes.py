"""The write operations of the message store, each as an object that the writer thread applies in a transaction.

An operation may run again after a rollback, so it must change nothing but the database.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import ClassVar, Generic, TypeVar

from smtp_edge.core.queue.cut_through import CutThroughResult
from smtp_edge.core.queue.entry import (
    Claim,
    EarlyMark,
    HistoryNote,
    Key,
    NewEntry,
    OperatorDecision,
    Reclassification,
    Settlement,
    Stored,
)
from smtp_edge.core.queue.fair_share import FairShare
from smtp_edge.core.queue.sql import claim as sql_claim
from smtp_edge.core.queue.sql import history, maintain
from smtp_edge.core.queue.sql import insert as sql_insert
from smtp_edge.core.queue.sql import settle as sql_settle
from smtp_edge.core.queue.sql.claim import Claimant
from smtp_edge.core.queue.sql.connection import Connection
from smtp_edge.core.queue.sql.pick import SearchMarks, pick
from smtp_edge.core.queue.sql.totals import TotalsChanges

T = TypeVar("T")


class Change(ABC, Generic[T]):
    """A write operation on the queue's database, which the writer thread applies. `T` is the type of its result."""

    __slots__ = ()
    adds_mail: ClassVar[bool] = False
    """True if the change stores new mail. Such changes are refused while disk space is short."""
    client_waits: ClassVar[bool] = False
    """True if an SMTP client waits for the commit."""

    @abstractmethod
    def apply(self, connection: Connection, totals: TotalsChanges) -> T:
        """Make the change in the open transaction, and record its effect on the totals."""

    def claims_in(self, result: T) -> Sequence[Claim]:
        """Return the deliveries that this change has claimed, given its result.

        The writer has them released if the caller was cancelled.
        """
        return ()

    @property
    def file(self) -> str:
        """The name of the spool file that the change adds, or an empty string."""
        return ""


@dataclass(frozen=True, slots=True)
class Put(Change[Stored]):
    """Store a new message. If `incarnation`, the id of this process, is given, its deliveries are stored as claimed."""

    new: NewEntry
    accept_token: str
    incarnation: str
    at: datetime
    adds_mail: ClassVar[bool] = True
    client_waits: ClassVar[bool] = True

    def apply(self, connection: Connection, totals: TotalsChanges) -> Stored:
        return sql_insert.put(
            connection, totals, self.new, accept_token=self.accept_token, incarnation=self.incarnation, at=self.at
        )

    def claims_in(self, result: Stored) -> Sequence[Claim]:
        return result.claims

    @property
    def file(self) -> str:
        path = self.new.entry.data.path
        return path.name if path is not None else ""


@dataclass(frozen=True, slots=True)
class RecordHistory(Change[None]):
    """Store the history of messages that were relayed without being stored."""

    relayed: Sequence[CutThroughResult]
    adds_mail: ClassVar[bool] = True

    def apply(self, connection: Connection, totals: TotalsChanges) -> None:
        history.record(connection, totals, self.relayed)


class _Claiming(Change[list[Claim]]):
    __slots__ = ()

    def claims_in(self, result: list[Claim]) -> Sequence[Claim]:
        return result


@dataclass(frozen=True, slots=True)
class ClaimNext(_Claiming):
    """Claim the deliveries whose turn it is. `marks` lets the search continue where the last one stopped."""

    limit: int
    at: datetime
    shares: FairShare | None
    by: Claimant
    marks: SearchMarks

    def apply(self, connection: Connection, totals: TotalsChanges) -> list[Claim]:
        picked = pick(connection, self.limit, self.at, self.shares, self.marks)
        return sql_claim.claim(connection, totals, picked, self.at, self.by)


@dataclass(frozen=True, slots=True)
class ClaimThese(_Claiming):
    """Claim the deliveries with the given keys, even if they are not due."""

    keys: Sequence[Key]
    at: datetime
    by: Claimant

    def apply(self, connection: Connection, totals: TotalsChanges) -> list[Claim]:
        return sql_claim.claim(connection, totals, self.keys, self.at, self.by)


@dataclass(frozen=True, slots=True)
class ClaimEarly(_Claiming):
    """Claim deferred deliveries of a class whose next attempt is not due yet."""

    class_id: str
    limit: int
    at: datetime
    after: EarlyMark | None
    by: Claimant

    def apply(self, connection: Connection, totals: TotalsChanges) -> list[Claim]:
        return sql_claim.claim_early(connection, totals, self.class_id, self.limit, self.at, self.after, self.by)


@dataclass(frozen=True, slots=True)
class Settle(Change[None]):
    """Record the outcomes of attempts by the process `incarnation`, and release its claims, in one transaction."""

    settlements: Sequence[Settlement]
    incarnation: str
    at: datetime

    def apply(self, connection: Connection, totals: TotalsChanges) -> None:
        for settlement in self.settlements:
            sql_settle.settle(connection, totals, settlement, self.incarnation, self.at)


@dataclass(frozen=True, slots=True)
class Reclassify(Change[int]):
    """Move deliveries to other destination classes after a change of the routes. The result is how many were moved."""

    items: Sequence[Reclassification]
    incarnation: str
    at: datetime

    def apply(self, connection: Connection, totals: TotalsChanges) -> int:
        return sum(maintain.regroup(connection, totals, item, self.incarnation, self.at) for item in self.items)


@dataclass(frozen=True, slots=True)
class Wake(Change[int]):
    """Make up to `limit` deferred deliveries of a class due; the result is how many were changed."""

    class_id: str
    at: datetime
    limit: int

    def apply(self, connection: Connection, totals: TotalsChanges) -> int:
        return sql_claim.wake(connection, self.class_id, self.at, self.limit)


@dataclass(frozen=True, slots=True)
class Decide(Change[list[bool]]):
    """Carry out an operator's orders; the result says for each whether it was applied."""

    decisions: Sequence[OperatorDecision]
    incarnation: str
    at: datetime

    def apply(self, connection: Connection, totals: TotalsChanges) -> list[bool]:
        return [maintain.apply(connection, totals, decision, self.incarnation, self.at) for decision in self.decisions]


@dataclass(frozen=True, slots=True)
class RetryCorrupt(Change[int]):
    """Queue the unreadable deliveries of the given messages again. The result is their number."""

    queue_ids: Sequence[str]
    note: HistoryNote

    def apply(self, connection: Connection, totals: TotalsChanges) -> int:
        return maintain.retry_corrupt(connection, totals, self.queue_ids, self.note)


@dataclass(frozen=True, slots=True)
class DiscardCorrupt(Change[int]):
    """End the unreadable deliveries of the given messages as failed. The result is their number."""

    queue_ids: Sequence[str]
    note: HistoryNote

    def apply(self, connection: Connection, totals: TotalsChanges) -> int:
        return maintain.discard_corrupt(connection, totals, self.queue_ids, self.note)


@dataclass(frozen=True, slots=True)
class PruneHistory(Change[tuple[int, int, int]]):
    """Delete the history of old finished messages. `maintain.prune` describes the fields and the result."""

    before: datetime
    excess: int
    limit: int
    keys_before: datetime
    from_us: int

    def apply(self, connection: Connection, totals: TotalsChanges) -> tuple[int, int, int]:
        return maintain.prune(connection, totals, self.before, self.excess, self.limit, self.keys_before, self.from_us)
