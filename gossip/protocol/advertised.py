"""What a node advertises of its links and sessions: as they are, except that what flaps is shown as down. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from gossip.linkstate import Links, NodeId, Payload
from gossip.protocol.change_severity import GOOD, TRIED
from gossip.protocol.flap_damping import Damping


class AdvertisedLinks:
    """The links of the LINKS record. Those that go down and up again and again are shown as down until they are stable.

    Only the states that mean "down" count as flapping: a link that loses every seventh connection is suspected once a
    minute, and a drain is an order.
    """

    def __init__(self) -> None:
        self._damping = Damping()
        self._measured: tuple[Payload, ...] = ()
        self._up: frozenset[str] = frozenset()
        self._down: frozenset[str] = frozenset()

    def update(self, payloads: Sequence[Payload], now: float) -> list[Payload]:
        """Take the links as measured; they come back as they are to be advertised."""
        self._measured = tuple(payloads)
        links = [link for payload in payloads if isinstance(payload, Links) for link in payload.links]
        up = frozenset(link.hop for link in links if link.status in GOOD)
        for hop in up & self._down:
            self._damping.record_recovery(hop, now)
        self._up, self._down = up, frozenset(link.hop for link in links if link.status in TRIED)
        shown = {link.hop: link for link in self._damping.hide_links(links, now)}
        return [
            Links(tuple(shown[link.hop] for link in payload.links)) if isinstance(payload, Links) else payload
            for payload in payloads
        ]

    def update_if_due(self, now: float) -> list[Payload] | None:
        """The last measured links again, if one of them may be stable by now."""
        return self.update(self._measured, now) if self._damping.next_change() <= now else None

    def damped_count(self, now: float) -> int:
        """Links that are up and advertised as down."""
        return len(self._damping.hidden(self._up, now))


class AdvertisedSessions:
    """The peers of the SESSIONS record. A session that lingers (`protocol.dialing`) stays listed if it was listed."""

    def __init__(self) -> None:
        self._damping = Damping()
        self._lost_once: frozenset[NodeId] = frozenset()
        self.listed: frozenset[NodeId] = frozenset()
        """Before damping."""

    def update(self, two_way: Iterable[NodeId], lingering: Iterable[NodeId], now: float) -> frozenset[NodeId]:
        """Take the sessions that are up now; those that are to be advertised come back."""
        up = set(two_way)
        for peer in up - self.listed:
            if self.listed and peer in self._lost_once:
                self._damping.record_recovery(peer, now)
        up |= {peer for peer in lingering if peer in self.listed}
        self._lost_once |= self.listed - up
        self.listed = frozenset(up)
        return self.listed - self._damping.hidden([str(peer) for peer in up], now)

    def damped_count(self, sessions: Collection[NodeId], now: float) -> int:
        """Peers with a session that are advertised as down."""
        return len(self._damping.hidden([str(peer) for peer in sessions], now))
