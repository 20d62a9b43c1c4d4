"""Data classes for the messages (frames) that gossip peers exchange.

`gossip.wire.codec` encodes them as protocol buffers.
"""

from dataclasses import dataclass

from gossip.linkstate import Key, NodeId, Payload, Urgency, Version

PROTOCOL = 1
"""Version of the frames. A newer peer's unknown frames are ignored, and its unknown records passed on."""


@dataclass(frozen=True, slots=True)
class Record:
    """A gossip record in decoded form, together with the original signed bytes, which are forwarded unchanged."""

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
    rest_s: int = 0
    sent_at: int = 0
    grace_ms: int = 0


@dataclass(frozen=True, slots=True)
class Push:
    """A frame that sends full records to a peer that may not have them yet."""

    items: tuple[Aged, ...]
    faults: tuple[str, ...] = ()
    """An error message for each record of the frame that could not be decoded. The sender is at fault."""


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
    """Asks a peer to send only the ids of new records, because the full records already arrive from another peer."""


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
    """One part of a peer's database, sent to a node that downloads all of it.

    The records are sorted by `database.order`.
    """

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
    """The reply to the question whether a silent node is still heard (`Check`).

    It is forwarded along `path` to the node that asked.
    """

    number: int
    target: NodeId
    path: tuple[NodeId, ...]
    session: bool
    silent_ms: int


@dataclass(frozen=True, slots=True)
class Revocations:
    """A frame that passes on revocations of members, each as its signed body and the signature."""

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
