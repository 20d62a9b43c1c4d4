"""Decides which drains of smart hosts and which pins are valid at one node. This module does no I/O.

The key of such a fact is the name of a host or a class. An order to the cluster has the kind `DRAIN` or `PIN`, and an
order to one node has that node's name in its kind. Of the two, the one with the higher version is valid. An undo is an
order too, so that a node which was away cannot bring back what it has ended.
"""

import math
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

import msgspec

from smtp_edge.control.shared_facts.journal import Fact, decode_body, encode_body

DRAIN = "drain"
PIN = "pin"
KINDS = (DRAIN, PIN)
STEP_S = 0.001
"""By how much the version of an order exceeds the known one if the clock is behind."""
TIME_MAX_S = 1e11
"""No order has a later version or time. It is in the year 5138, and finite because PostgreSQL's copy needs that."""

Facts = Mapping[tuple[str, str], Fact]
"""Facts by their kinds and keys."""


class Order(msgspec.Struct, frozen=True):
    """The body of a fact about a drain or a pin. The fact's `expires_s` is the end of a pin."""

    is_active: bool
    """False for an undrain or an unpin."""
    at_s: float
    by: str
    node_id: str
    """The node that has taken the order from the operator."""
    hop: str = ""
    command_id: str = ""
    """Identifies a command that gives the same order to several nodes."""


class OrderInForce(NamedTuple):
    """The order about a host or a class that is valid at one node."""

    order: Order
    until_s: float
    is_for_cluster: bool
    """True if the cluster's last order says the same."""


def name_own_kind(kind: str, node: str) -> str:
    """Return the kind of the orders that only the node with this name obeys."""
    return f"{kind} at {node}"


def compute_version(facts: Facts, kinds: Collection[str], key: str, wall: float) -> float:
    """Return a version that beats all known facts about a key, even if the clock is behind."""
    return max([wall, *(facts[kind, key].version + STEP_S for kind in kinds if (kind, key) in facts)])


def find_valid(facts: Facts, kind: str, node: str) -> dict[str, OrderInForce]:
    """Return the valid order of a kind at the node with this name, by the name of the host or class."""
    shared = dict(_list_orders(facts, kind))
    valid = {fact.key: OrderInForce(order, fact.expires_s, is_for_cluster=True) for fact, order in shared.items()}
    for fact, order in _list_orders(facts, name_own_kind(kind, node)):
        of_cluster = valid.get(fact.key)
        if of_cluster is None:
            valid[fact.key] = OrderInForce(order, fact.expires_s, is_for_cluster=False)
        elif fact.version > facts[kind, fact.key].version:
            agrees = (order.is_active, order.hop) == (of_cluster.order.is_active, of_cluster.order.hop)
            valid[fact.key] = OrderInForce(order, fact.expires_s, is_for_cluster=agrees)
    return valid


def plan_endings(facts: Facts, members: Collection[str]) -> Iterator[Fact]:
    """Yield an undo for each order to the cluster that all these members have undone for themselves.

    A program may undo an order in that way, at each node. A node that joins must not obey it then. The undo
    beats only that order, and none that was given later.
    """
    for kind in KINDS:
        for fact, order in _list_orders(facts, kind):
            undone = _list_undone(facts, fact) if order.is_active else {}
            if undone and undone.keys() >= set(members):
                body = encode_body(undone[min(undone)])
                yield Fact(kind, fact.key, math.nextafter(fact.version, math.inf), 0.0, body)


def _list_undone(facts: Facts, given: Fact) -> dict[str, Order]:
    """Return the later orders with which single nodes have undone an order to the cluster, by node id."""
    prefix = name_own_kind(given.kind, "")
    later = (fact for fact in facts.values() if fact.key == given.key and fact.version > given.version)
    orders = (_decode(fact) for fact in later if fact.kind.startswith(prefix))
    return {order.node_id: order for order in orders if order is not None and not order.is_active}


def _list_orders(facts: Facts, kind: str) -> Iterator[tuple[Fact, Order]]:
    for fact in facts.values():
        if fact.kind == kind and (order := _decode(fact)) is not None:
            yield fact, order


def _decode(fact: Fact) -> Order | None:
    order = decode_body(fact, Order)
    return order if order is not None and 0 <= order.at_s < TIME_MAX_S else None
