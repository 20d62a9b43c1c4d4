"""Names the members that connect to an account with limits. The others send its mail through them.

A member that has an account to itself uses all of its rate, and gives each turn to the most urgent mail of the cluster.
So an account with a small rate has one *direct user*, and any other has as many as its limits suit. Each member
computes them from the gossip database, without an election. If two members disagree for a moment, the account has one
user more or less, and its limits are divided all the same.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache

from gossip.linkstate import LimitUse, NodeRecord
from router.decision import Hop
from router.limits.learned import MICRO
from router.limits.limit import Limit
from router.policy import RouteRule

SMALL_MPS = 50
"""A rate of up to this many messages a second has one user. It is far below what a node carries."""
PART_MIN_MPS = 10
"""Each user of a higher rate gets at least this many messages a second. With a higher value, more mail is passed on."""
USERS_BESIDE_UNLIMITED = 3
"""A small rate has this many users if no mail waits for it, because a host of the same cost has no limit.

Members on standby would use only that other host, even if it were the slower one.
"""
GROUP_MAX = 3
"""This many hosts of a route have the same users. With more, the first of those would carry too much mail."""


def count_users(limits: Iterable[Limit], connections_max: int | None, *, is_awaited: bool = True) -> int | None:
    """Return how many members should connect to an account with these limits, or None if any number may.

    `connections_max` is the limit on the connections of the whole cluster, if there is one. Quotas do not matter.
    `is_awaited` says whether mail may have to wait for the account's rate. The other members send through these direct
    users, because a small limit divides badly.
    """
    counts = [] if connections_max is None else [connections_max]
    for limit in limits:
        if limit.is_quota:
            continue
        if limit.count > SMALL_MPS * limit.period_s:
            counts.append(limit.count // (limit.period_s * PART_MIN_MPS))
        else:
            counts.append(1 if is_awaited else min(limit.count, USERS_BESIDE_UNLIMITED))
    return min(counts, default=None)


def find_group(hop: Hop, rules: Sequence[RouteRule]) -> str:
    """Return the id of the host whose direct users `hop` has too. The last route with that host decides.

    A member that uses all hosts of a route chooses among them as a single node would.
    """
    via = next((rule.via for rule in reversed(rules) if hop.name in rule.via), (hop.name,))
    return Hop(hop.kind, via[via.index(hop.name) // GROUP_MAX * GROUP_MAX]).id


def rank_users(hop_id: str, machines: Mapping[str, str]) -> list[str]:
    """Return the members that could use an account, in the order in which they become its users.

    `machines` has the machine of each, by node id. A machine gets a second user only when all have one. The order
    differs from one account to the next, and a member that joins or leaves does not change that of the others
    (rendezvous hashing, Thaler and Ravishankar, 1998).
    """
    workers: dict[str, list[str]] = {}
    for node_id in sorted(machines, key=lambda node_id: _hash(hop_id, node_id)):
        workers.setdefault(machines[node_id], []).append(node_id)
    places = {}
    for machine, node_ids in workers.items():
        for turn, node_id in enumerate(node_ids):
            places[node_id] = (turn, _hash(hop_id, machine))
    return sorted(places, key=places.__getitem__)


def rank_learners(uses: Mapping[str, LimitUse]) -> list[str]:
    """Rank the members that a host has throttled, to choose the one that sends to it for the whole cluster.

    `uses` has their reports, by node id. The busiest member comes first, because it knows the rate best. The list is
    empty unless the rate is small, and applies to the whole account instead of to each address.
    """
    is_small = sum(use.rate_micro for use in uses.values()) <= SMALL_MPS * MICRO
    if not (is_small and any(use.is_of_account for use in uses.values())):
        return []
    counts = {node_id: max(use.accepted_most, default=0) for node_id, use in uses.items()}
    return sorted(counts, key=lambda node_id: (-counts[node_id], node_id))


def list_standby(node: NodeRecord) -> list[str]:
    """Return the hop ids of the accounts for which a member is on standby. It advertises no links to those."""
    return sorted(set(node.info.accounts).difference(link.hop for link in node.links))


@lru_cache(maxsize=16_384)
def _hash(hop_id: str, name: str) -> bytes:
    return hashlib.sha256(f"{hop_id} {name}".encode()).digest()[:8]
