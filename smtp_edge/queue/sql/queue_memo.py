"""What a node lets its neighbours keep of its queue, so that it knows after a restore what had ended since the backup.

A memo lists the messages that wait, as short digests, the oldest first. It also names the runs of the node on this
queue (`queue_ids`): a memo that continues the history of a restored queue was written later than the backup, so every
message of the backup was there when it was written, and one that it does not list had ended. No clocks are compared.
A digest that fits by chance only makes an ended message look as if it waited. Pure.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

from google.protobuf.message import DecodeError

from smtp_edge.envelope import Recipient
from smtp_edge.queue.queue_ids import RUN_DIGITS, run_digits
from smtpmesh.gossip.v1 import gossip_pb2 as pb

RUNS_MAX = 64
"""Runs named in a memo. A backup from before the oldest of them is not recognised."""
MESSAGES_BYTES_MAX = 16 * 1024
"""Of all that is said about messages: room for some 2,000 with one recipient."""
RECIPIENTS_MAX = 1000
"""Recipients listed of one message."""
MESSAGE_BYTES, RECIPIENT_BYTES = 5, 3


class MemoError(ValueError):
    """A memo cannot be read."""


@dataclass(frozen=True, slots=True)
class Run:
    """One start of the node on the queue."""

    number: int
    """At random, 32 bits."""
    memos: int = 0
    """Written so far."""


@dataclass(frozen=True, slots=True)
class WaitingList:
    """The messages that wait: digest of the queue id -> digests of the recipients; None: too many to be listed."""

    messages: Mapping[int, frozenset[int] | None]
    last_id: str = ""
    """Later messages are left out; empty: none is."""


@dataclass(frozen=True, slots=True)
class QueueMemo:
    """The mail that waited in a queue, and which queue that was."""

    runs: tuple[Run, ...]
    """The oldest first."""
    waiting: WaitingList

    def continues(self, runs: Sequence[Run]) -> bool:
        """True if it was written later than the queue with these runs was copied, and in the same queue."""
        if not runs:
            return False
        copied = runs[-1]
        for run in self.runs:
            if run.number == copied.number:
                return run.memos > copied.memos if run is self.runs[-1] else run.memos >= copied.memos
        return False

    def find_left(self, queue_id: str, recipients: Sequence[Recipient]) -> tuple[Recipient, ...] | None:
        """Those of the recipients for whom the message still waited; None if the memo cannot tell."""
        known_runs = {run_digits(run.number) for run in self.runs}
        if queue_id[-RUN_DIGITS:] not in known_runs or (self.waiting.last_id and queue_id > self.waiting.last_id):
            return None
        listed = self.waiting.messages.get(digest_message(queue_id), frozenset())
        if listed is None:
            return None
        return tuple(item for item in recipients if digest_recipient(queue_id, item) in listed)


def digest_message(queue_id: str) -> int:
    """32 bits that stand for a message."""
    return int.from_bytes(hashlib.sha256(queue_id.encode()).digest()[:4])


def digest_recipient(queue_id: str, recipient: Recipient) -> int:
    """24 bits that stand for a recipient of a message."""
    text = f"{queue_id} {recipient.address}"
    return int.from_bytes(hashlib.sha256(text.encode("utf-8", "surrogatepass")).digest()[:RECIPIENT_BYTES])


def list_waiting(deliveries: Iterable[tuple[str, Sequence[Recipient] | None]]) -> WaitingList:
    """List the waiting deliveries: queue id and recipients (None: unreadable), in the order of the ids.

    Reads no more of them than there is room for.
    """
    messages: dict[int, frozenset[int] | None] = {}
    room, last_id = MESSAGES_BYTES_MAX, ""
    for queue_id, group in groupby(deliveries, key=lambda item: item[0]):
        found: set[int] = set()
        complete = True
        for _, recipients in group:
            complete = complete and recipients is not None
            found.update(digest_recipient(queue_id, item) for item in recipients or ())
        listed = frozenset(found) if complete and len(found) <= RECIPIENTS_MAX else None
        room -= MESSAGE_BYTES + RECIPIENT_BYTES * len(listed or ())
        if room < 0:
            return WaitingList(messages, last_id)
        digest = digest_message(queue_id)
        others = messages.get(digest, frozenset())  # another message may have the same digest
        messages[digest] = listed | others if listed is not None and others is not None else None
        last_id = queue_id
    return WaitingList(messages)


def encode_memo(memo: QueueMemo) -> bytes:
    """The bytes that a neighbour keeps."""
    listed = [sorted(recipients or ()) for recipients in memo.waiting.messages.values()]
    digests = (item.to_bytes(RECIPIENT_BYTES) for recipients in listed for item in recipients)
    message = pb.QueueMemo(
        runs=[run.number for run in memo.runs],
        memos=[run.memos for run in memo.runs],
        messages=memo.waiting.messages,
        recipients=map(len, listed),
        recipient_digests=b"".join(digests),
        last_id=memo.waiting.last_id,
    )
    encoded: bytes = message.SerializeToString()
    return encoded


def decode_memo(encoded: bytes) -> QueueMemo:
    """The memo from its bytes. MemoError."""
    try:
        message = pb.QueueMemo.FromString(encoded)
        runs = tuple(Run(number, memos) for number, memos in zip(message.runs, message.memos, strict=True))
        messages: dict[int, frozenset[int] | None] = {}
        rest = message.recipient_digests
        for digest, count in zip(message.messages, message.recipients, strict=True):
            size = count * RECIPIENT_BYTES
            part, rest = rest[:size], rest[size:]
            digests = (part[at : at + RECIPIENT_BYTES] for at in range(0, size, RECIPIENT_BYTES))
            messages[digest] = frozenset(map(int.from_bytes, digests)) if count else None
    except (DecodeError, ValueError) as error:
        raise MemoError(f"a memo cannot be read: {error}") from error
    return QueueMemo(runs, WaitingList(messages, message.last_id))
