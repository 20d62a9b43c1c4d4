"""Synchronises the gossip databases of two peers when they differ (anti-entropy). This module does no I/O.

Each heartbeat carries a checksum of all records, the root. When the roots of two peers keep differing, the peers
compare the checksums of 256 parts (buckets), then list the records in the buckets that differ, and send each other what
is missing. A node that has just joined and holds far less than its peer downloads the whole database instead, in
chunks. If that peer is lost, the download continues from another one.
"""

from collections import deque
from collections.abc import Iterable, Mapping

from gossip.linkstate import Key, NodeId
from gossip.protocol.database import MARK_MASK, LinkStateDatabase, bucket_of
from gossip.protocol.effects import Effects
from gossip.protocol.session import GossipSession
from gossip.status import EventKind
from gossip.wire.frames import Buckets, Chunk, Digest, Fetch, Frame, Held, Hello, Record, Request

MISMATCHES_BEFORE_REPAIR = 2
"""How many hellos of a peer must show a different database checksum before the databases are compared in detail.

A single mismatch may only mean that a record was in transit.
"""
REPAIR_FIRST_S = 2.0
"""The pause after the first comparison of the database with one peer."""
REPAIR_MAX_S = 30.0
"""The longest pause between two comparisons of the database with one peer.

The pause doubles up to this value while the databases stay different.
"""
FETCH_TOKENS = 2000
"""While this node downloads a peer's whole database, each chunk allows this many extra signature checks.

The normal limit on the checks that one peer can cause would be too low for a download.
"""
FETCH_TIMEOUT_S = 3.0
"""While this node downloads a peer's whole database, it switches to another peer if a chunk takes longer than this."""
ROOTS_KEPT = 128
"""How many recent checksums of this node's database are remembered.

A peer that reports one of them is only a moment behind, and counts as in sync.
"""

LINES_MAX = 4000
"""Most records that one `Digest` frame lists when two databases are compared.

The records of one bucket (nodes whose ids begin with the same byte) are never split over frames.
"""
KEYS_MAX = 4000
"""Most records that one `Request` frame asks for."""
CHUNK_BYTES_MAX = 256 * 1024
FETCH_ABOVE = 64
"""A node fetches a peer's whole database if that has more records than this, and over twice as many as its own."""


class DatabaseRepair:
    """Decides when to compare the gossip database with a peer's, and handles the frames that synchronise them."""

    def __init__(self, node_id: NodeId, database: LinkStateDatabase, sessions: Mapping[NodeId, GossipSession]) -> None:
        self._node_id = node_id
        self._database = database
        self._sessions = sessions
        self._roots: deque[int] = deque(maxlen=ROOTS_KEPT)
        self._fetched_to: Key | None = None
        self.synced = False
        """Whether this node's database has been equal to a peer's at least once."""

    def record_root(self) -> None:
        """Remember the database's current checksum, to recognise peers that are only a moment behind.

        Call this after the database has changed.
        """
        root = self._database.root()
        if not self._roots or self._roots[-1] != root:
            self._roots.append(root)

    def is_recent_root(self, root: int) -> bool:
        """Return True if `root` is the checksum of the local database, or was a moment ago."""
        return root == self._database.root() or root in self._roots

    def on_hello(
        self, peer: NodeId, session: GossipSession, hello: Hello, effects: Effects, now: float, *, first: bool
    ) -> None:
        """Compare the database checksum in a peer's hello with the local one, and synchronise if they keep differing.

        `first` is True for the first hello of a session.
        """
        if self.is_recent_root(hello.root):
            session.mismatches = 0
            session.repair_pause_s = 0.0
            session.fetching = False
            if not self.synced:
                self.synced = True
                effects.event(EventKind.IN_SYNC, self._node_id, peer=peer)
            return
        session.mismatches += 1
        is_far_apart = first and (not self.synced or hello.records != len(self._database))
        keeps_differing = session.mismatches >= MISMATCHES_BEFORE_REPAIR and now >= session.repair_after
        if is_far_apart or keeps_differing:
            session.mismatches = 0
            self._begin(peer, session, hello, effects, now)

    def _begin(self, peer: NodeId, session: GossipSession, hello: Hello, effects: Effects, now: float) -> None:
        """Begin to synchronise with a peer: download its database if that is far larger, or else compare checksums.

        The node with the smaller id begins the first comparison. Either node may begin a later one.
        """
        session.repair_pause_s = min(REPAIR_MAX_S, max(REPAIR_FIRST_S, session.repair_pause_s * 2))
        session.repair_after = now + session.repair_pause_s
        if hello.records > FETCH_ABOVE and 2 * len(self._database) < hello.records:
            if any(other.fetching and now - other.fetched_at < FETCH_TIMEOUT_S for other in self._sessions.values()):
                return  # fetch from one peer at a time, since they all have the same records
            session.fetching = True
            session.fetched_at = now
            session.budget.tokens += FETCH_TOKENS
            effects.frames.append((peer, Fetch(self._fetched_to)))
        elif self._node_id < peer or session.repair_pause_s > REPAIR_FIRST_S:
            effects.frames.append((peer, Buckets(self._database.sums())))

    def on_buckets(self, peer: NodeId, buckets: Buckets, effects: Effects) -> None:
        """Reply to a peer's checksums with a list of the local records in the buckets that differ."""
        pairs = enumerate(zip(self._database.sums(), buckets.sums, strict=True))
        different = [bucket for bucket, (ours, theirs) in pairs if ours != theirs]
        effects.frames += [(peer, digest) for digest in digests(self._database, different)]

    def on_digest(self, peer: NodeId, session: GossipSession, digest: Digest, effects: Effects) -> None:
        """Compare a peer's list of records with the local database, send what the peer lacks, and request the rest."""
        newer, missing = compare(self._database, digest)
        for record in newer:
            session.queue(record)
        if missing:
            effects.frames.append((peer, Request(tuple(missing))))

    def on_request(self, session: GossipSession, wanted: Request) -> None:
        """Queue the records that a peer has requested by key, to be sent on its session."""
        for key in wanted.keys:
            record = self._database.get(key)
            if record is not None:
                session.queue(record)

    def on_fetch(self, peer: NodeId, fetch: Fetch, effects: Effects, now: float) -> None:
        """Send the next chunk of the database to a peer that is downloading all of it."""
        records, done = self._database.after(fetch.after, CHUNK_BYTES_MAX)
        last = records[-1].key if records else None
        aged = tuple(self._database.aged(record, now) for record in records)
        effects.frames.append((peer, Chunk(aged, last, done)))

    def on_chunk(self, peer: NodeId, session: GossipSession, chunk: Chunk, effects: Effects, now: float) -> None:
        """Request the next chunk of a peer's database, or end the fetch after the last one."""
        if chunk.done or chunk.last is None:
            session.fetching = False
            self._fetched_to = None
            session.repair_after = now
        elif session.fetching:
            self._fetched_to = chunk.last
            session.fetched_at = now
            session.budget.tokens += FETCH_TOKENS
            effects.frames.append((peer, Fetch(chunk.last)))


def digests(database: LinkStateDatabase, buckets: Iterable[int]) -> list[Frame]:
    """Return frames of bounded size that list the keys and versions of the records in the given buckets."""
    frames: list[Frame] = []
    lines: list[Held] = []
    chosen: set[int] = set()
    by_bucket: dict[int, list[Held]] = {bucket: [] for bucket in buckets}
    for line in database.lines(frozenset(by_bucket)):
        by_bucket[bucket_of(line.key)].append(line)
    for bucket, bucket_lines in by_bucket.items():
        if lines and len(lines) + len(bucket_lines) > LINES_MAX:
            frames.append(Digest(frozenset(chosen), tuple(lines)))
            lines = []
            chosen = set()
        lines += bucket_lines
        chosen.add(bucket)
    if chosen:
        frames.append(Digest(frozenset(chosen), tuple(lines)))
    return frames


def compare(database: LinkStateDatabase, digest: Digest) -> tuple[list[Record], list[Key]]:
    """Compare a peer's list of records with the local database.

    Return the records that the peer lacks, and the keys of the records that this node lacks.
    """
    theirs = {line.key: line for line in digest.held}
    newer: list[Record] = []
    for line in database.lines(digest.buckets):
        other = theirs.get(line.key)
        if other is None or other.version < line.version or _conflict(line, other):
            record = database.get(line.key)
            if record is not None:
                newer.append(record)
    missing: list[Key] = []
    for key, line in theirs.items():
        record = database.get(key)
        if record is None:
            if not database.is_expired(key, line.version):
                missing.append(key)
        elif record.version < line.version or _conflict(line, Held(key, record.version, record.mark & MARK_MASK)):
            missing.append(key)
    return newer, missing[:KEYS_MAX]


def _conflict(one: Held, other: Held) -> bool:
    """Return True if two records have the same version, but different content."""
    return one.version == other.version and one.mark != other.mark
