"""The write operations of the message store, each as an object that the writer thread applies in a transaction.

An operation may run again after a rollback, so it must change nothing but the database.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import ClassVar, Concatenate

from smtp_edge.core.queue.cut_through import CutThroughResult
from smtp_edge.core.queue.entry import Claim, NewEntry, Settlement, Stored
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.writing import history
from smtp_edge.core.queue.sql.writing import insert as sql_insert
from smtp_edge.core.queue.sql.writing import settle as sql_settle


class Change[T](ABC):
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


@dataclass(frozen=True, slots=True)
class Settle(Change[list[Claim]]):
    """Record the outcomes of attempts by the process `incarnation`, and release its claims, in one transaction.

    With `reports_by`, which is that process too, the deliveries of their reports are stored as claimed and returned.
    """

    settlements: Sequence[Settlement]
    incarnation: str
    at: datetime
    reports_by: str = ""

    def apply(self, connection: Connection, totals: TotalsChanges) -> list[Claim]:
        claims = []
        for settlement in self.settlements:
            claims += sql_settle.settle(connection, totals, settlement, self.incarnation, self.at, self.reports_by)
        return claims

    def claims_in(self, result: list[Claim]) -> Sequence[Claim]:
        return result


class Call[T](Change[T]):
    """A change that calls `function` with the connection, the totals and further arguments."""

    def __init__[**P](
        self, function: Callable[Concatenate[Connection, TotalsChanges, P], T], *arguments: P.args, **named: P.kwargs
    ) -> None:
        self._function: Callable[..., T] = function
        self._arguments = arguments
        self._named = named

    def apply(self, connection: Connection, totals: TotalsChanges) -> T:
        return self._function(connection, totals, *self._arguments, **self._named)


class Claiming(Call[list[Claim]]):
    """A call whose result is the deliveries that it has claimed."""

    def claims_in(self, result: list[Claim]) -> Sequence[Claim]:
        return result
