"""The parts of a node's gossip machine, how they are connected, and what can be asked of them. Pure."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

from gossip.linkstate import Kind, NodeId, NodeInfo, Payload, Snapshot
from gossip.protocol.advertised import AdvertisedLinks
from gossip.protocol.database import LinkStateDatabase, RecordVerifier
from gossip.protocol.dialing import Contacts
from gossip.protocol.failure_detector import FailureDetector
from gossip.protocol.membership import Membership, RingsOf
from gossip.protocol.neighbourhood import Neighbourhood
from gossip.protocol.notices import NoticeBoard
from gossip.protocol.origination import Origination
from gossip.protocol.overlay import Rings
from gossip.protocol.peer_sessions import PeerSessions
from gossip.protocol.quarantine import ExcludedMembers, Revocation
from gossip.protocol.record_exchange import RecordExchange
from gossip.protocol.repair import DatabaseRepair
from gossip.protocol.session import GossipSession
from gossip.settings import GossipSettings
from gossip.status import GossipStats
from gossip.wire.frames import Record

EXPIRE_S = 5.0
"""Between two searches for expired records."""


class MachineState:
    """What one node knows of its cluster; `gossip.protocol.machine` changes it."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        cluster: str,
        certificate: bytes,
        sign: Callable[[bytes], bytes],
        member_of: Callable[[bytes], RecordVerifier],
        settings: GossipSettings,
        epoch: int,
        rng: random.Random,
        now: float,
        database: LinkStateDatabase | None = None,
        rings_of: RingsOf | None = None,
        zones: dict[NodeId, str] | None = None,
        check_revocation: Callable[[bytes, bytes], NodeId] | None = None,
    ) -> None:
        """`member_of` checks a certificate (IdentityError)."""
        self._node_id, self._settings = node_id, settings
        self.database = database if database is not None else LinkStateDatabase(cluster, member_of)
        by_peer: dict[NodeId, GossipSession] = {}
        self._origination = Origination(node_id, cluster, certificate, sign, self.database, settings, epoch, rng)
        self._detector = FailureDetector(node_id, settings, by_peer, self.database.sessions, now)
        self._repair = DatabaseRepair(node_id, self.database, by_peer)
        self._excluded = ExcludedMembers(settings, check_revocation)
        self._contacts = Contacts(node_id, settings, rng)
        members = Membership(node_id, self.database, zones, rings_of)
        self._origination.members = max(1, len(members))
        self.notices = NoticeBoard(self.database)
        """To be read only."""
        self._links = AdvertisedLinks()
        self._hello_at = now + settings.hello_s * rng.random()
        self._expire_at = now + EXPIRE_S
        self._neighbourhood = Neighbourhood(
            node_id, settings, rng, members, self.database, by_peer, self._contacts, self.notices, now
        )
        self._sessions = PeerSessions(
            node_id,
            settings,
            by_peer,
            self.database,
            self._origination,
            self._detector,
            self._repair,
            self._contacts,
            self._neighbourhood,
        )
        self._records = RecordExchange(
            node_id,
            settings,
            self.database,
            self._sessions,
            self._origination,
            self._repair,
            self._excluded,
            self._contacts,
            self._neighbourhood,
            self.notices,
        )
        self._paused_s = 0.0
        """How long this node was paused just now."""
        self.event_counts: dict[str, int] = {}

    def resume(self, payloads: dict[Kind, Payload], sessions: Sequence[NodeId], rings: Rings, now: float) -> None:
        """Start as a member of a cluster that has run for a while: records are stored, sessions up (for simulators)."""
        self._origination.resume({kind: (payload,) for kind, payload in payloads.items()}, now)
        self._sessions.resume(sessions, now)
        self._neighbourhood.members.adopt(rings)
        self._neighbourhood.reach_stale, self._repair.synced = False, True
        self._neighbourhood.reached = frozenset(self._neighbourhood.members)
        self._neighbourhood.choose(now)
        self._detector.plan(now)

    def restore(self, record: Record, now: float, age_s: float) -> None:
        """Take a record from before a restart: whom to dial, and what to believe while nobody answers yet."""
        self.database.offer(record, now, age_s)
        if self.database.get(record.key) is record and isinstance(record.payload, NodeInfo):
            self._records.record_member(record.key.origin, record.payload.zone)

    # -- questions -----------------------------------------------------------------------------------------------------

    @property
    def synced(self) -> bool:
        """The database was equal to a peer's once."""
        return self._repair.synced

    @property
    def revocations(self) -> dict[NodeId, Revocation]:
        """The revocations of all revoked members."""
        return self._excluded.revocations

    @property
    def epoch(self) -> int:
        """The epoch of this node's records."""
        return self._origination.epoch

    def is_away(self, node: NodeId) -> bool:
        """True if no path of sessions leads to a node."""
        return node not in self._neighbourhood.reached and node not in self._sessions.by_peer

    def snapshot(self, now: float) -> Snapshot:
        """The database."""
        return self.database.snapshot(now)

    def session(self, peer: NodeId) -> GossipSession | None:
        """The session with a peer, to be read only."""
        return self._sessions.by_peer.get(peer)

    def peers(self) -> list[NodeId]:
        """Members with a session here."""
        return list(self._sessions.by_peer)

    def reached(self) -> frozenset[NodeId]:
        """Members on a path of two-way sessions from here, when it was last computed."""
        return self._neighbourhood.reached

    def is_suspect(self, peer: NodeId) -> bool:
        """Its session is silent or broken and nothing is decided."""
        return self._detector.is_suspect(peer) or peer in self._contacts.lingering()

    def lost_reason(self, peer: NodeId) -> tuple[float, str] | None:
        """When and why a session was lost here."""
        contact = self._contacts.by_node.get(peer)
        return (contact.lost_at, contact.reason) if contact is not None and contact.lost_at is not None else None

    def in_sync(self, peer: NodeId) -> bool | None:
        """The peer's last root is, or was a moment ago, the root of the local database; None without a session."""
        session = self._sessions.by_peer.get(peer)
        if session is None or session.hello is None:
            return None
        return self._repair.is_recent_root(session.hello.root)

    def stats(self, now: float) -> GossipStats:
        """What the machine knows of `GossipStats`; the shell adds frames and bytes."""
        nodes = self.database.nodes()
        timeout_factor = self._detector.timeout_factor
        damped_sessions = self._sessions.advertised.damped_count(self._sessions.by_peer, now)
        return GossipStats(
            records=dict(self._records.counts),
            originated=dict(self._origination.issued),
            events=dict(self.event_counts),
            sessions=len(self._sessions.by_peer),
            sessions_wanted=len(self._neighbourhood.neighbours),
            members=len(nodes),
            unreachable=sum(self._neighbourhood.is_missed(node) for node in nodes),
            database_records=len(self.database),
            tombstones=self.database.tombstones,
            outbox_records=sum(session.queued() for session in self._sessions.by_peer.values()),
            eager_sessions=sum(session.eager for session in self._sessions.by_peer.values()),
            local_lag_s=timeout_factor.lag_s if timeout_factor.factor(now) > 1 else 0.0,
            timeout_factor=timeout_factor.factor(now),
            damped=damped_sessions + self._links.damped_count(now),
            quarantined=self._excluded.quarantined_count(now),
            epoch=self.epoch,
            root=f"{self.database.root():016x}",
        )
