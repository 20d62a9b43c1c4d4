"""The direct users of an account follow from its limits and the list of members alone."""

from __future__ import annotations

from collections import Counter

import pytest

from gossip.linkstate import LimitUse
from router.decision import Hop
from router.limits.direct_users import count_users, find_group, rank_learners, rank_users
from router.limits.limit import parse_limit
from router.policy import RouteRule

RELAYS = {f"relay{number}": f"machine{number}" for number in range(20)}


@pytest.mark.parametrize(
    ("limits", "connections_max", "count"),
    [
        ([], None, None),
        (["50000/day"], None, None),
        (["50/second"], None, 1),
        (["30/minute"], 3, 1),
        (["51/second"], None, 5),
        (["200/second"], None, 20),
        (["200/second"], 4, 4),
        (["200/second", "600/minute"], None, 1),
        ([], 1, 1),
    ],
)
def test_the_tightest_limit_decides_how_many_users_there_are(limits, connections_max, count):
    assert count_users(map(parse_limit, limits), connections_max) == count


def test_every_machine_has_a_user_before_any_has_two():
    machines = {f"{machine}-{worker}": machine for machine in "abc" for worker in range(8)}
    ranked = [machines[node_id] for node_id in rank_users("host:ses", machines)]
    assert sorted(ranked[:3]) == sorted(ranked[3:6]) == ["a", "b", "c"]


def test_a_user_that_leaves_changes_no_other():
    first, *rest = rank_users("host:ses", RELAYS)
    assert rank_users("host:ses", {name: machine for name, machine in RELAYS.items() if name != first}) == rest


def test_many_accounts_are_spread_over_the_members():
    first_users = Counter(rank_users(f"host:account{number}", RELAYS)[0] for number in range(200))
    assert first_users.keys() == RELAYS.keys()


def test_three_hosts_of_a_route_have_the_same_users():
    rules = [RouteRule("default", ("*",), tuple("abcde"))]
    groups = [find_group(Hop.parse(f"host:{name}"), rules) for name in "abcdex"]
    assert groups == [f"host:{name}" for name in "aaaddx"]


@pytest.mark.parametrize(("rate_mps", "is_of_account", "users"), [(25, True, "ba"), (26, True, ""), (25, False, "")])
def test_the_busiest_member_is_the_user_of_a_small_learned_rate(rate_mps, is_of_account, users):
    uses = {
        "a": LimitUse("key", rate_micro=rate_mps * 10**6, accepted_most=(1, 2), is_of_account=is_of_account),
        "b": LimitUse("key", rate_micro=rate_mps * 10**6, accepted_most=(1, 30)),
    }
    assert rank_learners(uses) == list(users)
