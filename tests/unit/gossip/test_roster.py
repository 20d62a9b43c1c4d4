"""Members stay until they leave or are forgotten, and every node keeps such an order: real machines in virtual time."""

import dataclasses

import pytest

from gossip.linkstate import Forgotten, Kind, NodeId, WaitingMail
from gossip.protocol.member_view import MemberView
from gossip.protocol.notices import REMOVALS_MAX
from gossip.protocol.roster import ABSENT_MAX, KnownMember
from gossip.settings import GossipSettings
from gossip.status import MemberState
from gossip.wire.payloads import NOTICES_MAX
from smtp_edge.simulation import GossipWorld

EXPIRED_S = 130.0
"""By this time, the records of a dead node have expired in these worlds."""


def build(count: int) -> GossipWorld:
    world = GossipWorld.fresh(count, settings=GossipSettings(refresh_s=20.0))
    run(world, 15)
    return world


def run(world: GossipWorld, duration_s: float) -> None:
    """Let time pass. The running nodes update their rosters every ten seconds, as a service does when it saves."""
    for _ in range(round(duration_s / 10)):
        world.run(10)
        for node in world.alive():
            world.by_id[node].machine.update_roster(world.now, world.wall(world.by_id[node]))


def states(world: GossipWorld, member: NodeId) -> set[MemberState | None]:
    """Return the states in which the other running nodes list a member. None stands for a list without it."""
    found = set[MemberState | None]()
    for node in (world.by_id[node] for node in world.alive() if node != member):
        members = MemberView(node.node_id, node.machine, world.now).members(world.now, world.wall(node))
        found.add(next((it.state for it in members if it.node_id == member), None))
    return found


def forget(world: GossipWorld, member: NodeId, *, at: NodeId) -> None:
    world.apply(world.by_id[at], lambda now, wall: world.by_id[at].machine.forget(member, now, wall))
    run(world, 10)


def test_a_dead_member_stays_after_its_records_and_a_restart_of_every_node() -> None:
    world = build(3)
    a, b, dead = world.nodes
    world.kill(dead)
    run(world, EXPIRED_S)
    for node in (a, b):
        world.kill(node)
        world.restart(node)
    run(world, 10)
    assert world.database(a).info(dead) is None
    assert states(world, dead) == {MemberState.UNREACHABLE}


def test_an_order_outlives_its_giver_and_reaches_a_node_that_was_off() -> None:
    world = build(4)
    giver, heir, off, dead = world.nodes
    world.kill(off)
    world.kill(dead)
    run(world, 10)
    forget(world, dead, at=giver)
    world.kill(giver)
    run(world, EXPIRED_S)
    world.kill(heir)
    world.restart(heir)
    world.restart(off, advertises=False)
    world._begin(world.by_id[off], 2)
    run(world, 20)
    assert states(world, dead) == {None}
    assert states(world, giver) == {MemberState.UNREACHABLE}


def test_an_order_covers_a_run_of_the_member_that_its_giver_has_missed() -> None:
    world = build(3)
    giver, _, dead = world.nodes
    world.kill(giver)
    world.kill(dead)
    world.restart(dead)
    run(world, 20)
    world.kill(dead)
    run(world, EXPIRED_S)
    world.restart(giver, advertises=False)
    world._begin(world.by_id[giver], 0)
    run(world, 20)
    forget(world, dead, at=giver)
    assert states(world, dead) == {None}


@pytest.mark.slow
def test_a_member_that_was_forgotten_while_it_ran_is_missed_when_it_dies_later() -> None:
    world = build(12)
    run(world, 30)
    member, *others = world.nodes
    forget(world, member, at=next(node for node in others if node not in world.by_id[member].machine.peers()))
    world.kill(member)
    run(world, 20)
    assert states(world, member) == {MemberState.UNREACHABLE}


def test_a_member_with_a_slow_clock_ends_the_order_by_its_return() -> None:
    world = build(3)
    giver, _, late = world.nodes
    world.kill(late)
    run(world, 10)
    forget(world, late, at=giver)
    world.restart(late, wall_offset_s=-3000)
    run(world, 60)
    world.kill(late)
    run(world, 20)
    assert states(world, late) == {MemberState.UNREACHABLE}


def test_a_member_that_was_drained_and_stopped_goes_and_one_that_was_only_stopped_stays() -> None:
    world = build(4)
    first, off, drained, stopped = world.nodes
    world.kill(off)
    info = world.database(drained).info(drained)
    assert info is not None
    world.publish(drained, Kind.NODE, [dataclasses.replace(info, draining=True)])
    run(world, 10)
    world.stop(drained)
    world.stop(stopped)
    run(world, EXPIRED_S)
    assert states(world, stopped) == {MemberState.LEFT}
    world.restart(off)
    run(world, 40)
    assert states(world, drained) == {None}
    assert world.by_id[first].machine.notices.list_forgotten() == [], "only an operator gives up a member's mail"


def test_a_member_that_was_stopped_in_the_middle_of_a_drain_stays() -> None:
    world = build(3)
    member = world.nodes[-1]
    world.publish(member, Kind.NODE, [dataclasses.replace(world.database(member).info(member), draining=True)])
    run(world, 10)
    node = world.by_id[member]
    world.apply(node, lambda now, wall: node.machine.leave((WaitingMail("default", 3, 1),), now, wall))
    world.kill(member)
    run(world, EXPIRED_S)
    assert states(world, member) == {MemberState.LEFT}


def test_absent_members_and_removals_are_bounded_and_the_newest_stay() -> None:
    world = build(2)
    one, other = (world.by_id[node] for node in world.nodes)
    ids = [NodeId(f"{number:032x}") for number in range(ABSENT_MAX + REMOVALS_MAX + 20)]
    absent, removed = ids[: ABSENT_MAX + 10], ids[ABSENT_MAX + 10 :]
    one.machine.roster.by_node |= {node: KnownMember("old", 1, False, at, ()) for at, node in enumerate(absent)}
    removals = [Forgotten(node, epoch) for epoch, node in enumerate(removed)]
    world.apply(one, lambda now, wall: one.machine.remove(removals, now, wall))
    run(world, 10)
    assert list(one.machine.roster.list_absent()) == absent[10:]
    assert list(one.machine.notices.removals) == removed[10:]
    assert list(other.machine.notices.removals) == removed[-NOTICES_MAX:]
