"""Decides to which peers a new gossip record is sent in full, and which peers only get its id.

In a small cluster, every record goes to every peer that is not known to have it. With more than `tree_above` members,
and always for periodic refreshes, full records follow a self-organising tree (Plumtree, Leitao et al., SRDS 2007). A
peer that sends a duplicate is asked to send only 12-byte ids from then on (prune), and to send full records again if an
announced record does not arrive in time (graft). Reports of failed or degraded links are rare and urgent, and go to
every peer at once. This module does no I/O.
"""

from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, field

from gossip.linkstate import Key, NodeId
from gossip.protocol.database import LinkStateDatabase
from gossip.protocol.session import GossipSession
from gossip.settings import GossipSettings
from gossip.wire.frames import Frame, Graft, Record

RECENT_MAX = 8192
"""Most ids of recent records that are remembered, so that peers can request these records."""
MISSING_MAX = 4096
"""Most announced records that this node waits for. Further ones are left to the next comparison of the databases."""
ID_SHIFT = 32


def id_of(record: Record) -> int:
    """Return the short id by which a record is announced to peers: the upper 96 bits of the hash of its body."""
    return record.mark >> ID_SHIFT


@dataclass(slots=True)
class Missing:
    """A record that peers have announced, but that this node has not received yet."""

    due: float
    peers: list[NodeId] = field(default_factory=list)


class Dissemination:
    """Decides which peers get a new record in full and which get only its id.

    It also requests the records whose ids were announced but which did not arrive.
    """

    def __init__(
        self, settings: GossipSettings, database: LinkStateDatabase, sessions: Mapping[NodeId, GossipSession]
    ) -> None:
        self._settings = settings
        self._database = database
        self._sessions = sessions
        self._recent: OrderedDict[int, Key] = OrderedDict()
        self._missing: dict[int, Missing] = {}

    def queue(self, record: Record, *, on_tree: bool) -> list[NodeId]:
        """Queue a new record, or its announcement, for each peer that lacks it. Return these peers."""
        self._remember(record)
        touched: list[NodeId] = []
        for peer, session in self._sessions.items():
            if peer == record.key.origin or session.has(record.key, record.mark):
                continue
            if session.eager or not on_tree:
                session.queue(record)
            else:
                session.announcing[id_of(record)] = None
            touched.append(peer)
        return touched

    def record_arrival(self, record: Record) -> None:
        """Note that a record has arrived and need not be requested."""
        if self._missing:
            self._missing.pop(id_of(record), None)

    def on_announce(self, peer: NodeId, ids: tuple[int, ...], now: float) -> None:
        """Record that a peer has announced the records with these ids. Those that do not arrive soon are requested."""
        for record_id in ids:
            if record_id in self._recent:
                continue
            missing = self._missing.get(record_id)
            if missing is None and len(self._missing) < MISSING_MAX:
                missing = Missing(now + self._settings.graft_s)
                self._missing[record_id] = missing
            if missing is not None and peer not in missing.peers:
                missing.peers.append(peer)

    def on_graft(self, session: GossipSession, ids: tuple[int, ...]) -> None:
        """Queue the announced records that a peer requests, and send it whole records from now on."""
        session.eager = True
        for record_id in ids:
            if record_id in self._recent and (record := self._database.get(self._recent[record_id])) is not None:
                session.queue(record)

    def grafts(self, now: float) -> list[tuple[NodeId, Frame]]:
        """Return requests for announced records that have not arrived. Each goes to the next peer that announced it."""
        wanted: dict[NodeId, list[int]] = {}
        for record_id, missing in list(self._missing.items()):
            if missing.due > now:
                continue
            peers = [peer for peer in missing.peers if peer in self._sessions]
            if not peers:
                del self._missing[record_id]  # the next comparison of the databases fetches the record
                continue
            wanted.setdefault(peers[0], []).append(record_id)
            missing.peers = peers[1:]
            missing.due = now + self._settings.graft_s
        for peer in wanted:
            self._sessions[peer].eager = True
        return [(peer, Graft(tuple(ids))) for peer, ids in wanted.items()]

    def next_due(self) -> float:
        """Return the monotonic time at which the next announced but missing record must be requested."""
        return min((missing.due for missing in self._missing.values()), default=float("inf"))

    def _remember(self, record: Record) -> None:
        self._recent[id_of(record)] = record.key
        self._missing.pop(id_of(record), None)
        if len(self._recent) > RECENT_MAX:
            self._recent.popitem(last=False)
