"""The frames of a gossip session, as values. `gossip.wire.codec` encodes them as protobuf."""

from __future__ import annotations

from dataclasses import dataclass

from gossip.linkstate import Key, NodeId, Payload, Urgency, Version

PROTOCOL = 1
"""Version of the frames. A newer peer's unknown frames are ignored, and its unknown records passed on."""


@dataclass(frozen=True, slots=True)
class Record:
    """A decoded advertisement, with the signed bytes as they travel."""

    key: Key
    version: Version
    cluster: str
    lifetime_s: int
    payload: Payload
    certificate: bytes
    """DER, in NODE records; empty in others."""
    body: bytes
    signature: bytes
    urgency: Urgency = Urgency.REFRESH
    mark: int = 0
    """Digest of the body, 128 bits."""


@dataclass(frozen=True, slots=True)
class Aged:
    """A record as it is sent, with the seconds since its origin issued it, added up by the nodes that held it."""

    record: Record
    age_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Hello:
    """The state of a session's sender; gossip.proto describes the fields."""

    sequence: int
    heard: int
    root: int
    lag_ms: int = 0
    wanted: bool = True
    records: int = 0
    protocol: int = PROTOCOL
    held_ms: int = 0


@dataclass(frozen=True, slots=True)
class Push:
    """Records that the receiver may not have."""

    items: tuple[Aged, ...]
    faults: tuple[str, ...] = ()
    """Why other items of the frame could not be decoded. The sender is at fault."""


@dataclass(frozen=True, slots=True)
class Announce:
    """Identifiers (`Record.mark`, upper 96 bits) of records that the sender holds and does not push."""

    ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Graft:
    """Requests announced records that have not arrived, and whole records from now on."""

    ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Prune:
    """Asks the receiver to announce records instead of pushing them: they arrive from another peer already."""


@dataclass(frozen=True, slots=True)
class Buckets:
    """The sums of the sender's records, for each of the 256 buckets of origins."""

    sums: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Held:
    """The version of one record, in a digest."""

    key: Key
    version: Version
    mark: int
    """Lowest 32 bits of the record's mark."""


@dataclass(frozen=True, slots=True)
class Digest:
    """Lists all records that the sender has in some buckets."""

    buckets: frozenset[int]
    held: tuple[Held, ...]


@dataclass(frozen=True, slots=True)
class Request:
    """Asks for records by their keys."""

    keys: tuple[Key, ...]


@dataclass(frozen=True, slots=True)
class Fetch:
    """Requests the next chunk of the whole database, starting after a key."""

    after: Key | None = None


@dataclass(frozen=True, slots=True)
class Chunk:
    """A part of the whole database, sorted by `database.order`."""

    items: tuple[Aged, ...]
    last: Key | None
    done: bool
    faults: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Check:
    """Asks the last node of `path` whether it hears `target`."""

    number: int
    target: NodeId
    path: tuple[NodeId, ...]


@dataclass(frozen=True, slots=True)
class Answer:
    """The answer to a `Check`. `path` leads back to the node that asked."""

    number: int
    target: NodeId
    path: tuple[NodeId, ...]
    session: bool
    silent_ms: int


@dataclass(frozen=True, slots=True)
class Revocations:
    """Revocations as they were signed: body and signature."""

    items: tuple[tuple[bytes, bytes], ...]


@dataclass(frozen=True, slots=True)
class Memo:
    """Signed facts that a member stores with its peers in case its disk is lost (`gossip.transport.memos`)."""

    body: bytes
    signature: bytes


Frame = (
    Hello
    | Push
    | Announce
    | Graft
    | Prune
    | Buckets
    | Digest
    | Request
    | Fetch
    | Chunk
    | Check
    | Answer
    | Revocations
    | Memo
)
