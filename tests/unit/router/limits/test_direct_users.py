"""The direct users of an account follow from its limits and the list of members alone."""

from collections import Counter

import pytest

from router.limits.direct_users import count_users, rank_users
from router.limits.limit import parse_limit

RELAYS = {f"relay{number}": f"machine{number}" for number in range(20)}


@pytest.mark.parametrize(
    ("limits", "connections_max", "count"),
    [
        ([], None, None),
        (["50000/day"], None, None),
        (["14/second"], None, 3),
        (["30/minute"], 3, 3),
        (["2/second"], None, 2),
        (["200/second"], None, 20),
        (["200/second"], 4, 4),
        (["200/second", "600/minute"], None, 3),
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
