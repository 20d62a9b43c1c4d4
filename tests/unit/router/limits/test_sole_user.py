"""One member sends for an account only while its rate, and nothing else, holds the mail back."""

import pytest

from gossip.linkstate import LimitUse
from router.limits.limit import parse_limit
from router.limits.sole_user import SoleUser


@pytest.mark.parametrize(
    ("limit", "percents", "demand", "users"),
    [
        pytest.param("14/second", (0, 90, 0), 5, ["b", "b"], id="the backlog of another member"),
        pytest.param("14/second", (30, 40, 30), 14, [None, "a"], id="equal parts with many turns"),
        pytest.param("30/minute", (30, 40, 30), 30, ["a", "a"], id="equal parts with few turns"),
        pytest.param("30/minute", (30, 40, 30), 12, [None, None], id="no backlog"),
        pytest.param("14/second", (0, 30, 0), 14, [None, None], id="the host is slow or fails"),
        pytest.param("14/second", (10, 80, 0), 14, ["b", "b"], id="the first member has a bad link"),
        pytest.param("51/second", (0, 90, 0), 51, [None, None], id="a high rate"),
    ],
)
def test_the_user_of_a_configured_rate_at_once_and_after_ten_seconds(limit, percents, demand, users):
    uses = {name: LimitUse("key", demand, accepted_percent=it) for name, it in zip("abc", percents, strict=True)}
    sole_user = SoleUser("c")
    for now, user in zip((0, 10), users, strict=True):
        sole_user.follow_configured(parse_limit(limit), uses, now, has_urgent_route=True)
        assert sole_user.find(now) == user
    assert sole_user.find(now=30) is None


@pytest.mark.parametrize(
    ("of_a", "is_throttled", "user"),
    [
        ({"is_of_account": True}, True, "b"),
        ({"is_of_account": True, "rate_micro": 51_000_000}, True, None),
        ({"is_of_account": True, "is_tester": True}, False, None),
        ({"is_tester": True}, True, "a"),
        ({}, True, None),
    ],
)
def test_the_user_of_a_learned_rate(of_a, is_throttled, user):
    uses = {"a": LimitUse("key", accepted_most=(1, 2), **of_a), "b": LimitUse("key", accepted_most=(1, 30))}
    sole_user = SoleUser("c")
    sole_user.follow_learned(uses, now=0, is_throttled=is_throttled)
    assert sole_user.find(now=1) == user


@pytest.mark.parametrize(("is_closed_here", "user"), [(False, None), (True, "a")])
def test_a_member_whose_mail_is_accepted_does_not_follow_one_whose_address_is_throttled(is_closed_here, user):
    uses = {
        "a": LimitUse("key", accepted_most=(30,), is_of_account=True, paused=True, is_tester=True),
        "c": LimitUse("key", accepted_most=(2,), paused=is_closed_here),
    }
    sole_user = SoleUser("c")
    sole_user.follow_learned(uses, now=0, is_throttled=True)
    assert sole_user.find(now=1) == user


def test_busy_members_keep_their_parts_if_no_mail_is_urgent():
    uses = dict.fromkeys("abc", LimitUse("key", demand=14, accepted_percent=30))
    sole_user = SoleUser("c")
    for now in (0, 60):
        sole_user.follow_configured(parse_limit("14/second"), uses, now, has_urgent_route=False)
    assert sole_user.find(now=60) is None
