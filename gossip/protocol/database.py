"""The link-state database, in which a node keeps the gossip records of all members after verifying their signatures.

A record is stored only if both conditions hold:

    it is of this cluster, its origin's certificate is known and valid, and the origin signed it
    it is newer than the stored record of its key, or has the same version, other bytes and a larger hash

Certificates arrive in NODE records, which can be verified on their own. Other records of an origin without a
certificate are dropped, and repair fetches them later. An expired record leaves a tombstone, so that no older version
of it comes back.
"""

import enum
from collections import Counter
from collections.abc import Callable, Iterable, MutableMapping
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from gossip.linkstate import (
    Key,
    Kind,
    Links,
    LinkState,
    Load,
    NodeId,
    NodeInfo,
    NodeRecord,
    Notices,
    Payload,
    Sessions,
    Snapshot,
    Version,
)
from gossip.pki.identity import IdentityError
from gossip.wire.codec import BUCKETS, LIFETIME_MAX_S
from gossip.wire.frames import Aged, Record
from gossip.wire.frames import Held as HeldLine

RECORDS_MAX = 60_000
ORIGIN_RECORDS_MAX = 1000
"""The most records that are stored for one issuing node, so that a single member cannot fill the database."""
SUM_MASK = 2**64 - 1
MARK_MASK = 2**32 - 1
TOMBSTONE_S = float(LIFETIME_MAX_S)
"""How long the version of an expired record is remembered, so that no older version is accepted again.

This is the longest lifetime that any such version can have.
"""
TOMBSTONES_MAX = 100_000
"""Most expired records whose versions are remembered.

The oldest are forgotten first. This bounds the memory that a member can use up by issuing ever new records.
"""


class RecordVerifier(Protocol):
    """Verifies the signatures of one member. This is `identity.Member`, or a cheaper substitute in simulations."""

    @property
    def node_id(self) -> NodeId: ...
    def verify(self, signature: bytes, message: bytes) -> bool: ...


class RecordVerdict(enum.Enum):
    """The result of offering a record to the database."""

    STORED = "stored"
    KNOWN = "known"
    """The record is stored already, or is older than the stored one."""
    CONFLICT = "conflict"
    """The record has the same version as the stored one, but other content.

    Either two nodes use one key, or the issuing node is faulty. The record with the larger hash is kept.
    """
    UNKNOWN_ORIGIN = "unknown origin"
    UNTRUSTED = "untrusted origin"
    """The issuing node's certificate has expired by the local clock, or was signed by an unknown authority.

    The peer that forwarded the record is not blamed.
    """
    REFUSED = "refused"


@dataclass(frozen=True, slots=True)
class StoredRecord:
    """A gossip record in the database, together with the local times at which it was received and will expire."""

    record: Record
    received: float
    expires: float
    age_s: float
    """The record's age when it was received."""


@dataclass(frozen=True, slots=True)
class Tombstone:
    """The version of an expired record, kept so that older versions are refused."""

    version: Version
    until: float


class JoinedLinks(NamedTuple):
    """The payloads of a member's LINKS records, and all links in them."""

    shards: list[Payload]
    links: tuple[LinkState, ...]


class LinkStateDatabase:
    """Stores the gossip records of all members by key, and verifies each record before storing it.

    `member_of` checks a certificate against the cluster's authority and raises IdentityError if it is not valid. `held`
    is the mapping that stores the records. A simulator passes one that its nodes share.
    """

    def __init__(
        self,
        cluster: str,
        member_of: Callable[[bytes], RecordVerifier],
        held: MutableMapping[Key, StoredRecord] | None = None,
        sums: Iterable[int] = (0,) * BUCKETS,
        members: MutableMapping[NodeId, RecordVerifier] | None = None,
        expire_from: float = float("-inf"),
    ) -> None:
        self._cluster = cluster
        self.member_of = member_of
        self._held: MutableMapping[Key, StoredRecord] = held if held is not None else {}
        self._tombstones: dict[Key, Tombstone] = {}
        self._members: MutableMapping[NodeId, RecordVerifier] = members if members is not None else {}
        self._counts: Counter[NodeId] = Counter()
        self._joined_links: dict[NodeId, JoinedLinks] = {}
        """A cache of each member's links, so that readers of snapshots can tell by identity that none has changed."""
        self._revoked: set[NodeId] = set()
        self._sums = list(sums)
        self._root = sum(self._sums) & SUM_MASK
        self._expire_from = expire_from
        """The earliest time at which anything in the database can expire. Until then, `expire` need not search."""

    def offer(self, record: Record, now: float, age_s: float = 0.0) -> tuple[RecordVerdict, str]:
        """Verify a record and store it if it is new. Return the verdict and, for a refusal, the reason.

        `age_s` is the time since the origin issued the record.
        """
        if record.key.origin in self._revoked:
            return RecordVerdict.KNOWN, "revoked"
        held = self._held.get(record.key)
        if held is not None and (held.record.version > record.version or held.record.mark == record.mark):
            return RecordVerdict.KNOWN, ""
        has_expired_here = held is None and self.is_expired(record.key, record.version)
        if has_expired_here or age_s >= record.lifetime_s:
            return RecordVerdict.KNOWN, "expired"
        refusal = self._find_refusal(record, is_new_key=held is None)
        if refusal is not None:
            return RecordVerdict.REFUSED, refusal
        verdict, reason = self._verify(record)
        if verdict is not RecordVerdict.STORED:
            return verdict, reason
        if held is None or held.record.version != record.version:
            self._store(record, now, max(0.0, age_s))
            return RecordVerdict.STORED, ""
        if held.record.mark > record.mark:
            return RecordVerdict.CONFLICT, "same version, other content; the one held stays"
        self._store(record, now, max(0.0, age_s))
        return RecordVerdict.CONFLICT, "same version, other content; replaced"

    def expire(self, now: float, local: NodeId) -> list[Key]:
        """Remove the expired records, except those issued by the node `local`, and return their keys."""
        if now < self._expire_from:
            return []
        gone = [key for key, held in self._held.items() if held.expires <= now and key.origin != local]
        for key in gone:
            self._remove(key, now)
        for key in [key for key, tombstone in self._tombstones.items() if tombstone.until <= now]:
            del self._tombstones[key]
        ends = [held.expires for key, held in self._held.items() if key.origin != local]
        self._expire_from = min(
            [*ends, *(tombstone.until for tombstone in self._tombstones.values())], default=float("inf")
        )
        return gone

    def revoke(self, origin: NodeId, now: float) -> list[Key]:
        """Remove all records that the revoked node `origin` has issued, and refuse further ones.

        Return the removed keys.
        """
        self._revoked.add(origin)
        gone = [key for key in self._held if key.origin == origin]
        for key in gone:
            self._remove(key, now)
        self._members.pop(origin, None)
        return gone

    def get(self, key: Key) -> Record | None:
        """Return the stored record of a key, or None."""
        held = self._held.get(key)
        return held.record if held is not None else None

    def age_s(self, key: Key, now: float) -> float:
        """Return the seconds since the stored record of a key was issued; 0 if there is none."""
        held = self._held.get(key)
        return held.age_s + max(0.0, now - held.received) if held is not None else 0.0

    def is_expired(self, key: Key, version: Version) -> bool:
        """Return True if a record has expired here in this or a newer version, or if its origin was revoked."""
        if key.origin in self._revoked:
            return True
        tombstone = self._tombstones.get(key)
        return tombstone is not None and tombstone.version >= version

    def is_news(self, record: Record) -> bool:
        """Return True if a record may replace the stored one, so that its signature is worth verifying."""
        held = self._held.get(record.key)
        if held is None:
            return not self.is_expired(record.key, record.version)
        return held.record.version < record.version or (
            held.record.version == record.version and held.record.mark != record.mark
        )

    def sessions(self, node_id: NodeId) -> tuple[NodeId, ...]:
        """Return the peers that a node's SESSIONS record lists."""
        held = self._held.get(Key(node_id, Kind.SESSIONS))
        payload = held.record.payload if held is not None else None
        return payload.peers if isinstance(payload, Sessions) else ()

    def round_trips_ms(self, node_id: NodeId) -> dict[NodeId, int]:
        """Return the round trips that a node's SESSIONS record gives, by peer."""
        held = self._held.get(Key(node_id, Kind.SESSIONS))
        payload = held.record.payload if held is not None else None
        return dict(zip(payload.peers, payload.round_trips_ms, strict=False)) if isinstance(payload, Sessions) else {}

    def notices(self) -> list[tuple[NodeId, Notices]]:
        """Return all NOTICES payloads, sorted by origin."""
        payloads = [(key.origin, held.record.payload) for key, held in self._held.items() if key.kind == Kind.NOTICES]
        return sorted((origin, payload) for origin, payload in payloads if isinstance(payload, Notices))

    def is_revoked(self, node_id: NodeId) -> bool:
        return node_id in self._revoked

    def member(self, node_id: NodeId) -> RecordVerifier | None:
        """Return the verifier of a node's records, or None if its certificate is not known."""
        return self._members.get(node_id)

    def isolated(self, node_id: NodeId) -> bool:
        """Return True if a node is cut off: none of the peers that it lists as connected lists the node in return."""
        peers = self.sessions(node_id)
        return bool(peers) and not any(node_id in self.sessions(peer) for peer in peers)

    def __len__(self) -> int:
        return len(self._held)

    @property
    def tombstones(self) -> int:
        """The number of expired records whose versions are remembered."""
        return len(self._tombstones)

    def aged(self, record: Record, now: float) -> Aged:
        """Return a stored record paired with its current age, which is the form in which it is sent to peers."""
        return Aged(record, self.age_s(record.key, now))

    def records(self) -> list[Record]:
        """Return all records, NODE records first."""
        return [self._held[key].record for key in sorted(self._held, key=order)]

    def root(self) -> int:
        """Return a 64-bit checksum of the database, by which two nodes can tell whether they are in sync.

        It is the sum of the records' hashes. LOAD records are left out, because they change all the time and are soon
        replaced.
        """
        return self._root

    def sums(self) -> tuple[int, ...]:
        """Return a 64-bit checksum for each of the 256 buckets into which records are divided by their node id.

        Peers compare these to find where their databases differ. LOAD records are left out.
        """
        return tuple(self._sums)

    def lines(self, buckets: frozenset[int]) -> list[HeldLine]:
        """Return the key, the version and a 32-bit hash of each record in the given buckets, except LOAD records.

        A bucket holds the records of all nodes whose ids begin with the same byte.
        """
        wanted = {f"{bucket:02x}" for bucket in buckets}
        keys = [key for key in self._held if key.origin[:2] in wanted and key.kind != Kind.LOAD]
        records = ((key, self._held[key].record) for key in sorted(keys, key=order))
        return [HeldLine(key, record.version, record.mark & MARK_MASK) for key, record in records]

    def after(self, key: Key | None, bytes_max: int) -> tuple[list[Record], bool]:
        """Return the next chunk of the sorted database after `key`, and whether it is the last chunk.

        If `key` is None, the first chunk is returned. A chunk has at most `bytes_max` bytes, unless it is a single
        larger record.
        """
        later_keys = [other for other in self._held if key is None or order(other) > order(key)]
        chunk: list[Record] = []
        for later_key in sorted(later_keys, key=order):
            record = self._held[later_key].record
            bytes_max -= len(record.body) + len(record.signature)
            if chunk and bytes_max < 0:
                return chunk, False
            chunk.append(record)
        return chunk, True

    def info(self, node_id: NodeId) -> NodeInfo | None:
        """Return the payload of a node's NODE record, or None."""
        record = self.get(Key(node_id, Kind.NODE))
        return record.payload if record is not None and isinstance(record.payload, NodeInfo) else None

    def nodes(self) -> list[NodeId]:
        """Return the sorted ids of all nodes that have a NODE record."""
        return sorted(key.origin for key in self._held if key.kind == Kind.NODE)

    def snapshot(self, now: float) -> Snapshot:
        """Return an immutable copy of the database."""
        by_origin: dict[NodeId, list[StoredRecord]] = {}
        for key in sorted(self._held):
            by_origin.setdefault(key.origin, []).append(self._held[key])
        self._joined_links = {origin: self._join_links(origin, held) for origin, held in by_origin.items()}
        nodes = [
            _node_record(origin, held, self._joined_links[origin].links, now) for origin, held in by_origin.items()
        ]
        return Snapshot(f"{self.root():016x}", tuple(node for node in nodes if node is not None))

    def _join_links(self, origin: NodeId, held: Iterable[StoredRecord]) -> JoinedLinks:
        """Return the links in all shards of one member, from the cache if no shard has been replaced."""
        shards = [item.record.payload for item in held if item.record.key.kind == Kind.LINKS]
        cached = self._joined_links.get(origin)
        if cached is not None and cached.shards == shards:  # lists compare their items by identity first
            return cached
        links = [link for shard in shards if isinstance(shard, Links) for link in shard.links]
        return JoinedLinks(shards, tuple(links))

    def _find_refusal(self, record: Record, *, is_new_key: bool) -> str | None:
        """Return why a record is refused whatever its signature is, or None if it may be stored."""
        if record.cluster != self._cluster:
            return "it is of another cluster"
        if is_new_key and len(self._held) >= RECORDS_MAX:
            return "the database is full"
        if is_new_key and self._counts[record.key.origin] >= ORIGIN_RECORDS_MAX:
            return "its origin has too many records"
        return None

    def _verify(self, record: Record) -> tuple[RecordVerdict, str]:
        """Check a record's signature, and remember its origin's certificate. STORED means that it may be stored."""
        member = self._members.get(record.key.origin)
        if record.key.kind == Kind.NODE:  # a known certificate is checked too, since it may have expired meanwhile
            try:
                member = self.member_of(record.certificate)
            except IdentityError as error:
                return RecordVerdict.UNTRUSTED, str(error)
            if member.node_id != record.key.origin:
                return RecordVerdict.REFUSED, "its certificate is of another node"
        if member is None:
            return RecordVerdict.UNKNOWN_ORIGIN, "its origin's certificate is not known yet"
        if not member.verify(record.signature, record.body):
            return RecordVerdict.REFUSED, "its signature is not its origin's"
        self._members[record.key.origin] = member
        return RecordVerdict.STORED, ""

    def _store(self, record: Record, now: float, age_s: float) -> None:
        key = record.key
        old = self._held.get(record.key)
        expires = now + record.lifetime_s - age_s
        self._held[key] = StoredRecord(record, now, expires, age_s)
        self._expire_from = min(self._expire_from, expires)
        self._tombstones.pop(key, None)
        if old is None:
            self._counts[key.origin] += 1
        self._add_to_checksums(key, record.mark - (old.record.mark if old is not None else 0))

    def _remove(self, key: Key, now: float) -> None:
        """Replace a stored record with a tombstone."""
        held = self._held.pop(key)
        until = now + TOMBSTONE_S
        self._tombstones[key] = Tombstone(held.record.version, until)
        if len(self._tombstones) > TOMBSTONES_MAX:
            del self._tombstones[next(iter(self._tombstones))]
        self._expire_from = min(self._expire_from, until)
        self._counts[key.origin] = self._counts.get(key.origin, 1) - 1
        self._add_to_checksums(key, -held.record.mark)

    def _add_to_checksums(self, key: Key, difference: int) -> None:
        """Add `difference` to the checksums of the database and of the key's bucket. LOAD records do not count."""
        if key.kind != Kind.LOAD:
            bucket = bucket_of(key)
            self._sums[bucket] = (self._sums[bucket] + difference) & SUM_MASK
            self._root = (self._root + difference) & SUM_MASK


def order(key: Key) -> tuple[int, NodeId, int]:
    """Return the sort key that puts NODE records first, because their certificates verify the other records."""
    return key.kind, key.origin, key.shard


def bucket_of(key: Key) -> int:
    """Return the bucket, from 0 to 255, into which a record falls when two databases are compared.

    It is the first byte of the issuing node's id.
    """
    return int(key.origin[:2], 16)


def _node_record(
    origin: NodeId, held: list[StoredRecord], links: tuple[LinkState, ...], now: float
) -> NodeRecord | None:
    """Combine the stored records of one node. Return None if its NODE record is not among them."""
    info: NodeInfo | None = None
    load = Load()
    load_age_s = 0.0
    epoch = max(item.record.version.epoch for item in held)
    for item in held:
        match item.record.payload:
            case NodeInfo() as stored_info:
                info = stored_info
            case Load() as stored_load if item.record.version.epoch == epoch:  # not one from before a restart
                load = stored_load
                load_age_s = now - item.received
            case _:
                pass
    if info is None:
        return None
    age_s = now - max(item.received for item in held)
    newest = max(item.record.version for item in held)
    return NodeRecord(origin, info, links, load, newest, age_s, load_age_s)
