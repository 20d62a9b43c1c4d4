"""Keeps idle SMTP connections open for further messages, and closes those that stay unused.

A connection to an MX host may be borrowed by any domain that has this host, if it meets that domain's TLS policy.
Receivers count idle connections too. So before a new connection would exceed a limit, the oldest idle one is closed.
The node has a limit, and so has each *place* of a connection: its site (the MX hosts that several domains share) and
its IP address. An address has one only after it has refused a connection.
"""

import asyncio
import contextlib
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from itertools import islice
from typing import NamedTuple

from gossip.linkstate import TlsLevel
from router.decision import MX, Hop
from smtp_edge.base.runtime.tls_context import describe_session
from smtp_edge.config.settings import MxSettings
from smtp_edge.core.send.attempt import DeliveryJob, DeliveryTarget
from smtp_edge.core.send.connection.connector import ServerAddress, SmtpConnection, count_down
from smtp_edge.core.send.connection.limits_extension import NO_LIMITS, read_limits
from smtp_edge.core.send.connection.reply_stream import ConnectionLost
from smtp_edge.core.send.tls.reuse import check_reuse

IDLE_S = 30.0
"""A connection is closed after it has been idle for this long."""
SWEEP_S = 5.0
"""The time between two searches for connections that have been idle for too long."""
LEARNED_S = 600.0
"""For how long a limit on connections applies after a place has revealed it by refusing one."""
QUIT_S = 1.0
"""How long a new connection waits for the reply to QUIT on an idle one that it replaces at one of its places."""


class _LearnedLimit(NamedTuple):
    """How many connections a place had when it refused another, and until when (monotonic) that is its limit."""

    connections_max: int
    until: float


class _MxConnections:
    """Some connections to MX hosts, in the order in which they were added, that can also be listed by place."""

    def __init__(self) -> None:
        self.all: dict[SmtpConnection, Sequence[str]] = {}
        """Each connection with its places."""
        self._by_place: dict[str, list[SmtpConnection]] = {}

    def add(self, connection: SmtpConnection) -> None:
        if connection not in self.all:
            self.all[connection] = _places_of(connection)
            for place in self.all[connection]:
                self._by_place.setdefault(place, []).append(connection)

    def discard(self, connection: SmtpConnection) -> None:
        for place in self.all.pop(connection, ()):
            self._by_place[place].remove(connection)
            if not self._by_place[place]:
                del self._by_place[place]

    def at(self, place: str) -> list[SmtpConnection]:
        """Return the connections at a place, to be read only."""
        return self._by_place.get(place, [])


class ConnectionPool:
    """The idle SMTP connections to each next hop. A connection is kept only if no reply is outstanding on it."""

    def __init__(self) -> None:
        self._idle_s = IDLE_S
        self._idle: dict[str, list[SmtpConnection]] = {}
        """The idle connections by hop id, the most recently used one last."""
        self._idle_mx = _MxConnections()
        """The idle connections to MX hosts, the most recently used one last."""
        self._busy_mx = _MxConnections()
        self._opening: Counter[str] = Counter()
        """The number of connections to MX hosts that are being opened, by place."""
        self._opening_count = 0
        self._learned: dict[str, _LearnedLimit] = {}
        """The limit of each place that has refused a connection while others were idle."""
        self.idle_hosts: Counter[str] = Counter()
        """The number of idle connections to each MX host that has any, by its name."""
        self.mx_connections_max = MxSettings().total_connections_max
        self._sweeper: asyncio.TimerHandle | None = None
        self._closed = False

    def take(self, target: DeliveryTarget, job: DeliveryJob) -> SmtpConnection | None:
        """Remove and return the most recently used connection that can carry the message, or None."""
        idle = self._idle.get(target.hop.id)
        while idle:
            connection = idle.pop()
            if target.hop.kind is MX:
                self._unlist(connection)
                if _same_ends(connection.target, target):  # only what is known about the site may have changed
                    connection.target = target
            is_current = connection.target is target or connection.target == target
            if not (is_current and connection.stream.usable):
                connection.stream.abort()
            elif suits(connection, job, verified=connection.verified):
                return connection
            else:
                connection.close()
        return None

    def borrow(self, target: DeliveryTarget, server: ServerAddress, job: DeliveryJob) -> SmtpConnection | None:
        """Remove and return an idle connection to the MX host `server` that meets its TLS requirements, or None.

        The connection may have been opened for another domain. From now on it belongs to the domain of `target`.
        """
        if target.hop.kind is not MX or server.host not in self.idle_hosts:
            return None
        for connection in reversed(self._idle_mx.all):
            if connection.server.host != server.host or not _same_ends(connection.target, target):
                continue
            tls = connection.stream.info("ssl_object")
            checked = check_reuse(tls, connection.demand, server.demands[0]) if connection.stream.usable else None
            if checked is None or not suits(connection, job, verified=bool(checked)):
                continue
            self._remove(connection)
            connection.target = target
            connection.verified = bool(checked)
            connection.tls = f"{describe_session(tls)} {checked}".strip()
            connection.limits = read_limits(connection.extensions, target.recipients_max)
            return connection
        return None

    @contextlib.asynccontextmanager
    async def reserving_slot(self, target: DeliveryTarget, server: ServerAddress) -> AsyncIterator[None]:
        """Close idle connections to MX hosts until the limits allow a new one, and count it until the context ends."""
        if target.hop.kind is not MX:
            yield
            return
        places = _list_places(target, server.addresses)
        self._opening.update(places)
        self._opening_count += 1
        try:
            counted = []  # those that the new connection's host may count against a limit of its own
            for connection in self._take_surplus(target, places):
                if set(places).isdisjoint(_places_of(connection)):
                    connection.close()
                else:
                    counted.append(connection)
            if counted:
                await _quit(counted)
            yield
        finally:
            self._opening_count -= 1
            for place in places:
                count_down(self._opening, place)

    def learn_limit(self, target: DeliveryTarget, server: ServerAddress) -> bool:
        """Record that a server has refused one more connection. Return True if an idle one can be closed for it."""
        now = time.monotonic()
        self._learned = {place: limit for place, limit in self._learned.items() if now < limit.until}
        places = [place for place in _list_places(target, [server.address]) if self._idle_mx.at(place)]
        for place in places:
            count = len(self._idle_mx.at(place)) + self._count_busy(place)
            self._learned[place] = _LearnedLimit(count, now + LEARNED_S)
        return bool(places)

    def _get_limit(self, target: DeliveryTarget, place: str) -> int:
        """Return the most connections that a place of the target may have: the configured number, or a learned one."""
        configured = target.site_connections_max if place == _site_of(target) else sys.maxsize
        learned = self._learned.get(place)
        if learned is None or time.monotonic() >= learned.until:
            return configured
        return min(learned.connections_max, configured)

    def _count_busy(self, place: str) -> int:
        return self._opening[place] + len(self._busy_mx.at(place))

    def note_busy(self, connection: SmtpConnection) -> None:
        """Count a connection against the limits while it carries a transaction, until `give_back` is called."""
        if connection.target.hop.kind is MX:
            self._busy_mx.add(connection)

    def give_back(self, connection: SmtpConnection) -> None:
        """Keep a connection for later use. Close it if it is unusable or used up, or if the pool is full."""
        target = connection.target
        if target.hop.kind is MX:
            self._busy_mx.discard(connection)
        kept = self._idle.setdefault(target.hop.id, [])
        full = len(kept) >= target.connections_max
        now = time.monotonic()
        if self._closed or full or not connection.may_carry(1, now):
            connection.close()
            return
        connection.idle_since = now
        kept.append(connection)
        if target.hop.kind is MX:
            self._idle_mx.add(connection)
            self.idle_hosts[connection.server.host] += 1
        if self._sweeper is None:
            self._sweeper = asyncio.get_running_loop().call_later(SWEEP_S, self._sweep)

    async def make_room(self, hop: Hop) -> None:
        """End one idle session with a smart host, if there is one, so that a probe exceeds no limit on connections."""
        if idle := self._idle.get(hop.id):
            await _quit([idle.pop(0)])

    def hops(self) -> list[Hop]:
        """Return the hops that the pool has entries for."""
        return [Hop.parse(hop_id) for hop_id in self._idle]

    def drop(self, hop: Hop) -> None:
        """Close the idle connections to a hop."""
        for connection in self._idle.pop(hop.id, ()):
            self._unlist(connection)
            connection.close()

    def close(self) -> None:
        """Close all idle connections, and keep none from now on."""
        self._closed = True
        if self._sweeper is not None:
            self._sweeper.cancel()
        for hop in self.hops():
            self.drop(hop)

    def _take_surplus(self, target: DeliveryTarget, places: Sequence[str]) -> list[SmtpConnection]:
        """Remove and return the oldest idle connections by which places, and then the node, exceed their limits."""
        surplus = []
        for place in places:
            room = self._get_limit(target, place) - self._count_busy(place)
            surplus += self._take_oldest(self._idle_mx.at(place), room)
        room = self.mx_connections_max - len(self._busy_mx.all) - self._opening_count
        return surplus + self._take_oldest(self._idle_mx.all, room)

    def _take_oldest(self, idle: Collection[SmtpConnection], room: int) -> list[SmtpConnection]:
        """Remove and return the first of some idle connections, so that at most `room` of them remain."""
        oldest = list(islice(idle, max(0, len(idle) - room)))
        for connection in oldest:
            self._remove(connection)
        return oldest

    def _remove(self, connection: SmtpConnection) -> None:
        self._idle[connection.target.hop.id].remove(connection)
        self._unlist(connection)

    def _unlist(self, connection: SmtpConnection) -> None:
        """Stop offering a connection to other domains."""
        if connection in self._idle_mx.all:
            self._idle_mx.discard(connection)
            count_down(self.idle_hosts, connection.server.host)

    def _sweep(self) -> None:
        """Close the connections that have been idle for too long or are no longer usable."""
        self._sweeper = None
        oldest = time.monotonic() - self._idle_s
        for hop, connections in list(self._idle.items()):
            fresh = [item for item in connections if item.idle_since >= oldest and item.stream.usable]
            for connection in connections:
                if connection not in fresh:
                    self._unlist(connection)
                    connection.close()
            if fresh:
                self._idle[hop] = fresh
            else:
                del self._idle[hop]
        if self._idle and not self._closed:
            self._sweeper = asyncio.get_running_loop().call_later(SWEEP_S, self._sweep)


def suits(connection: SmtpConnection, job: DeliveryJob, *, verified: bool) -> bool:
    """Return True if a message may use a connection that was opened for another message.

    `verified` says whether the server's certificate was verified as the message's destination requires.
    """
    envelope = job.envelope
    demands_tls = envelope.requiretls and envelope.sender
    if demands_tls and not (verified and "requiretls" in connection.extensions):
        return False
    if job.tls_min and not (verified if job.tls_min is TlsLevel.VERIFIED else connection.tls):
        return False
    limits = connection.limits
    if limits is NO_LIMITS or not limits.rcpt_domain_max or len(connection.domains) < limits.rcpt_domain_max:
        return True
    return any(recipient.domain in connection.domains for recipient in envelope.recipients)


def _site_of(target: DeliveryTarget) -> str:
    return target.site or target.hop.id


def _list_places(target: DeliveryTarget, addresses: Iterable[str]) -> list[str]:
    """Return the target's site and some IP addresses of its host, in brackets so that none equals a site's name."""
    return [_site_of(target), *(f"<{address}>" for address in addresses)]


def _places_of(connection: SmtpConnection) -> list[str]:
    return _list_places(connection.target, [connection.server.address])


def _same_ends(one: DeliveryTarget, other: DeliveryTarget) -> bool:
    """Return True if two targets use the same port, local addresses and EHLO name, and so can share a connection."""
    return (one.port, one.source, one.helo) == (other.port, other.source, other.helo)


async def _quit(connections: list[SmtpConnection]) -> None:
    """End idle sessions, and wait for the replies, so that the host no longer counts them when the next one begins."""
    try:
        for connection in connections:
            with contextlib.suppress(ConnectionLost):
                connection.stream.write(b"QUIT\r\n")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(QUIT_S):
                for connection in connections:
                    with contextlib.suppress(ConnectionLost):
                        await connection.stream.read_reply()
    finally:
        for connection in connections:
            connection.stream.close()
