"""Decides when a node takes over the history of a member whose queue is in the same database, and which is gone."""

import asyncio
import contextlib

import structlog

from gossip.status import MemberState
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.node.parts import Parts

log = structlog.get_logger()

AWAY = (MemberState.LEFT, MemberState.UNREACHABLE, MemberState.REVOKED)
LOOK_S = 2.0
AWAY_S = 900.0
"""The history of a member that was not forgotten is taken after this time. A restart should not move it."""
JOINING_S = 20.0
"""How long a node that has not found its cluster waits, because the dead nodes may be members that start too."""
AGAIN_S = 60.0
"""The time after which an emptied history is looked at again. A takeover of waiting mail may have added to it."""
PAUSE_S = 0.05
"""The pause between two steps, which leaves the database to new mail."""


async def inherit_histories(node: Parts) -> None:
    """Move the histories of the dead nodes that are no members any more, or have long been away, until cancelled."""
    due_at: dict[str, float] = {}
    while True:
        await asyncio.sleep(LOOK_S)
        due_at = {relay: due_at.get(relay, 0.0) for relay in _list_gone(node)}
        for relay in [relay for relay, at in due_at.items() if at <= node.world.now()]:
            with contextlib.suppress(StoreError):  # the store reports its own trouble
                if await _inherit(node, relay):
                    # Event queue.history_inherited: This node has taken over the history of a node that is gone.
                    log.info("queue.history_inherited", relay=relay)
            due_at[relay] = node.world.now() + AGAIN_S


async def _inherit(node: Parts, relay: str) -> bool:
    """Move the history of a node while this node does not drain. Return True if there was any."""
    has_moved = False
    while not node.overrides.draining and await node.store.inherit_history(relay):
        has_moved = True
        await asyncio.sleep(PAUSE_S)
    return has_moved


def _list_gone(node: Parts) -> list[str]:
    """Return the queues whose history this node should take."""
    dead = node.store.list_dead_relays()
    if not dead or (node.gossip.joining and node.gossip.standing().age_s < JOINING_S):
        return []
    members = node.gossip.members()
    expected = {member.name for member in members if member.state not in AWAY or member.since_s < AWAY_S}
    return [relay for relay in dead if expected.isdisjoint((relay, f"{relay}-1"))]  # worker 1's queue has no number
