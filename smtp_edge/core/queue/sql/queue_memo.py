"""Builds and compares memos: compact lists of a node's waiting mail, which neighbouring nodes keep for it.

After its queue was restored from a backup, a node uses a memo to find the messages that it has delivered since, and
does not send them again. A memo lists the waiting messages as short digests, oldest first, and marks those that an
operator holds. It also names the runs (starts) of the node on this queue. A memo that continues the runs of a restored
queue was written after the backup, so a message of the backup that it does not list had ended by then. No clocks are
compared. A digest that matches by chance only makes an ended message look as if it still waited, or a waiting one as if
it were held. This module does no I/O.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

from google.protobuf.message import DecodeError

from smtp_edge.core.queue.queue_ids import RUN_DIGITS, run_digits
from smtp_edge.envelope import Recipient
from smtpmesh.gossip.v1 import gossip_pb2 as pb

RUNS_MAX = 64
"""The most starts of the node that a memo lists. A backup from before the oldest of them is not recognised."""
MESSAGES_BYTES_MAX = 16 * 1024
"""The space for the digests in a memo: enough for about 2,000 messages with one recipient each."""
RECIPIENTS_MAX = 1000
"""The most recipients that are listed for one message."""
MESSAGE_BYTES = 5
"""The space that a message takes in a memo: its digest, and the number of its recipients."""
RECIPIENT_BYTES = 3
"""The length of the digest of a recipient."""
HELD_BYTES = 4
"""The length of the digest that marks a held delivery."""


class MemoError(ValueError):
    """A memo, the summary of a node's queue that a neighbour has kept for it, cannot be decoded."""


@dataclass(frozen=True, slots=True)
class Run:
    """One start of a node on its queue. The recorded starts show whether a queue was restored from a backup."""

    number: int
    """A random number of 32 bits that identifies this start of the node."""
    memos: int = 0
    """How many summaries of its queue (memos) the node has written for its neighbours since this start."""


@dataclass(frozen=True, slots=True)
class WaitingList:
    """Maps the digest of each waiting message to the digests of its recipients, or to None if they are not listed."""

    messages: Mapping[int, frozenset[int] | None]
    last_id: str = ""
    """The last queue id that fitted into the size-limited list; empty if all waiting messages are listed."""
    held: frozenset[int] = frozenset()
    """For each delivery that an operator holds, the `digest_hold` of its first recipient."""


@dataclass(frozen=True, slots=True)
class QueueMemo:
    """A summary of the mail that waited in a node's queue at one time.

    Neighbours keep it, so that the node can tell after a restore from a backup which mail has been delivered since.
    """

    runs: tuple[Run, ...]
    """The latest starts of the node on this queue, oldest first. They identify the queue and date the memo."""
    waiting: WaitingList

    def continues(self, runs: Sequence[Run]) -> bool:
        """Return True if this memo describes a later state of the queue whose recorded starts are `runs`.

        That shows that the queue was restored from a backup that is older than the memo.
        """
        if not runs:
            return False
        copied = runs[-1]
        for run in self.runs:
            if run.number == copied.number:
                return run.memos > copied.memos if run is self.runs[-1] else run.memos >= copied.memos
        return False

    def branches_from(self, runs: Sequence[Run]) -> bool:
        """Return True if the queue with the starts `runs` was restored, and has something that this memo never saw.

        Either mail was imported into it, which counts as a start without memos, or the memo is of an older backup that
        has run in the meantime. The memo then cannot tell which mail has ended.
        """
        shared = list(runs)
        numbers = {run.number for run in self.runs}
        while shared and not shared[-1].memos and shared[-1].number not in numbers:
            shared.pop()
        if len(shared) < len(runs) and self.continues(shared):
            return True
        if not shared:
            return False
        last = shared[-1]
        return any(run.number == last.number and run.memos < last.memos for run in self.runs[:-1])

    def find_left(self, queue_id: str, recipients: Sequence[Recipient]) -> tuple[Recipient, ...] | None:
        """Return those of `recipients` for whom the message was still undelivered when this memo was written.

        Returns None if the memo cannot tell.
        """
        known_runs = {run_digits(run.number) for run in self.runs}
        if queue_id[-RUN_DIGITS:] not in known_runs or (self.waiting.last_id and queue_id > self.waiting.last_id):
            return None
        listed = self.waiting.messages.get(digest_message(queue_id), frozenset())
        if listed is None:
            return None
        return tuple(item for item in recipients if digest_recipient(queue_id, item) in listed)

    def contains(self, queue_id: str, recipients: Sequence[Recipient]) -> bool:
        """Return True if an operator held the message for one of `recipients` when this memo was written."""
        return any(digest_hold(queue_id, item) in self.waiting.held for item in recipients)


def digest_hold(queue_id: str, recipient: Recipient) -> int:
    """Return a 32-bit digest of one recipient of a message."""
    return int.from_bytes(_hash_recipient(queue_id, recipient)[:HELD_BYTES])


def digest_message(queue_id: str) -> int:
    """Return a 32-bit digest of a queue id."""
    return int.from_bytes(hashlib.sha256(queue_id.encode()).digest()[:4])


def digest_recipient(queue_id: str, recipient: Recipient) -> int:
    """Return a 24-bit digest of one recipient of a message."""
    return int.from_bytes(_hash_recipient(queue_id, recipient)[:RECIPIENT_BYTES])


def _hash_recipient(queue_id: str, recipient: Recipient) -> bytes:
    return hashlib.sha256(f"{queue_id} {recipient.address}".encode("utf-8", "surrogatepass")).digest()


def list_waiting(deliveries: Iterable[tuple[str, Sequence[Recipient] | None, bool]]) -> WaitingList:
    """Build the list of digests of waiting mail that goes into a memo.

    `deliveries` yields queue ids with their recipients (None if unreadable) and whether an operator holds them,
    sorted by id. It is read only until the memo is full.
    """
    messages: dict[int, frozenset[int] | None] = {}
    left_bytes = MESSAGES_BYTES_MAX
    last_id = ""
    held: set[int] = set()
    for queue_id, group in groupby(deliveries, key=lambda item: item[0]):
        digests: set[int] = set()
        complete = True
        for _, recipients, is_held in group:
            if is_held and recipients and left_bytes > 0:
                held.add(digest_hold(queue_id, recipients[0]))
                left_bytes -= HELD_BYTES
            complete = complete and recipients is not None
            digests.update(digest_recipient(queue_id, item) for item in recipients or ())
        listed = frozenset(digests) if complete and len(digests) <= RECIPIENTS_MAX else None
        left_bytes -= MESSAGE_BYTES + RECIPIENT_BYTES * len(listed or ())
        if left_bytes < 0:
            return WaitingList(messages, last_id, frozenset(held))
        digest = digest_message(queue_id)
        others = messages.get(digest, frozenset())  # another message may have the same digest
        messages[digest] = listed | others if listed is not None and others is not None else None
        last_id = queue_id
    return WaitingList(messages, "", frozenset(held))


def encode_memo(memo: QueueMemo) -> bytes:
    """Encode a memo as the bytes that a neighbour keeps."""
    listed = [sorted(recipients or ()) for recipients in memo.waiting.messages.values()]
    digests = (item.to_bytes(RECIPIENT_BYTES) for recipients in listed for item in recipients)
    message = pb.QueueMemo(
        runs=[run.number for run in memo.runs],
        memos=[run.memos for run in memo.runs],
        messages=memo.waiting.messages,
        recipients=map(len, listed),
        recipient_digests=b"".join(digests),
        last_id=memo.waiting.last_id,
        held=sorted(memo.waiting.held),
    )
    encoded: bytes = message.SerializeToString()
    return encoded


def decode_memo(encoded: bytes) -> QueueMemo:
    """Decode a memo. Raises MemoError."""
    try:
        message = pb.QueueMemo.FromString(encoded)
        runs = tuple(Run(number, memos) for number, memos in zip(message.runs, message.memos, strict=True))
        messages: dict[int, frozenset[int] | None] = {}
        rest = message.recipient_digests
        for digest, count in zip(message.messages, message.recipients, strict=True):
            size = count * RECIPIENT_BYTES
            part = rest[:size]
            rest = rest[size:]
            digests = (part[at : at + RECIPIENT_BYTES] for at in range(0, size, RECIPIENT_BYTES))
            messages[digest] = frozenset(map(int.from_bytes, digests)) if count else None
    except (DecodeError, ValueError) as error:
        raise MemoError(f"a memo cannot be read: {error}") from error
    return QueueMemo(runs, WaitingList(messages, message.last_id, frozenset(message.held)))
