"""Decides when to look up and dial the seeds: the entries of `join`, through which a node finds its cluster.

A seed stands for all addresses of its name. An address is dialled in one of these ways:

    never       It is this node's own, or a member's, which the state machine dials. A node without a session dials
                its members' addresses here too, because a new node may have them now.
    eagerly     It is new, a new or lost node has answered there, or nobody answers at any address of its name.
    in turns    A known node has answered there, so it may be a load balancer with further nodes behind it. Or it is
                silent beside an address that works, as a stale record is. One such address is dialled in each `TURN_S`.

This module does no I/O.
"""

import math
import random
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from ipaddress import ip_address

from gossip.linkstate import NodeId
from gossip.settings import GossipSettings

LOOKUP_S = 15.0
"""The time between two lookups of a name that works. With a higher value, separate groups find each other later."""
TURN_S = 5.0
"""The time between two dials of the addresses that take turns."""
SILENT_PAUSE_S = 30.0
"""The shortest time between two turns of a silent address."""
EAGER_DIALS = 5
"""How often a new address is dialled before it counts as stale, which takes about 4 seconds."""
ADDRESSES_MAX = 200
"""Most addresses of one name that are used: two for each member of the largest cluster."""


@dataclass(slots=True)
class Attempts:
    """The lookups of one name, or the dials of one address."""

    count: int = 0
    ended: float = -math.inf
    """When the last attempt has ended, or infinity while one runs."""
    jitter: float = 1.0

    def compute_due(self, pause_s: float) -> float:
        return self.ended + pause_s * self.jitter


@dataclass(slots=True)
class Dials(Attempts):
    """The dials of one address, and who has answered them."""

    node: NodeId | None = None
    """The node that has answered the last dial."""
    is_balancer: bool = False
    """True if different nodes have answered in a row."""
    is_repeated: bool = False
    """True if a known node's answer is followed by a second dial at once. That is drawn at random, because nodes that
    dial a round-robin balancer in step would each meet themselves for ever."""


@dataclass(frozen=True, slots=True)
class Known:
    """What a node knows of its cluster."""

    own_addresses: Collection[str]
    members: Collection[NodeId]
    """The members that gossip reaches, with this node."""
    peer_addresses: Collection[str]
    is_alone: bool

    def has(self, address: str) -> bool:
        return address in self.own_addresses or address in self.peer_addresses

    def covers(self, address: str) -> bool:
        """Return True if an address or name need not be dialled as a seed."""
        return address in self.own_addresses if self.is_alone else self.has(address)


class Seeds:
    """Schedules the lookups and dials of the seeds. Each one that `take_due` returns must be recorded when it ends."""

    def __init__(self, settings: GossipSettings, rng: random.Random) -> None:
        self._settings = settings
        self._rng = rng
        self.addresses: dict[str, list[str]] = {}
        """The IP addresses of each seed, with its port."""
        self.met: set[str] = set()
        """The seeds that have ever led to a node of the cluster, which may be this one."""
        self.next_due = math.inf
        """The monotonic time at which `take_due` has more to return."""
        self._lookups: dict[str, Attempts] = {}
        self._dials: dict[str, Dials] = {}
        self._turn_due = -math.inf
        for seed in settings.join:
            self.add(seed)

    def add(self, seed: str) -> None:
        """Add a seed of the form HOST:PORT."""
        try:
            ip_address(seed.rpartition(":")[0].strip("[]"))
        except ValueError:
            self._lookups[seed] = Attempts()
            self.addresses[seed] = []
        else:
            self.set_addresses(seed, [seed])

    def list_names(self) -> list[str]:
        """Return the seeds that have to be looked up."""
        return list(self._lookups)

    def set_addresses(self, seed: str, addresses: Iterable[str]) -> None:
        """Replace the addresses of a seed, and forget those that no seed has any more."""
        self.addresses[seed] = sorted(set(addresses))[:ADDRESSES_MAX]
        current = (address for found in self.addresses.values() for address in found)
        self._dials = {address: self._dials.get(address) or Dials() for address in current}

    def take_due(self, known: Known, now: float) -> tuple[list[str], list[str]]:
        """Return the names to look up now, and the addresses to dial."""
        self.next_due = math.inf
        names = []
        eager = []
        in_turns: dict[str, float] = {}
        for seed, addresses in self.addresses.items():
            works = self._has_node(addresses, known)
            if works or known.has(seed):
                self.met.add(seed)
            if known.covers(seed):
                continue
            if self._take_lookup(seed, now, is_urgent=known.is_alone or not works):
                names.append(seed)
            for address in (address for address in addresses if not known.covers(address)):
                dials = self._dials[address]
                is_stale = works and len(addresses) > 1 and dials.count >= EAGER_DIALS
                if dials.node in known.members:
                    in_turns[address] = dials.compute_due(TURN_S)
                elif dials.node is None and is_stale:
                    in_turns[address] = dials.compute_due(SILENT_PAUSE_S)
                elif self._take(dials, self._compute_retry(dials), now):
                    eager.append(address)
        return names, list(dict.fromkeys([*eager, *self._take_turn(in_turns, now)]))

    def record_lookup(self, seed: str, addresses: Iterable[str], now: float) -> None:
        """Record the result of a lookup, which is empty if that has failed."""
        self._end(self._lookups[seed], now)
        self.set_addresses(seed, addresses)

    def record_dial(self, address: str, node: NodeId | None, now: float) -> None:
        """Record which node has answered at an address, if any."""
        dials = self._dials.get(address)
        if dials is None:
            return
        if dials.node is not None and node is None:  # it may only be restarting
            dials.count = 0
        elif dials.node not in (None, node):
            dials.is_balancer = True
        dials.node = node
        dials.is_repeated = node is not None and not dials.is_repeated and self._rng.random() < 0.5
        self._end(dials, now)

    def is_balancer(self, address: str) -> bool:
        """Return True if the next connection to an address may lead to another node than the last."""
        return address in self._dials and self._dials[address].is_balancer

    def is_one_of_several(self, address: str) -> bool:
        """Return True if no seed has only this address."""
        return [address] not in self.addresses.values()

    def _has_node(self, addresses: Iterable[str], known: Known) -> bool:
        """Return True if a node of the cluster is known at one of the addresses, or has answered there."""
        return any(known.has(address) or self._dials[address].node for address in addresses)

    def _take_lookup(self, seed: str, now: float, *, is_urgent: bool) -> bool:
        lookups = self._lookups.get(seed)
        if lookups is None:
            return False
        return self._take(lookups, self._compute_retry(lookups) if is_urgent else lookups.compute_due(LOOKUP_S), now)

    def _take_turn(self, due_by_address: dict[str, float], now: float) -> list[str]:
        """Return an address whose dial is repeated, or if it is time for a turn, the one that was due first."""
        for address in due_by_address:
            dials = self._dials[address]
            if dials.is_repeated and self._take(dials, dials.ended, now):
                return [address]
        address = min(due_by_address, key=due_by_address.__getitem__, default="")
        if not address or not self._take(self._dials[address], max(due_by_address[address], self._turn_due), now):
            return []
        self._turn_due = now + TURN_S
        return [address]

    def _take(self, attempts: Attempts, due: float, now: float) -> bool:
        """Begin an attempt and return True if it is due. Otherwise note when it will be."""
        if now < due:
            self.next_due = min(self.next_due, due)
            return False
        attempts.ended = math.inf
        return True

    def _end(self, attempts: Attempts, now: float) -> None:
        attempts.count += 1
        attempts.ended = now
        attempts.jitter = self._rng.uniform(0.8, 1.2)

    def _compute_retry(self, attempts: Attempts) -> float:
        """Return when the next eager attempt is due. The pause doubles up to `redial_max_s`."""
        pause_s = self._settings.redial_first_s * 2 ** min(attempts.count - 1, 32)
        return attempts.compute_due(min(pause_s, self._settings.redial_max_s))
