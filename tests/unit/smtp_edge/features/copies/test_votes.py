"""Machines vote on a takeover, and an owner and its keeper never both send."""

import itertools
import math

import pytest
from msgspec.structs import replace

from gossip.status import MembershipView
from smtp_edge.config.settings import QueueSettings
from smtp_edge.features.copies.states import AWAY_S, compute_lease_expiry
from smtp_edge.features.copies.votes import Electorate, list_scaled_down
from smtp_edge.simulation import HostReply, Mesh


def view(node, here, sees_dead, **facts) -> MembershipView:
    """Return what a worker sees. The first letter of a name is its machine."""
    others = [other for other in here if other != node]
    machines = {other: other[0] for other in (*here, *sees_dead)}
    heard_at, away_s = dict.fromkeys(others, 0.0), dict.fromkeys(sees_dead, AWAY_S)
    return MembershipView(len(machines), heard_at, away_s, machines=machines, own_machine=node[0], **facts)


def sends(node, here, sees_dead, *, alone=False, **facts) -> bool:
    return compute_lease_expiry(view(node, here, sees_dead, **facts), alone=alone) > 0


def takes_over(keeper, here, sees_dead, **facts) -> bool:
    membership = view(keeper, here, sees_dead, **facts)
    return Electorate.of(membership).has_majority(
        sees_dead[0], dict.fromkeys(membership.heard_at, True), membership, set()
    )


def list_splits():
    """Yield each partition of two to five machines with one or three workers each."""
    for count in range(2, 6):
        for sizes, first in itertools.product(itertools.product((1, 3), repeat=count), range(1, count)):
            workers = [[f"{name}{n}" for n in range(size)] for name, size in zip("abcde", sizes, strict=False)]
            yield list(itertools.chain(*workers[:first])), list(itertools.chain(*workers[first:]))


def test_in_any_partition_either_the_owner_or_the_keeper_sends() -> None:
    for left, right in list_splits():
        has_more_machines = len({name[0] for name in right}) > len({name[0] for name in left})
        assert takes_over(right[0], right, left) is has_more_machines
        assert sends(left[0], left, right) is not has_more_machines


def test_a_machine_does_not_vote_against_its_own_worker() -> None:
    assert not takes_over("b0", ["b0", "a1"], ["a0"])
    assert takes_over("b0", ["b0", "c0", "a1"], ["a0"])


def test_a_machine_does_not_vote_against_an_owner_that_one_of_its_workers_reaches() -> None:
    membership = view("b0", ["b0", "c0", "c1"], ["a0"])
    assert not Electorate.of(membership).has_majority("a0", {"c0": True, "c1": False}, membership, set())


def test_with_alone_the_last_machine_sends_and_its_workers_do_not_hide_that_it_is_cut_off() -> None:
    assert compute_lease_expiry(view("a0", ["a0", "a1"], ["b0", "c0"]), alone=True) == math.inf


@pytest.mark.parametrize(
    ("denying", "silent", "is_ruled_out"),
    [("a1", "", False), ("b1", "", False), ("c0", "c1", False), ("c0 c1", "a1 b1", True), ("c0 c1", "d0", False)],
)
def test_only_whole_third_machines_rule_out_a_takeover(denying: str, silent: str, is_ruled_out: bool) -> None:
    membership = view("a0", denying.split(), ["b0", *silent.split()])
    others = {*membership.heard_at, *membership.away_s}
    assert Electorate.of(membership).rules_out("b0", set(denying.split()), others) is is_ruled_out


def test_a_drained_worker_is_removed_only_if_its_machine_runs() -> None:
    stopped = frozenset({"a1", "b1", "c0", "c1"})
    membership = view("a0", ["b0"], [*stopped, "b2"], stopped=stopped | {"b2"}, drained=stopped)
    assert list_scaled_down(membership) == {"a1", "b1"}


def build(mesh: Mesh, **workers: int) -> None:
    """Give each machine two messages, which its host defers for the first ten seconds."""
    mesh.host("s1")
    for name, count in workers.items():
        mesh.relay(name, exits=["s1"], workers=count)
    mesh.answer("s1", HostReply(450))
    mesh.answer("s1", at=10)
    for name, number in itertools.product(workers, range(2)):
        mesh.send(name, f"old{number}@example.org", at=1)


QUICK = QueueSettings(copies=2, retry_first_s=2, retry_max_s=2, in_doubt_hold_s=6)


@pytest.mark.slow
def test_two_small_machines_take_over_from_a_large_one() -> None:
    with Mesh(queue=QUICK, sample_s=0) as mesh:
        build(mesh, a=3, b=1, c=1)
        mesh.kill("a", at=4)
        assert (mesh.run(30).delivered, mesh.doubled) == (6, 0)


@pytest.mark.slow
def test_the_last_of_three_machines_sends_after_a_reload_with_alone() -> None:
    with Mesh(queue=QUICK, sample_s=0) as mesh:
        build(mesh, a=1, b=1, c=1)
        mesh.kill("b", at=4)
        mesh.kill("c", at=4)
        assert mesh.run(20).delivered == 0
        relay = mesh.relays["a"]
        relay.reload(replace(relay.settings, queue=replace(relay.settings.queue, copies_takeover="alone")))
        assert mesh.run(25).delivered >= 2
        assert relay.read_disk() == []


@pytest.mark.slow
def test_a_node_that_needs_a_keeper_and_has_none_is_not_ready() -> None:
    with Mesh(queue=replace(QUICK, copies_missing="defer"), sample_s=0) as mesh:
        build(mesh, a=1, b=1)
        mesh.kill("b", at=4)
        mesh.restart("b", at=15)
        refusals = []

        async def ask(node) -> None:
            refusals.append(node.describe_refusal())

        for _ in range(2):
            mesh.run(14).relays["a"].order(ask)
        mesh.run(0.1)
        assert refusals == ["no other node is there to keep a copy (queue.copies_missing)", ""]


@pytest.mark.slow
@pytest.mark.parametrize("cut_through", [True, False])
def test_a_node_whose_only_keeper_is_stopped_stays_ready_if_it_can_pass_mail_on(cut_through: bool) -> None:
    with Mesh(queue=replace(QUICK, copies_missing="defer", cut_through=cut_through), sample_s=0) as mesh:
        build(mesh, a=1, b=1)
        mesh.stop("b", at=4)
        seen = []

        async def ask(node) -> None:
            seen.append((node.copies.feed.must_refuse_mail(), not node.describe_refusal()))

        mesh.run(20).relays["a"].order(ask)
        mesh.run(0.1)
        assert seen == [(True, cut_through)]
