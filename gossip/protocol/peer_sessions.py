"""Manages this node's gossip sessions: exchanges heartbeats (hellos), advertises working sessions, reports lost ones.

A session is advertised while it works in both directions, at least one end wants it, and it is not flapping. A session
that neither end wants is closed. When a session is lost, its peer is dialled again (`gossip.protocol.dialing`). This
module does no I/O.
"""

from collections.abc import Sequence

from gossip.linkstate import Kind, NodeId, Sessions
from gossip.protocol.advertised import AdvertisedSessions, round_up_trip
from gossip.protocol.database import LinkStateDatabase
from gossip.protocol.dialing import Contacts
from gossip.protocol.effects import Effects, PeerChange
from gossip.protocol.failure_detector import FailureDetector
from gossip.protocol.neighbourhood import Neighbourhood
from gossip.protocol.origination import Origination
from gossip.protocol.quarantine import VerifyBudget
from gossip.protocol.repair import DatabaseRepair
from gossip.protocol.session import GossipSession, PeerLine
from gossip.protocol.silence import Silence
from gossip.settings import GossipSettings
from gossip.status import EventKind
from gossip.wire.frames import Hello

CHECKS_PER_S = 50.0
"""Most frames a second that one peer may send to ask whether a silent node is still heard, or to answer that."""
CONTINUES_S = 2.5
"""A session that replaces a broken one is assumed to work in both directions for this long.

After that, a hello from the peer must have confirmed it.
"""


class PeerSessions:
    """Opens and closes this node's gossip sessions, and exchanges hellos (heartbeats) on them.

    No other class changes the mapping of sessions, `by_peer`.
    """

    def __init__(
        self,
        node_id: NodeId,
        settings: GossipSettings,
        by_peer: dict[NodeId, GossipSession],
        database: LinkStateDatabase,
        origination: Origination,
        detector: FailureDetector,
        repair: DatabaseRepair,
        contacts: Contacts,
        neighbourhood: Neighbourhood,
    ) -> None:
        self._node_id = node_id
        self._settings = settings
        self._database = database
        self._origination = origination
        self._detector = detector
        self._repair = repair
        self._contacts = contacts
        self._neighbourhood = neighbourhood
        self.by_peer = by_peer
        self.advertised = AdvertisedSessions()
        self._round_trips_ms: dict[NodeId, int] = {}
        self.lines: dict[NodeId, PeerLine] = {}
        """The line to each member that has had a session with this node."""

    def resume(self, peers: Sequence[NodeId], now: float) -> None:
        """Create sessions that have been up for a while. For simulators."""
        for peer in peers:
            session = self._create(peer, now)
            self.by_peer[peer] = session
            session.hello = Hello(1, 1, self._database.root())
            session.hellos_sent = 1
            session.hello_at = now
            session.heard_back = 1
            session.heard_back_at = now
        self.advertised.listed = frozenset(peers)

    def _create(self, peer: NodeId, now: float, *, continues: bool = False) -> GossipSession:
        settings = self._settings
        if peer not in self.lines:
            self.lines = {node: line for node, line in self.lines.items() if self._is_known(node)}
            self.lines[peer] = PeerLine()
        return GossipSession(
            Silence(settings, now),
            now,
            VerifyBudget(settings.verify_per_s, settings.verify_burst, now),
            VerifyBudget(CHECKS_PER_S, CHECKS_PER_S, now),
            self.lines[peer],
            continues=continues,
        )

    def _is_known(self, node: NodeId) -> bool:
        return node in self.by_peer or self._database.info(node) is not None

    def advertise(self, now: float) -> None:
        """Schedule a SESSIONS record that lists the peers with which this node has a working session."""
        up = [peer for peer, session in self.by_peer.items() if session.two_way() and self._is_wanted(peer, session)]
        shown = self.advertised.update(up, self._contacts.lingering(), now)
        withdrawn = self._origination.advertised_sessions() - shown
        calm = all(peer in self.by_peer for peer in withdrawn)  # no longer needed, but still working
        peers = tuple(sorted(shown))
        round_trips_ms = tuple(self._round_trips_ms.get(peer, 0) for peer in peers)
        payload = Sessions(peers, round_trips_ms if any(round_trips_ms) else ())
        self._origination.publish(Kind.SESSIONS, [payload], now, calm=calm)

    def advertise_round_trips(self, now: float) -> None:
        """Schedule a SESSIONS record if the round trip of a session has changed much."""
        round_trips_ms = {
            peer: round_up_trip(session.round_trip_s * 1000, self._round_trips_ms.get(peer, 0))
            for peer, session in self.by_peer.items()
            if session.round_trip_s is not None
        }
        if round_trips_ms != self._round_trips_ms:
            self._round_trips_ms = round_trips_ms
            self.advertise(now)

    def _is_wanted(self, peer: NodeId, session: GossipSession) -> bool:
        """Return True if either end regards the other as its neighbour, or may do so."""
        return peer in self._neighbourhood.neighbours or session.hello is None or session.hello.wanted

    # -- begin and end -------------------------------------------------------------------------------------------------

    def begin(self, peer: NodeId, effects: Effects, now: float) -> bool:
        """Start a session, which may replace an older one. Return True if the peer was not advertised as up before."""
        known = peer in self.by_peer
        self.by_peer[peer] = self._create(peer, now, continues=peer in self.advertised.listed)
        self._detector.clear(peer)
        is_news = self._contacts.record_session(peer)
        self._neighbourhood.mark_stale()
        self._send_hello(peer, effects, now)
        return is_news and not known

    def end(self, peer: NodeId, reason: str, effects: Effects, now: float) -> bool:
        """Remove a session whose stream broke or was closed by the peer. Return False if there was no session."""
        session = self.by_peer.pop(peer, None)
        if session is None:
            return False
        self._detector.clear(peer)
        self._neighbourhood.mark_stale()
        if self._neighbourhood.has_left(peer):
            self._contacts.record_lost(peer, now, "it was stopped")
            self.report_lost(peer, "it was stopped", effects, now)
        elif peer in self._neighbourhood.neighbours or peer in self.advertised.listed:
            grace_until = self._detector.grace_until
            self._contacts.record_reset(peer, now, reason, grace_until=grace_until, was_up_s=now - session.since)
        elif peer not in self._neighbourhood.reached:
            # The peer was reported as up, but neither a redial nor the search for reachable members will withdraw that.
            effects.peers.append(PeerChange(peer, False, reason))
        self.expire_lingering(effects, now)
        self.advertise(now)
        return True

    def close(self, peer: NodeId, reason: str, effects: Effects) -> None:
        """Close the session with a peer, if there is one, without reporting the peer as lost."""
        if self.by_peer.pop(peer, None) is not None:
            effects.drops.append((peer, reason))

    # -- hellos --------------------------------------------------------------------------------------------------------

    def send_hellos(self, effects: Effects, now: float, wall: int, late_s: float) -> None:
        """Send the hellos that are due, and close the sessions that neither end wants any more."""
        for peer, session in list(self.by_peer.items()):
            session.age_known()
            session.continues = session.continues and now - session.since < CONTINUES_S and not session.heard_back
            if session.fetching or self._is_wanted(peer, session):
                session.unwanted_since = None
            elif session.unwanted_since is None:
                session.unwanted_since = now
            elif now - session.unwanted_since > self._settings.unwanted_s and self._node_id < peer:
                del self.by_peer[peer]
                self._neighbourhood.neighbours_stale = True
                effects.drops.append((peer, "no longer neighbours"))
                continue
            if session.is_hello_due(self._neighbourhood.reserves.compute_rest_s(peer), now):
                self._send_hello(peer, effects, now, lag_ms=int(late_s * 1000), wall=wall)
        self.advertise(now)
        self._detector.plan(now)

    def _send_hello(self, peer: NodeId, effects: Effects, now: float, *, lag_ms: int = 0, wall: int = 0) -> None:
        session = self.by_peer[peer]
        wanted = peer in self._neighbourhood.neighbours or session.fetching
        rest_s = self._neighbourhood.reserves.compute_rest_s(peer) if session.heard_back else 0
        root = self._database.root()
        hello = session.next_hello(
            root, len(self._database), now, lag_ms=lag_ms, wanted=wanted, rest_s=rest_s, wall=wall
        )
        effects.frames.append((peer, hello))

    def on_hello(self, peer: NodeId, session: GossipSession, hello: Hello, effects: Effects, now: float) -> None:
        """Handle a peer's hello: answer the first one at once, advertise a working session, and compare databases."""
        first = session.hello is None
        was_resting = session.is_resting
        became_two_way = session.record_hello(hello, now)
        if first or (was_resting and not session.is_resting):
            self._send_hello(peer, effects, now)
        if became_two_way or first:
            self.advertise(now)
        if not session.is_resting:
            self._repair.on_hello(peer, session, hello, effects, now, first=first)

    # -- lost sessions -------------------------------------------------------------------------------------------------

    def drop_silent(self, effects: Effects, now: float) -> None:
        """Close the sessions that the failure detector declares lost."""
        for peer, reason in self._detector.find_lost(effects, now):
            self.drop(peer, reason, effects, now)

    def drop(self, peer: NodeId, reason: str, effects: Effects, now: float) -> None:
        """Close a session and report its peer as lost."""
        del self.by_peer[peer]
        self._detector.clear(peer)
        self._neighbourhood.mark_stale()
        effects.drops.append((peer, reason))
        self._contacts.record_lost(peer, now, reason)
        self.report_lost(peer, reason, effects, now)

    def expire_lingering(self, effects: Effects, now: float) -> None:
        """Report as lost the peers whose sessions broke and that have not reconnected in time."""
        for peer, reason in self._contacts.take_expired(now):
            self.report_lost(peer, reason, effects, now)

    def report_lost(self, peer: NodeId, reason: str, effects: Effects, now: float) -> None:
        """Report the link to a peer as down, and withdraw it from the advertisement."""
        self._neighbourhood.mark_stale()
        effects.peers.append(PeerChange(peer, False, reason))
        effects.event(EventKind.SESSION_DOWN, peer, reason)
        self.advertise(now)
