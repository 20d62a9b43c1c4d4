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
    """The issuing node's certificate (DER) if this is a NODE record; otherwise empty."""
    body: bytes
    signature: bytes
    urgency: Urgency = Urgency.REFRESH
    mark: int = 0
    """Digest of the body, 128 bits."""


@dataclass(frozen=True, slots=True)
class Aged:
    """A record and its age, as they are sent to a peer.

    The age is the seconds since the record was issued. Each node adds the time for which it has held the record.
    """

    record: Record
    age_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Hello:
    """The heartbeat of a gossip session.

    It acknowledges the peer's last hello and carries the database's checksum. gossip.proto describes the fields.
    """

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
    """Tells a peer which new records the sender has, by their ids (96-bit hashes), without sending the records."""

    ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Graft:
    """Requests records that were announced but have not arrived.

    It also asks the receiver to send new records in full from now on, instead of announcing them.
    """

    ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Prune:
    """Asks the receiver to announce records instead of pushing them: they arrive from another peer already."""


@dataclass(frozen=True, slots=True)
class Buckets:
    """The checksums of the 256 parts of the sender's database, from which the receiver finds the parts that differ.

    Records are assigned to these buckets by the first byte of the issuing node's id.
    """

    sums: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Held:
    """An entry in the list of records that a node sends to compare databases: a record's key, version and hash."""

    key: Key
    version: Version
    mark: int
    """The lowest 32 bits of the hash of the record's body."""


@dataclass(frozen=True, slots=True)
class Digest:
    """Lists the keys and versions of the sender's records in the parts (buckets) where two databases differ."""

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
    """Asks whether the silent node `target` is still heard. It is forwarded along `path`, whose last node answers."""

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
