"""Simulates the network that carries gossip between relays, with delays, packet loss, and cuts in one direction or
both.

Gossip sessions are TCP streams, so packet loss appears as delay. A lost segment is sent again after a timeout that
doubles each time (RFC 6298, with Linux's minimum of 200 ms), and later data waits behind it. Data that is sent while
the network is cut arrives after the cut has ended. On a link with a buffer or a firewall, gossip fares as mail does.
"""

import math
import random
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import product
from typing import Protocol

from gossip.linkstate import NodeId

RTO_S = 0.2
"""The time after which a lost segment is first sent again."""
RTO_MAX_S = 8.0
"""The longest time between two retransmissions."""


class WideLink(Protocol):
    """A link from one node to another that has a buffer or a firewall. `ModelledLink` has the details."""

    forget_idle_s: float

    @property
    def outward_s(self) -> float: ...


@dataclass(slots=True)
class FirewallEntry:
    """What a firewall knows of one connection."""

    used_at: float
    is_forgotten: bool = False

    def let_pass(self, now: float, forget_idle_s: float) -> bool:
        """Record a packet, and return False if the firewall drops it."""
        self.is_forgotten = self.is_forgotten or now - self.used_at > forget_idle_s
        self.used_at = now
        return not self.is_forgotten


class Network:
    """A simulated network in which each pair of nodes has its own one-way delay, within the bounds `delay_s`."""

    def __init__(self, rng: random.Random, *, delay_s: tuple[float, float] = (0.001, 0.001), loss: float = 0.0) -> None:
        self._rng = rng
        self._bounds = delay_s
        self.loss = loss
        self._salt = rng.getrandbits(32)
        self._cut: dict[tuple[NodeId, NodeId], int] = {}
        self._closed: set[tuple[NodeId, NodeId]] = set()
        self.wide_links: dict[tuple[NodeId, NodeId], WideLink] = {}

    def find_forget_idle_s(self, here: NodeId, there: NodeId) -> float:
        """Return for how long a connection between two nodes may be idle."""
        link = self.wide_links.get((here, there))
        return math.inf if link is None else link.forget_idle_s

    def delay_s(self, here: NodeId, there: NodeId) -> float:
        """Return the present one-way delay between two nodes."""
        if self.wide_links and (link := self.wide_links.get((here, there))):
            return link.outward_s
        low, high = self._bounds
        if low == high:
            return low
        first, second = sorted((here, there))
        share = ((int(first[:8], 16) * 2_654_435_761 ^ int(second[:8], 16) ^ self._salt) % 9973) / 9973
        return low + (high - low) * share

    def flight_s(self, here: NodeId, there: NodeId) -> float:
        """Return the time that one segment takes, including its retransmissions."""
        flight_s = self.delay_s(here, there)
        timeout_s = RTO_S
        while self.loss and self._rng.random() < self.loss:
            flight_s += timeout_s
            timeout_s = min(RTO_MAX_S, timeout_s * 2)
        return flight_s

    def block(self, here: NodeId, there: NodeId) -> None:
        """Drop all packets from `here` to `there`."""
        self._cut[here, there] = self._cut.get((here, there), 0) + 1

    def unblock(self, here: NodeId, there: NodeId) -> None:
        """Undo one call of `block`, which drops the packets from `here` to `there`."""
        left = self._cut.get((here, there), 0) - 1
        if left > 0:
            self._cut[here, there] = left
        else:
            self._cut.pop((here, there), None)

    def blocked(self, here: NodeId, there: NodeId) -> bool:
        """Return True while nothing passes from `here` to `there`."""
        return (here, there) in self._cut or (here, there) in self._closed

    def separate(self, one: Iterable[NodeId], other: Iterable[NodeId]) -> None:
        """Cut two groups off from each other for good, so that `heal` does not join them."""
        for here, there in product(one, other):
            self._closed |= {(here, there), (there, here)}

    def partition(self, one: Iterable[NodeId], other: Iterable[NodeId]) -> None:
        """Cut two groups off from each other, in addition to any other cuts."""
        others = list(other)
        for here in one:
            for there in others:
                self.block(here, there)
                self.block(there, here)

    def heal(self) -> list[tuple[NodeId, NodeId]]:
        """End all cuts, and return the directions that were cut."""
        cut = list(self._cut)
        self._cut.clear()
        return cut
