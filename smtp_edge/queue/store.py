"""`MessageStore`: the interface of the durable queue. Every implementation passes
`tests/unit/smtp_edge/queue/store_contract.py`.

Responsibility passes when `put` returns: the entry is then on stable storage. Before that the client has no 250 and
owns the message; after it this node does.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Protocol

from smtp_edge.envelope import MailData
from smtp_edge.queue.age_histogram import AgeHistogram, ShapeBy
from smtp_edge.queue.cut_through import CutThroughMessage
from smtp_edge.queue.entry import (
    Claim,
    DeliveryState,
    EarlyMark,
    HistoryNote,
    Key,
    MessageHistory,
    NewEntry,
    OperatorDecision,
    QueuedDelivery,
    QueueSummary,
    Reclassification,
    RestoredMail,
    Settlement,
    Stored,
)
from smtp_edge.queue.errors import StoreDoubt, StoreError, StoreFault, StoreFull
from smtp_edge.queue.fair_share import FairShare
from smtp_edge.queue.selection import FIRST, Damaged, SearchPage, SearchPosition, Selection


class MessageStore(Protocol):
    """A durable queue. Its methods can be called concurrently from one event loop."""

    async def open(self) -> None:
        """Open or create the queue, and give back the claims of earlier processes. StoreError if it is in use."""
        ...

    async def put(self, new: NewEntry, *, accept_token: str = "", claim: bool = True) -> Stored:
        """Store an entry. `accept_token` is the transfer token of a peer: a repeated transfer stores nothing.

        A repeat has the same token and the same recipients; the same token with other recipients is a new transfer.

        With `claim` the deliveries are stored claimed and returned, so fresh mail is never read back.
        """
        ...

    def begin(self, new: NewEntry, accept_token: str = "") -> CutThroughMessage | None:
        """Claim an entry of one delivery in memory, to attempt it while its client waits. None: use `put`.

        `accept_token` as for `put`: what may be a repeat is not claimed.

        `answer` of the message is done when the client can be answered. Settle its claim like any other.
        """
        ...

    async def claim(self, limit: int, now_at: datetime, *, shares: FairShare | None = None) -> list[Claim]:
        """Claim up to `limit` deliveries that are queued, or deferred and due; those that have waited longest first.

        `shares` limits the deliveries of each class.
        """
        ...

    async def claim_these(self, keys: Sequence[Key], now_at: datetime) -> list[Claim]:
        """Claim those of these deliveries that are queued or deferred, due or not.

        As with `claim_early` they keep their time.
        """
        ...

    async def claim_early(
        self, class_id: str, limit: int, now_at: datetime, *, after: EarlyMark | None = None
    ) -> list[Claim]:
        """Claim deferred deliveries of a class that are not yet due, soonest first, beginning after a position.

        They keep their time: if they are given back unchanged, or the process dies, they are deferred as before.
        """
        ...

    async def find_accepted(self, new: NewEntry, accept_token: str) -> str:
        """Queue id of the entry that an earlier transfer with this token has stored; empty if there is none."""
        ...

    async def settle(self, settlements: Sequence[Settlement]) -> None:
        """End claims; those whose token is no longer current are ignored."""
        ...

    def settle_relayed(self, settlement: Settlement) -> bool:
        """Settle a message that a next hop has accepted before it was stored (`begin`). False: call `settle`."""
        ...

    def note_offer(self, queue_id: str, copy: int, hop: str) -> None:
        """Record that a claimed delivery is being sent to a peer: if this process dies, the peer may have it."""
        ...

    def withdraw_offer(self, queue_id: str, copy: int) -> None:
        """Record that the peer has not accepted it."""
        ...

    def owns(self, queue_id: str) -> bool:
        """False while this process cannot be sure that a claimed message is still its own."""
        ...

    def may_attempt(self, queue_id: str) -> bool:
        """True if it `owns` the message, and the end of an attempt could be recorded soon."""
        ...

    def heirs(self) -> Mapping[str, Mapping[str, int]]:
        """Relays that have stopped, and who has taken over how many of their messages, as far as it is known here."""
        ...

    async def find_elsewhere(self, name: str) -> str:
        """The relay that has a message in the same database, by queue id or origin; empty if there is none."""
        ...

    async def find_restored(self) -> RestoredMail | None:
        """What became of restored mail, if this process found a backup, or while some of it may still be held."""
        ...

    async def page(self, after: Key, limit: int) -> list[Claim]:
        """Unclaimed deliveries (token 0, without mail data) after a given one, in the order of queue id and copy.

        To read all of them, begin each page after the last delivery of the previous one until a page is empty.
        """
        ...

    async def regroup(self, items: Sequence[Reclassification]) -> int:
        """Change the classes of deliveries, or split them. Deferred ones become due. Returns how many were changed."""
        ...

    async def next_due_at(self) -> datetime | None:
        """When the next deferred delivery is due; None if there is none."""
        ...

    async def wake(self, class_ids: Sequence[str], now_at: datetime) -> int:
        """Make deferred deliveries of these classes due now (a next hop came back). Returns how many."""
        ...

    async def data(self, queue_id: str) -> MailData:
        """Mail data of a stored entry."""
        ...

    async def find(
        self, selection: Selection, limit: int, *, after: SearchPosition = FIRST, with_data: bool = False
    ) -> SearchPage:
        """A page of selected deliveries in the order of their ids, with current tokens, without claiming them.

        Mail data is empty, with its true size, unless `with_data` is set.
        """
        ...

    async def change(self, decided: Sequence[OperatorDecision]) -> list[bool]:
        """Carry out an operator's orders; False for each delivery that has changed since it was found."""
        ...

    async def damaged(self, limit: int) -> tuple[Damaged, ...]:
        """Deliveries that cannot be read, oldest first."""
        ...

    async def retry_corrupt(self, queue_ids: Sequence[str], note: HistoryNote) -> int:
        """Queue the damaged deliveries of these messages again; returns how many."""
        ...

    async def discard_corrupt(self, queue_ids: Sequence[str], note: HistoryNote) -> int:
        """Give up the damaged deliveries of these messages; returns how many."""
        ...

    async def shape(self, by: ShapeBy, states: Sequence[DeliveryState], at: datetime) -> AgeHistogram:
        """Waiting deliveries by name and age. Without states: all that are not final."""
        ...

    async def list(self, *, states: Sequence[DeliveryState] = (), class_id: str = "", limit: int = 100) -> list[Claim]:
        """Deliveries to show, oldest first, without claiming (token 0)."""
        ...

    async def history(self, queue_id: str) -> MessageHistory | None:
        """A message with its history, by its queue id here or its origin; None if it is unknown or pruned."""
        ...

    async def summary(self) -> QueueSummary:
        """Totals, from memory."""
        ...

    def backlog_counts(self) -> dict[str, int]:
        """Undelivered deliveries by class, without held ones; from memory."""
        ...

    def moving(self) -> Mapping[str, int]:
        """Deliveries by class that can be sent now; a live view."""
        ...

    @property
    def queued_count(self) -> int:
        """Queued deliveries; from memory."""
        ...

    @property
    def entries_count(self) -> int:
        """Undelivered messages; from memory."""
        ...

    @property
    def trouble(self) -> StoreFault | None:
        """Why no new mail can be stored now; None if it can."""
        ...

    async def prune(self, now_at: datetime) -> int:
        """Forget finished messages and transfer tokens after their retention; returns how many rows were removed."""
        ...

    async def close(self) -> None:
        """Commit what waits and close. Claims are given back by the next `open`."""
        ...


__all__ = ["MessageStore", "QueuedDelivery", "StoreDoubt", "StoreError", "StoreFull"]
