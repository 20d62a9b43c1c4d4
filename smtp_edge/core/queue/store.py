"""`MessageStore`, the interface of the durable queue.

Responsibility for a message passes from the client to this node when `put` returns, because the entry is then on stable
storage. Every implementation passes the tests in `tests/unit/smtp_edge/core/queue/store_contract.py`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Protocol

from smtp_edge.base.storage.errors import StoreDoubt, StoreError, StoreFault, StoreFull
from smtp_edge.core.queue.age_histogram import AgeHistogram, ShapeBy
from smtp_edge.core.queue.cut_through import CutThroughMessage
from smtp_edge.core.queue.entry import (
    Claim,
    DeliveryState,
    EarlyMark,
    HistoryNote,
    Key,
    KnownRequest,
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
from smtp_edge.core.queue.fair_share import FairShare
from smtp_edge.core.queue.selection import FIRST, Damaged, SearchPage, SearchPosition, SelectedPage, Selection
from smtp_edge.core.queue.tally import Tally
from smtp_edge.envelope import MailData


class MessageStore(Protocol):
    """A durable queue. Its methods can be called concurrently from one event loop."""

    tally: Tally
    """The counts for reports. The store counts what it accepts and cuts through, and its callers what they settle."""

    async def open(self) -> None:
        """Open or create the queue, and release the claims of earlier processes. Raises StoreError if it is in use."""
        ...

    async def put(self, new: NewEntry, *, accept_token: str = "", claim: bool = True) -> Stored:
        """Store an entry durably.

        `accept_token` is the transfer token of mail from a peer. A transfer is a repeat, and stores nothing, if an
        earlier one had the same token and recipients and a trace at least as long. With `claim` the deliveries are
        stored as claimed and are returned, so that fresh mail is never read back.
        """
        ...

    def begin(self, new: NewEntry, accept_token: str = "") -> CutThroughMessage | None:
        """Begin a cut-through: claim an entry with one delivery in memory, to attempt it while its client waits.

        Returns None if the caller must use `put`, as for a transfer that may be a repeat. Otherwise the returned object
        signals when the client can be answered, and the outcome of the attempt is passed to `settle` as for stored
        mail.
        """
        ...

    def end_cut_through(self, queue_id: str) -> None:
        """Store a cut-through message now, because no next hop can take it soon. Does nothing for other messages."""
        ...

    async def claim(self, limit: int, now_at: datetime, *, shares: FairShare | None = None) -> list[Claim]:
        """Claim up to `limit` deliveries that are queued, or deferred and due, from each class and sender in turn.

        Each sender's oldest mail comes first. `shares` limits the deliveries of each class and sender.
        """
        ...

    async def claim_these(self, keys: Sequence[Key], now_at: datetime) -> list[Claim]:
        """Claim the given deliveries if they are queued or deferred, even if they are not due.

        A delivery that is not due keeps the time of its next attempt.
        """
        ...

    async def claim_early(
        self, class_id: str, limit: int, now_at: datetime, *, after: EarlyMark | None = None
    ) -> list[Claim]:
        """Claim deferred deliveries of a class that are not yet due, soonest first, from the position `after` on.

        They keep the time of their next attempt: if they are released unchanged, or the process dies, they are deferred
        as before.
        """
        ...

    async def find_accepted(self, new: NewEntry, accept_token: str) -> str:
        """Return the queue id under which a peer's message was accepted before, or an empty string if it is new."""
        ...

    async def find_request(self, key_digest: str) -> KnownRequest | None:
        """Return the HTTP request that was accepted with this key (`sql/requests.py`), or None. Raises StoreError."""
        ...

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        """Record the outcomes of claims, and return those that concern stored mail and not a cut-through.

        A settlement whose fencing token is no longer current is ignored.
        """
        ...

    def settle_relayed(self, settlement: Settlement) -> bool:
        """Settle a cut-through message that a next hop has accepted. Return False if the caller must use `settle`."""
        ...

    def note_offer(self, queue_id: str, copy: int, hop: str) -> None:
        """Record that a claimed delivery is being sent to a peer: if this process dies, the peer may have it."""
        ...

    def withdraw_offer(self, queue_id: str, copy: int) -> None:
        """Record that the peer named in `note_offer` has not accepted the delivery."""
        ...

    def owns(self, queue_id: str) -> bool:
        """Return False while another relay may have taken over a message that this process has claimed."""
        ...

    def may_attempt(self, queue_id: str) -> bool:
        """Return True if this process owns the message and could soon record the outcome of an attempt."""
        ...

    async def confirm_changes(self) -> None:
        """Wait until the second copies of the mail reflect all changes so far.

        Raises StoreError if another relay may still deliver from outdated copies.
        """
        ...

    def heirs(self) -> Mapping[str, Mapping[str, int]]:
        """Return, for each dead relay, how many of its messages each other relay is known to have taken over."""
        ...

    async def find_elsewhere(self, name: str) -> str:
        """Return the relay that has a message in the shared database, or an empty string.

        `name` is a queue id or origin.
        """
        ...

    async def find_restored(self) -> RestoredMail | None:
        """Return what was done with the mail after the queue was last restored from a backup.

        Returns None unless this process detected the restore, or some of that mail may still be held.
        """
        ...

    async def page(self, after: Key, limit: int) -> list[Claim]:
        """Return unclaimed deliveries after a given one, ordered by queue id and copy, without mail data or token.

        To read all of them, begin each page after the last delivery of the previous one until a page is empty.
        """
        ...

    async def regroup(self, items: Sequence[Reclassification]) -> int:
        """Change the classes of deliveries, or split them. Deferred ones become due. Returns how many were changed."""
        ...

    async def next_due_at(self) -> datetime | None:
        """Return when the next deferred delivery is due, or None if there is none."""
        ...

    async def wake(self, class_ids: Sequence[str], now_at: datetime) -> int:
        """Make deferred deliveries of these classes due now (a next hop came back). Returns how many."""
        ...

    async def data(self, queue_id: str) -> MailData:
        """Return the mail data of a stored entry."""
        ...

    async def find(
        self, selection: Selection, limit: int, *, after: SearchPosition = FIRST, with_data: bool = False
    ) -> SearchPage:
        """Return a page of selected deliveries in the order of their ids, with current tokens, without claiming them.

        Mail data is empty, with its true size, unless `with_data` is set.
        """
        ...

    async def list_selected(self, selection: Selection, after: SearchPosition = FIRST) -> SelectedPage:
        """Return the keys of a page of selected deliveries, which may be empty, and where the next page begins.

        This is many times faster than `find`, because the messages are not decoded.
        """
        ...

    async def change(self, decided: Sequence[OperatorDecision]) -> list[bool]:
        """Carry out an operator's orders. The result is False for each delivery that has changed since it was found."""
        ...

    async def count_by_reply(self, patterns: Sequence[str], *, held: bool = False) -> tuple[int, str]:
        """Count the deferred and claimed deliveries whose last reply matches one of these patterns for SQL's LIKE.

        Also return one of them as `QUEUE_ID: REPLY`, or an empty string if there is none. With `held`, the held
        deliveries are counted instead.
        """
        ...

    async def damaged(self, limit: int) -> tuple[Damaged, ...]:
        """Return the deliveries that cannot be read, oldest first."""
        ...

    async def retry_corrupt(self, queue_ids: Sequence[str], note: HistoryNote) -> int:
        """Queue the damaged deliveries of these messages again; returns how many."""
        ...

    async def discard_corrupt(self, queue_ids: Sequence[str], note: HistoryNote) -> int:
        """Give up the damaged deliveries of these messages; returns how many."""
        ...

    async def shape(self, by: ShapeBy, states: Sequence[DeliveryState], at: datetime) -> AgeHistogram:
        """Count deliveries by age and by domain or class. Without `states`, all that are not final are counted."""
        ...

    async def list(self, *, states: Sequence[DeliveryState] = (), class_id: str = "", limit: int = 100) -> list[Claim]:
        """Return deliveries for display, oldest first, without claiming them."""
        ...

    async def history(self, queue_id: str) -> MessageHistory | None:
        """Return a message with its history, or None if it is unknown or pruned.

        `queue_id` may also be an origin (`NODE_ID/QUEUE_ID`).
        """
        ...

    async def count_unfinished(self, *, only_mail: bool) -> dict[DeliveryState, int]:
        """Count the deliveries in each state that is not final, in memory. `only_mail` leaves out delivery events."""
        ...

    async def count_held(self) -> dict[str, int]:
        """Count the held deliveries by their last reply, which may be the reason why they are held."""
        ...

    async def summary(self) -> QueueSummary:
        """Return the totals of the queue, which are kept in memory."""
        ...

    def backlog_counts(self) -> dict[str, int]:
        """Return the number of undelivered deliveries in each class, without held ones. Does not read the disk."""
        ...

    def moving(self) -> Mapping[str, int]:
        """Return a live view of the number of deliveries in each class that can be sent now."""
        ...

    def count_event_entries(self) -> int:
        """Return the number of undelivered entries with delivery events. `entries_count` does not include them."""
        ...

    @property
    def queued_count(self) -> int:
        """The number of deliveries in the state `queued`."""
        ...

    @property
    def entries_count(self) -> int:
        """The number of undelivered messages."""
        ...

    @property
    def trouble(self) -> StoreFault | None:
        """The reason why no new mail can be stored now, or None."""
        ...

    async def prune(self, now_at: datetime) -> int:
        """Forget finished messages and transfer tokens after their retention; returns how many rows were removed."""
        ...

    async def close(self) -> None:
        """Commit pending changes and close the queue. The next `open` releases the remaining claims."""
        ...


__all__ = ["MessageStore", "QueuedDelivery", "StoreDoubt", "StoreError", "StoreFull"]
