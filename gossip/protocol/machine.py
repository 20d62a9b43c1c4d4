"""The gossip protocol as a state machine, which receives network events and returns the actions to perform.

    session up     both sides send a hello; if their databases differ, a repair follows (`repair`)
    change         its origin signs a new version (`origination`); others verify, store and pass it on (`dissemination`)
    hello          every second on each session: what was heard, the database's root, the sender's own delay
    rest           a session on a reserve that neither end needs carries only a rare hello (`reserves`)
    reset          the peer is dialled again at once; if it refuses, or is not back in a moment, the link is withdrawn
    silence        the peer's neighbours are asked; if none vouches for it, the link is withdrawn (`failure_detector`)

A node's SESSIONS record lists the peers with which frames pass in both directions. A dead node leaves the routes
because its neighbours withdraw their links to it; no message says that another node is dead.

Every method takes `now` (monotonic seconds) and most take `wall` (Unix seconds, for people only). They return what the
shell is to do (`effects`); nothing here reads a clock, a socket or a random source of its own.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence

from gossip.linkstate import Forgotten, Kind, NodeId, NodeInfo, Payload, Snapshot, WaitingMail
from gossip.pki.identity import IdentityError, UnknownAuthorityError
from gossip.protocol.advertised import AdvertisedLinks
from gossip.protocol.database import LinkStateDatabase, RecordVerifier
from gossip.protocol.dialing import Contacts
from gossip.protocol.effects import Effects, PeerChange, PeerRefusal
from gossip.protocol.failure_detector import FailureDetector
from gossip.protocol.membership import Membership, Rings, RingsOf
from gossip.protocol.neighbourhood import Neighbourhood
from gossip.protocol.notices import NoticeBoard
from gossip.protocol.origination import Origination
from gossip.protocol.peer_sessions import PeerSessions
from gossip.protocol.quarantine import ExcludedMembers, Revocation
from gossip.protocol.record_exchange import RecordExchange
from gossip.protocol.repair import DatabaseRepair
from gossip.protocol.roster import Roster
from gossip.protocol.session import GossipSession, PeerLine
from gossip.settings import GossipSettings
from gossip.status import EventKind, GossipStats
from gossip.wire.frames import (
    Announce,
    Answer,
    Buckets,
    Check,
    Chunk,
    Digest,
    Fetch,
    Frame,
    Graft,
    Hello,
    Prune,
    Push,
    Record,
    Request,
    Revocations,
)

EXPIRE_S = 5.0
"""Time between two searches for expired records."""


class Machine:
    """Runs the gossip protocol for one node, without doing any I/O.

    Its event handlers return the actions that the caller must perform.
    """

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
        """Create the machine. `member_of` checks a certificate and raises IdentityError if it is not valid."""
        self._node_id = node_id
        self._settings = settings
        self.database = database if database is not None else LinkStateDatabase(cluster, member_of)
        by_peer: dict[NodeId, GossipSession] = {}
        members = Membership(node_id, self.database, zones, rings_of)
        self._members = members
        self._origination = Origination(
            node_id, cluster, certificate, sign, self.database, members, settings, epoch, rng
        )
        self._detector = FailureDetector(node_id, settings, by_peer, self.database.sessions, now)
        self._repair = DatabaseRepair(node_id, self.database, by_peer)
        self._excluded = ExcludedMembers(settings, check_revocation)
        self._contacts = Contacts(node_id, settings, rng)
        self.roster = Roster(self.database)
        self.notices = NoticeBoard(self.database, self.roster)
        """The notices of all nodes about removed members and duplicated keys. Callers must only read them."""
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
        """The length of a pause of this node that has not been reported yet."""
        self._event_counts: Counter[str] = Counter()

    def resume(self, payloads: dict[Kind, Payload], sessions: Sequence[NodeId], rings: Rings, now: float) -> None:
        """Begin with stored records and open sessions, so that a simulator can skip the formation of the cluster."""
        self._origination.resume({kind: (payload,) for kind, payload in payloads.items()}, now)
        self._sessions.resume(sessions, now)
        self._members.adopt(rings)
        self._neighbourhood.reach_stale = False
        self._repair.synced = True
        self._neighbourhood.reached = frozenset(self._members)
        self._neighbourhood.choose(now)
        self._detector.plan(now)

    def restore(self, record: Record, now: float, age_s: float) -> None:
        """Load a record that was saved before a restart, so that peers are known before any of them answers."""
        self.database.offer(record, now, age_s)
        if self.database.get(record.key) is record and isinstance(record.payload, NodeInfo):
            self._members.record(record.key.origin, record.payload.zone)
            self._neighbourhood.record_info(record.key.origin, record.payload)

    # -- questions -----------------------------------------------------------------------------------------------------

    @property
    def synced(self) -> bool:
        """Whether this node's gossip database has matched that of a peer at least once since the start."""
        return self._repair.synced

    @property
    def revocations(self) -> dict[NodeId, Revocation]:
        return self._excluded.revocations

    @property
    def epoch(self) -> int:
        """The first part of the version of this node's records. It grows with each restart."""
        return self._origination.epoch

    def is_away(self, node: NodeId) -> bool:
        """Return True if a node cannot be reached by gossip, either directly or through other members."""
        return node not in self._neighbourhood.reached and node not in self._sessions.by_peer

    def may_dial(self, node: NodeId) -> bool:
        """Return False if this node's operator has said that it has no direct link to a member."""
        return self._neighbourhood.may_dial(node)

    def is_reserve(self, node: NodeId) -> bool:
        """Return True if this node's link to a member is a reserve."""
        return node in self._neighbourhood.reserves

    def is_behind_reserve(self, node: NodeId) -> bool:
        """Return True if gossip reaches a member only over a reserve, here or further on."""
        return node in self._neighbourhood.reserves.needed_for

    def is_departed(self, node: NodeId) -> bool:
        """Return True if a node is away because it was shut down cleanly, or if an operator has forgotten it."""
        return self.is_away(node) and not self._neighbourhood.is_missed(node)

    def snapshot(self, now: float) -> Snapshot:
        """Return an immutable copy of the database, which also says which members are away."""
        snapshot = self.database.snapshot(now)
        away = tuple(node.node_id for node in snapshot.nodes if self.is_away(node.node_id))
        return Snapshot(snapshot.root, snapshot.nodes, away)

    def session(self, peer: NodeId) -> GossipSession | None:
        """Return the session with a peer, or None. The caller must not change it."""
        return self._sessions.by_peer.get(peer)

    def line(self, peer: NodeId) -> PeerLine:
        """Return what is known of the line to a member, to be read only."""
        return self._sessions.lines.get(peer) or PeerLine()

    def peers(self) -> list[NodeId]:
        """Return the members that have a session with this node."""
        return list(self._sessions.by_peer)

    def active_sessions(self) -> dict[NodeId, GossipSession]:
        """Return the sessions that do not rest, by their peers. The caller must not change them."""
        return {peer: session for peer, session in self._sessions.by_peer.items() if not session.is_resting}

    def reached(self) -> frozenset[NodeId]:
        """Return the members that were reachable by gossip, directly or through others, when that was last computed."""
        return self._neighbourhood.reached

    def is_suspect(self, peer: NodeId) -> bool:
        """Return True if a peer's session is silent or broken, but the peer has not been declared lost yet."""
        return self._detector.is_suspect(peer) or peer in self._contacts.lingering()

    def lost_reason(self, peer: NodeId) -> str | None:
        """Return why the session with a peer was lost, or None if it was not."""
        contact = self._contacts.by_node.get(peer)
        return contact.reason if contact is not None and contact.lost_at is not None else None

    def in_sync(self, peer: NodeId) -> bool | None:
        """Return whether a peer's database equals the local one, or did a moment ago; None without a new hello."""
        session = self._sessions.by_peer.get(peer)
        if session is None or session.hello is None or session.is_resting:
            return None
        return self._repair.is_recent_root(session.hello.root)

    def stats(self, now: float) -> GossipStats:
        """Return the protocol's counters and gauges. The transport adds the counts of frames and bytes."""
        nodes = self.database.nodes()
        timeout_factor = self._detector.timeout_factor
        damped_sessions = self._sessions.advertised.damped_count(self._sessions.by_peer, now)
        return GossipStats(
            records=dict(self._records.counts),
            originated=dict(self._origination.issued),
            events=dict(self._event_counts),
            sessions=len(self._sessions.by_peer),
            sessions_wanted=sum(not self.is_departed(node) for node in self._neighbourhood.neighbours),
            members=len(nodes),
            unreachable=sum(self._neighbourhood.is_missed(node) for node in nodes),
            database_records=len(self.database),
            tombstones=self.database.tombstones,
            outbox_records=sum(session.queued() for session in self.active_sessions().values()),
            eager_sessions=sum(session.eager for session in self._sessions.by_peer.values()),
            local_lag_s=timeout_factor.lag_s if timeout_factor.factor(now) > 1 else 0.0,
            timeout_factor=timeout_factor.factor(now),
            damped=damped_sessions + self._links.damped_count(now),
            quarantined=self._excluded.quarantined_count(now),
            epoch=self.epoch,
            root=f"{self.database.root():016x}",
        )

    # -- in: news of this node -----------------------------------------------------------------------------------------

    def publish(self, kind: Kind, payloads: Sequence[Payload], now: float, wall: int) -> Effects:
        """Advertise new content for this node's records of one kind, at once or when the rate limit allows."""
        effects = Effects()
        if kind is Kind.LINKS:
            payloads = self._links.update(payloads, now)
        effects.complaints = self._origination.publish(kind, payloads, now)
        if kind is Kind.NODE and payloads and isinstance(payloads[0], NodeInfo):
            self._members.record(self._node_id, payloads[0].zone)
            self._neighbourhood.record_own(payloads[0])
        self._records.issue_due(effects, now, wall)
        return self._finish(effects, now, wall)

    def rotate(self, certificate: bytes, sign: Callable[[bytes], bytes], now: float, wall: int) -> Effects:
        """Switch to a renewed certificate for the same key."""
        self._origination.rotate(certificate, sign)
        effects = Effects()
        self._records.issue_due(effects, now, wall)
        return self._finish(effects, now, wall)

    def leave(self, waiting: tuple[WaitingMail, ...], now: float, wall: int) -> Effects:
        """Send this node's last records to all peers at shutdown. `waiting` is the mail that stays on this node."""
        effects = Effects()
        for record in self._origination.leave(waiting, now, wall):
            self._records.pass_on(record)
        self._records.flush_all(effects, now)
        return effects

    def forget(self, node: NodeId, now: float, wall: int) -> Effects:
        """Advertise an operator's decision that a member will not return.

        An epoch is the time of a start, so the decision also covers runs of the member that this node has missed.
        """
        return self.remove([Forgotten(node, max(self.roster.epoch_of(node), wall - 1))], now, wall)

    def remove(self, removals: Sequence[Forgotten], now: float, wall: int) -> Effects:
        """Keep and advertise removals of members."""
        effects = Effects()
        self._records.update_removals(effects, now, wall, removals)
        return self._finish(effects, now, wall)

    def update_roster(self, now: float, wall: int) -> None:
        """Bring the roster up to date. This takes time for each member, so it is done only for those who read it."""
        self.roster.update(self.is_away, now, wall)
        self.roster.prune(self.notices.is_removed)

    def advertise_round_trips(self, now: float, wall: int) -> Effects:
        """Advertise how long the round trips of this node's sessions take, so that tunnels get time for them."""
        self._sessions.advertise_round_trips(now)
        return self._finish(Effects(), now, wall)

    def report_duplicated(self, nodes: tuple[NodeId, ...], now: float, wall: int) -> Effects:
        """Advertise the members whose key this node has seen on two machines."""
        if nodes == self.notices.duplicated:
            return Effects()
        self.notices.duplicated = nodes
        return self.publish(Kind.NOTICES, [self.notices.payload()], now, wall)

    def revoke(self, items: Sequence[Revocation], now: float, wall: int) -> Effects:
        """Apply revocations from the operator, and forward the new ones to all peers."""
        effects = Effects()
        self._take_revocations(items, None, effects, now, wall)
        return self._finish(effects, now, wall)

    def _take_revocations(
        self, items: Sequence[Revocation], peer: NodeId | None, effects: Effects, now: float, wall: int
    ) -> None:
        """Verify and apply the revocations that are new here, and forward them to all other peers.

        `peer` is the sender, or None for the operator. Each check of a signature uses up some of the sender's budget.
        """
        new: list[Revocation] = []
        for item in self._excluded.unknown(items):
            session = self._sessions.by_peer.get(peer) if peer is not None else None
            if session is not None and not session.budget.take(now):
                break
            try:
                node = self._excluded.revoke(item)
            except (ValueError, IdentityError) as error:
                if peer is None:
                    effects.complaints.append(str(error))
                elif isinstance(error, UnknownAuthorityError):  # its authority is being replaced
                    effects.refusals.append(PeerRefusal(peer, "?", str(error)))
                elif session is not None:
                    self._records.refuse(peer, session, "?", str(error), effects, now)
                continue
            if node is not None:
                new.append(item)
                self._remove_revoked(node, effects, now, wall)
        if new:
            effects.frames += [(other, Revocations(tuple(new))) for other in self._sessions.by_peer if other != peer]

    def _remove_revoked(self, node: NodeId, effects: Effects, now: float, wall: int) -> None:
        """Delete a revoked member's records and end its session. New sessions are refused by the transport."""
        if self.database.revoke(node, now):
            effects.changed = True
        self._members.remove(node)
        self.notices.read()
        self._contacts.by_node.pop(node, None)
        self._neighbourhood.reach_stale = True
        effects.event(EventKind.NODE_REVOKED, node)
        self._sessions.close(node, "its certificate was revoked", effects)
        effects.peers.append(PeerChange(node, False, "its certificate was revoked"))
        self._sessions.advertise(now)
        self._records.issue_due(effects, now, wall)

    # -- in: sessions --------------------------------------------------------------------------------------------------

    def is_excluded(self, peer: NodeId, now: float) -> bool:
        """Return True if the caller must refuse a peer's sessions, because it is revoked or has sent bad records."""
        return self._excluded.is_excluded(peer, now)

    def on_session(self, peer: NodeId, now: float, wall: int) -> Effects:
        """Handle a new session with an authenticated peer. It may replace an older one."""
        self._notice_pause(now)
        effects = Effects()
        is_news = self._sessions.begin(peer, effects, now)
        if self._excluded.revocations:
            effects.frames.append((peer, Revocations(tuple(self._excluded.revocations.values()))))
        if is_news:
            effects.peers.append(PeerChange(peer, True, "session up"))
            effects.event(EventKind.SESSION_UP, peer)
        return self._finish(effects, now, wall)

    def on_session_lost(self, peer: NodeId, now: float, wall: int, reason: str = "reset") -> Effects:
        """Handle the end of a session whose stream broke or was closed by the peer."""
        self._notice_pause(now)
        effects = Effects()
        if not self._sessions.end(peer, reason, effects, now):
            return effects
        self._records.issue_due(effects, now, wall)
        return self._finish(effects, now, wall)

    def on_dial_failed(self, peer: NodeId, now: float, wall: int, *, refused: bool) -> Effects:
        """Handle the failure of a dial from `Effects.dials`.

        `refused` means that the host answered, but nothing listens on the port.
        """
        self._notice_pause(now)
        effects = Effects()
        was_stepped_over = self._contacts.stepped_over(peer)
        reason = self._contacts.by_node[peer].reason if peer in self._contacts.by_node else ""
        if self._contacts.record_failure(peer, now, refused=refused, grace_until=self._detector.grace_until):
            self._sessions.report_lost(peer, f"{reason}; dialled again: refused", effects, now)
            self._records.issue_due(effects, now, wall)
        if self._contacts.stepped_over(peer) != was_stepped_over:
            self._neighbourhood.neighbours_stale = True
        return self._finish(effects, now, wall)

    def on_blocked(self, peer: NodeId, now: float, wall: int, *, blocked: bool) -> Effects:
        """Stop or resume sending to a peer that reads too slowly.

        Meanwhile the newest version of each record is queued.
        """
        session = self._sessions.by_peer.get(peer)
        if session is not None:
            session.blocked = blocked
            self._records.to_flush[peer] = None
        return self._finish(Effects(), now, wall)

    # -- in: frames ----------------------------------------------------------------------------------------------------

    def on_frame(self, peer: NodeId, frame: Frame, now: float, wall: int) -> Effects:  # noqa: C901
        """Handle a frame that was received from a peer."""
        self._notice_pause(now)
        effects = Effects()
        session = self._sessions.by_peer.get(peer)
        if session is None:
            return effects
        match frame:
            case Hello():
                self._sessions.on_hello(peer, session, frame, effects, now)
            case Push():
                session.silence.touch(now)
                self._records.on_items(peer, session, frame.items, frame.faults, effects, now, wall)
            case Announce():
                session.silence.touch(now)
                self._records.dissemination.on_announce(peer, frame.ids, now)
            case Graft():
                self._records.dissemination.on_graft(session, frame.ids)
                self._records.to_flush[peer] = None
            case Prune():
                session.eager = False
            case Buckets():
                self._repair.on_buckets(peer, frame, effects)
            case Digest():
                self._repair.on_digest(peer, session, frame, effects)
                self._records.to_flush[peer] = None
            case Request():
                self._repair.on_request(session, frame)
                self._records.to_flush[peer] = None
            case Fetch():
                self._repair.on_fetch(peer, frame, effects, now)
            case Chunk():
                session.silence.touch(now)
                self._records.on_items(peer, session, frame.items, frame.faults, effects, now, wall)
                self._repair.on_chunk(peer, session, frame, effects, now)
            case Check():
                self._detector.on_check(peer, session, frame, effects, now)
            case Answer():
                if self._detector.on_answer(peer, session, frame, effects, now):
                    self._sessions.drop_silent(effects, now)
                    self._records.issue_due(effects, now, wall)
            case Revocations():
                self._take_revocations(frame.items, peer, effects, now, wall)
        return self._finish(effects, now, wall)

    # -- in: time ------------------------------------------------------------------------------------------------------

    def on_timer(self, now: float, wall: int) -> Effects:
        """Perform the periodic work, such as heartbeats and redials, at the time that `next_timer` returns."""
        self._notice_pause(now)
        effects = Effects()
        late_s = self._detector.record_timer(now)
        if now >= self._hello_at:
            self._hello_at = max(self._hello_at + self._settings.hello_s, now)
            self._sessions.send_hellos(effects, now, wall, late_s)
            links = self._links.update_if_due(now)
            if links is not None:
                self._origination.publish(Kind.LINKS, links, now)
        if self._detector.is_due(now):
            self._sessions.drop_silent(effects, now)
        self._sessions.expire_lingering(effects, now)
        effects.frames += self._records.dissemination.grafts(now)
        if now >= self._expire_at:
            self._expire_at = now + EXPIRE_S
            self._records.expire(effects, now)
            absent = self.roster.list_absent().items()
            retired = [Forgotten(node, known.epoch, retired=True) for node, known in absent if known.has_retired]
            self._records.update_removals(effects, now, wall, retired)
        self._neighbourhood.dial_silent_member(now)
        self._records.issue_due(effects, now, wall)
        self._records.to_flush.update(dict.fromkeys(self._sessions.by_peer))
        return self._finish(effects, now, wall)

    def next_timer(self, now: float) -> float:
        """Return the monotonic time at which `on_timer` must be called next."""
        settings = self._settings
        due = min(
            self._hello_at,
            self._detector.next_due(now),
            self._expire_at,
            self._origination.next_due(),
            self._contacts.next_due(),
            self._records.dissemination.next_due(),
        )
        for session in self._sessions.by_peer.values():
            if session.waiting or session.urgent or session.announcing:
                due = min(due, session.due(settings.batch_s, settings.batch_busy_s))
        if self._neighbourhood.reach_stale and settings.track_reach:
            due = min(due, self._neighbourhood.reach_at)
        self._detector.set_timer(due)
        return max(now, due)

    # -- the beginning and the end of a turn ---------------------------------------------------------------------------

    def _notice_pause(self, now: float) -> None:
        """Detect whether this node was paused, so that its peers are not blamed for the silence."""
        paused_s = self._detector.notice_pause(now)
        if paused_s:
            self._contacts.extend(self._detector.grace_until + self._settings.linger_s)
            self._paused_s = paused_s

    def _finish(self, effects: Effects, now: float, wall: int) -> Effects:
        """Complete the handling of an event: update derived state, dial due neighbours, and send queued records."""
        if self._paused_s:
            effects.event(EventKind.PAUSED, self._node_id, f"for {self._paused_s:.1f} s")
            self._paused_s = 0.0
        if self._neighbourhood.reach_stale and now >= self._neighbourhood.reach_at and self._settings.track_reach:
            self._neighbourhood.compute_reached(effects, now)
            self._records.update_removals(effects, now, wall)
        if self._neighbourhood.neighbours_stale or self._members.stale:
            self._neighbourhood.choose(now)
            self._sessions.advertise(now)
            self._records.issue_due(effects, now, wall)
        for peer in self._contacts.take_due(now):
            info = self.database.info(peer)
            is_allowed = self.may_dial(peer) and not self.is_excluded(peer, now)
            if info is not None and info.gossip_address and is_allowed:
                effects.dials.append((peer, info.gossip_address))
            else:
                self._contacts.record_failure(peer, now, refused=False, grace_until=self._detector.grace_until)
        self._records.flush_due(effects, now)
        for event in effects.events:
            self._event_counts[event.kind.value] += 1
        return effects
