"""Verifies, stores and forwards the gossip records that peers send, and sends out this node's own.

This module does no I/O.
"""

from collections import Counter
from collections.abc import Sequence

from gossip.linkstate import Forgotten, Kind, NodeId, NodeInfo, Sessions, Urgency, Version
from gossip.pki.identity import IdentityError
from gossip.protocol.database import LinkStateDatabase, RecordVerdict
from gossip.protocol.dialing import Contacts
from gossip.protocol.dissemination import Dissemination
from gossip.protocol.effects import Effects, PeerRefusal
from gossip.protocol.neighbourhood import Neighbourhood
from gossip.protocol.notices import NoticeBoard
from gossip.protocol.origination import Origination
from gossip.protocol.peer_sessions import PeerSessions
from gossip.protocol.quarantine import REFUSALS_MAX, ExcludedMembers
from gossip.protocol.repair import DatabaseRepair
from gossip.protocol.session import PUSH_MAX, GossipSession
from gossip.settings import GossipSettings
from gossip.status import EventKind
from gossip.wire.frames import Aged, Announce, Prune, Push, Record


class RecordExchange:
    """Stores the records that peers send in the link-state database, and sends new records to the peers."""

    def __init__(
        self,
        node_id: NodeId,
        settings: GossipSettings,
        database: LinkStateDatabase,
        sessions: PeerSessions,
        origination: Origination,
        repair: DatabaseRepair,
        excluded: ExcludedMembers,
        contacts: Contacts,
        neighbourhood: Neighbourhood,
        notices: NoticeBoard,
    ) -> None:
        self._node_id = node_id
        self._settings = settings
        self._database = database
        self._sessions = sessions
        self._origination = origination
        self._repair = repair
        self._excluded = excluded
        self._contacts = contacts
        self._neighbourhood = neighbourhood
        self._notices = notices
        self.dissemination = Dissemination(settings, database, sessions.by_peer)
        self.to_flush: dict[NodeId, None] = {}
        """The sessions that may have something to send when the current event has been handled."""
        self.counts: Counter[str] = Counter()
        """How many received records were stored, already known, refused and so on, by the name of that result."""

    # -- this node's records -------------------------------------------------------------------------------------------

    def issue_due(self, effects: Effects, now: float, wall: int) -> None:
        """Issue and send the pending new versions of this node's own records, as far as the rate limits allow."""
        for record in self._origination.issue_due(now, wall):
            effects.changed = True
            if record.key.kind == Kind.SESSIONS:
                self._neighbourhood.reach_stale = True
            elif record.key.kind == Kind.NOTICES:
                self._notices.read()
            self.pass_on(record)
            self._repair.record_root()

    def update_removals(self, effects: Effects, now: float, wall: int, new: Sequence[Forgotten] = ()) -> None:
        """Adopt the `new` removals and those that other nodes advertise, and drop those of members that are back.

        Only a session shows that a member is back, because old records can make a dead one look reachable for a moment.
        """
        notices = self._notices
        if not (new or notices.removals or notices.advertised):
            return
        before = notices.payload()
        forgotten = set(notices.list_forgotten())
        notices.update(new, {self._node_id, *self._sessions.by_peer})
        for node in notices.list_forgotten():
            if node not in forgotten and notices.roster.epoch_of(node):
                effects.event(EventKind.NODE_FORGOTTEN, node)
        if notices.payload() != before:
            self._origination.publish(Kind.NOTICES, [notices.payload()], now)
        own = notices.advertised.get(self._node_id)
        if own is not None and self._origination.epoch <= own.epoch < wall:
            # This node was forgotten while it was cut off. A new epoch ends that, also where it has no session.
            self._origination.reissue(Version(own.epoch + 1, 0), now, wall)
        self.issue_due(effects, now, wall)

    # -- arrivals ------------------------------------------------------------------------------------------------------

    def on_items(
        self,
        peer: NodeId,
        session: GossipSession,
        items: tuple[Aged, ...],
        faults: tuple[str, ...],
        effects: Effects,
        now: float,
        wall: int,
    ) -> None:
        """Handle the records of one frame. `faults` describe the items of the frame that could not be parsed."""
        for fault in faults:
            self.refuse(peer, session, "?", fault, effects, now)
        for item in items:
            if peer not in self._sessions.by_peer:
                return  # it was quarantined because of an earlier record of the same frame
            if item.record.key.origin == self._node_id:
                self._on_local_record(peer, session, item.record, effects, now, wall)
            else:
                self._on_record(peer, session, item, effects, now)
        if any(item.record.key.kind == Kind.NOTICES for item in items):
            self.update_removals(effects, now, wall)

    def _on_record(self, peer: NodeId, session: GossipSession, item: Aged, effects: Effects, now: float) -> None:
        """Handle a record of another node: store it and pass it on if it is new and genuine.

        If the record is a duplicate on the broadcast tree, the peer is asked to send only ids from now on.
        """
        record = item.record
        session.known[record.key] = record.mark
        session.unqueue(record.key)
        self.dissemination.record_arrival(record)
        if not self._database.is_news(record):
            self.counts["known"] += 1
            held = self._database.get(record.key)
            if held is not None and held.mark == record.mark and self._is_on_tree(record):
                self._prune(peer, session, effects, now)
            elif held is not None and held.version > record.version:
                session.known.pop(record.key, None)
            return
        if not session.budget.take(now):
            self.counts["over-budget"] += 1  # the next comparison of the databases fetches the record
            return
        old = self._database.get(record.key)
        verdict, reason = self._database.offer(record, now, item.age_s)
        self.counts[verdict.value.replace(" ", "-")] += 1
        match verdict:
            case RecordVerdict.REFUSED:
                self.refuse(peer, session, record.key.origin, reason, effects, now)
            case RecordVerdict.UNTRUSTED:
                effects.refusals.append(PeerRefusal(peer, record.key.origin, reason))
            case RecordVerdict.CONFLICT:
                effects.refusals.append(PeerRefusal(peer, record.key.origin, reason))
                effects.event(EventKind.CONFLICT, record.key.origin, reason, peer)
            case RecordVerdict.STORED | RecordVerdict.KNOWN | RecordVerdict.UNKNOWN_ORIGIN:
                pass
        if self._database.get(record.key) is record:
            self._on_stored(record, old, effects, peer)

    def _on_stored(self, record: Record, old: Record | None, effects: Effects, peer: NodeId) -> None:
        """Update what depends on a newly stored record, and pass the record on. `old` is the version it replaced."""
        effects.changed = True
        self._repair.record_root()
        origin = record.key.origin
        kind = record.key.kind
        if kind == Kind.NODE and isinstance(record.payload, NodeInfo):
            self._neighbourhood.record_info(origin, record.payload)
            if self._neighbourhood.members.record(origin, record.payload.zone):
                effects.event(EventKind.NODE_JOINED, origin, record.payload.name, peer)
        elif kind == Kind.NOTICES:
            self._notices.read()
        elif kind == Kind.SESSIONS:
            self._neighbourhood.reach_stale = True
            before = old.payload.peers if old is not None and isinstance(old.payload, Sessions) else ()
            for node in (*before, origin):  # a node that has lost all sessions is replaced as a neighbour
                if node in self._neighbourhood.neighbours and node not in self._sessions.by_peer:
                    self._neighbourhood.neighbours_stale = True
        if record.urgency < Urgency.REFRESH and kind in (Kind.LINKS, Kind.SESSIONS) and old is not None:
            effects.event(EventKind.CHANGED, origin, f"{Kind(kind).name.lower()} {record.urgency.name.lower()}", peer)
        self.pass_on(record)

    def _on_local_record(
        self, peer: NodeId, session: GossipSession, record: Record, effects: Effects, now: float, wall: int
    ) -> None:
        """Handle one of this node's own records that a peer has sent back. It must bear this node's signature."""
        session.known[record.key] = record.mark
        held = self._database.get(record.key)
        if held is not None and (held.mark == record.mark or held.version > record.version):
            return
        try:
            member = self._database.member_of(self._origination.certificate)
            genuine = member.verify(record.signature, record.body)
        except IdentityError:
            genuine = False
        if not genuine:
            self.refuse(peer, session, record.key.origin, "it claims to be ours and is not", effects, now)
            return
        self._origination.withdraw_shard(record.key)
        if record.key.kind == Kind.NOTICES and held is None:  # from before a restart
            self._origination.publish(Kind.NOTICES, [self._notices.payload()], now)
        began, duplicate = self._origination.reissue(record.version, now, wall)
        if duplicate:
            effects.event(EventKind.DUPLICATE_IDENTITY, self._node_id, "another machine uses our key", peer)
            effects.complaints.append(
                "another machine uses this node's key: stop one of them, and issue it a key of its own"
            )
        if began:
            self.issue_due(effects, now, wall)

    def refuse(
        self, peer: NodeId, session: GossipSession, origin: str, reason: str, effects: Effects, now: float
    ) -> None:
        """Report that a peer sent invalid data, which no honest node would send.

        After `REFUSALS_MAX` such cases in one session, the session is closed and the peer is refused for a while
        (quarantine).
        """
        session.refusals += 1
        effects.refusals.append(PeerRefusal(peer, origin, reason))
        effects.event(EventKind.REFUSED, peer, reason)
        if session.refusals < REFUSALS_MAX or peer not in self._sessions.by_peer:
            return
        length_s = self._excluded.begin_quarantine(peer, now)
        effects.event(EventKind.QUARANTINED, peer, f"for {length_s:.0f} s")
        self._sessions.drop(peer, "too many refused advertisements", effects, now)
        self._contacts.by_node.pop(peer, None)

    def expire(self, effects: Effects, now: float) -> None:
        """Remove the expired records, and with them the members and notices that they stood for."""
        expired = self._database.expire(now, self._node_id)
        for key in expired:
            effects.changed = True
            self._neighbourhood.reach_stale = True
            if key.kind == Kind.NODE and self._neighbourhood.members.remove(key.origin):
                effects.event(EventKind.NODE_EXPIRED, key.origin)
        if any(key.kind == Kind.NOTICES for key in expired):
            self._notices.read()
        if expired:
            self._repair.record_root()

    # -- passing on ----------------------------------------------------------------------------------------------------

    def pass_on(self, record: Record) -> None:
        """Queue a new record for the peers that lack it."""
        self.to_flush.update(dict.fromkeys(self.dissemination.queue(record, on_tree=self._is_on_tree(record))))

    def _is_on_tree(self, record: Record) -> bool:
        """Return True if a record is spread along the broadcast tree, not sent in full on every session.

        Receiving such a record twice shows that one session is not needed in the tree.
        """
        if record.urgency <= Urgency.DEGRADE:
            return False
        return record.urgency is Urgency.REFRESH or len(self._neighbourhood.members) > self._settings.tree_above

    def _prune(self, peer: NodeId, session: GossipSession, effects: Effects, now: float) -> None:
        """Ask a peer to send only the ids of new records, unless it was asked a moment ago."""
        if now - session.pruned_at > self._settings.graft_s:
            session.pruned_at = now
            effects.frames.append((peer, Prune()))

    def flush_due(self, effects: Effects, now: float) -> None:
        """Send the queued records of the sessions whose batch is due."""
        for peer in self.to_flush:
            session = self._sessions.by_peer.get(peer)
            if session is not None and session.due(self._settings.batch_s, self._settings.batch_busy_s) <= now:
                self._flush(peer, session, effects, now)
        self.to_flush.clear()

    def flush_all(self, effects: Effects, now: float) -> None:
        """Send a batch to every peer without waiting, because this node is shutting down."""
        for peer, session in self._sessions.by_peer.items():
            self._flush(peer, session, effects, now)

    def _flush(self, peer: NodeId, session: GossipSession, effects: Effects, now: float) -> None:
        records, ids = session.take(now)
        for start in range(0, len(records), PUSH_MAX):
            group = records[start : start + PUSH_MAX]
            effects.frames.append((peer, Push(tuple(self._database.aged(record, now) for record in group))))
        if ids:
            effects.frames.append((peer, Announce(tuple(ids))))
