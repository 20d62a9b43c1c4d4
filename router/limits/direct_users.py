"""Names the members that connect to an account with limits. The others send its mail through them.

A rate of 14 messages a second cannot be divided among 50 members, and nor can 3 connections. So an account has only as
many *direct users* as its limits suit. Each member computes them from the gossip database, without an election. If two
members disagree for a moment, the account has one user more or less, and its limits are divided all the same.
"""

import hashlib
from collections.abc import Iterable, Mapping
from functools import lru_cache

from gossip.linkstate import NodeRecord
from router.limits.limit import Limit

USERS_USUAL = 3
"""A rate has this many users if it allows each of them a message, so that a failure leaves users that are ready."""
PART_MIN_MPS = 10
"""A rate has more users only if each gets this many messages a second. With a higher value, more mail is passed on."""


def count_users(limits: Iterable[Limit], connections_max: int | None) -> int | None:
    """Return how many nodes should connect to a provider's account themselves, or None if any number may.

    Small limits cannot be divided among many nodes. A rate gets `USERS_USUAL` nodes if it allows each a message, and
    more only if each gets `PART_MIN_MPS` messages a second. Each node also needs one of the `connections_max`
    connections that the whole cluster may open. Quotas do not matter.
    """
    counts = [] if connections_max is None else [connections_max]
    for limit in limits:
        if not limit.is_quota:
            with_large_parts = limit.count // (limit.period_s * PART_MIN_MPS)
            counts.append(max(with_large_parts, min(limit.count, USERS_USUAL)))
    return min(counts, default=None)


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


def list_standby(node: NodeRecord) -> list[str]:
    """Return the hop ids of the accounts for which a member is on standby. It advertises no links to those."""
    return sorted(set(node.info.accounts).difference(link.hop for link in node.links))


@lru_cache(maxsize=16_384)
def _hash(hop_id: str, name: str) -> bytes:
    return hashlib.sha256(f"{hop_id} {name}".encode()).digest()[:8]
