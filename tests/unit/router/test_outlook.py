"""Forecasts within the rates and quotas of accounts."""

import pytest

from router.decision import Hop, HopKind
from router.explain.outlook import Account, ClassDemand, forecast_period
from router.explain.whatif import Hypothesis
from router.limits.limit import parse_limit
from router.limits.quota import Quota
from router.planning.topology import Arc
from router.terms import Terms

MAIN = Hop(HopKind.SMART_HOST, "main")
SPARE = Hop(HopKind.SMART_HOST, "spare")


def link(relay, hop, mps=10, *, measured=0, cost=0):
    return Arc(relay, hop, 1.0, mps * 1000, measured * 1000, terms=Terms(cost=cost))


@pytest.mark.parametrize(
    ("links", "factor", "delivered_mps"),
    [
        pytest.param([link(relay, MAIN, 20, measured=20) for relay in "abc"], 1, 20, id="the rate counts once"),
        pytest.param([link("a", MAIN)], 1, 20, id="an untried host takes its rate"),
        pytest.param([link("a", MAIN, 5, measured=5)], 1, 5, id="a slow host does not"),
        pytest.param([link("a", MAIN, measured=1)], 1, 10, id="light mail is no measure"),
        pytest.param([link("a", MAIN)], 2, 20, id="more speed does not lift the rate"),
    ],
)
def test_an_account_with_a_rate(links, factor, delivered_mps):
    hypothesis = Hypothesis(factors={MAIN: factor})
    (result,) = forecast_period([ClassDemand(links, {"a": 50})], {MAIN: Account(20)}, hypothesis, 60)
    assert result.delivered_mps == pytest.approx(delivered_mps)


@pytest.mark.parametrize(
    ("account", "urgent", "delivered_mps"),
    [(Account(9), None, [4, 1, 4]), (Account(9), 8, [0.5, 0.5, 8]), (Account(budget=90), None, [0.6, 0.1, 0.8])],
)
def test_classes_share_an_account(account, urgent, delivered_mps):
    classes = [ClassDemand([link("a", MAIN)], {"a": mps}, is_urgent=mps == urgent) for mps in (6, 1, 8)]
    results = forecast_period(classes, {MAIN: account}, Hypothesis(), 60)
    assert [result.delivered_mps for result in results] == pytest.approx(delivered_mps)


def test_a_backup_takes_over_at_its_own_rate_when_a_quota_runs_out():
    classes = [ClassDemand([link("a", MAIN), link("a", SPARE, cost=100)], {"a": 3})]
    (result,) = forecast_period(classes, {MAIN: Account(budget=30), SPARE: Account(1, 40)}, Hypothesis(), 100)
    assert [(item.delivered_mps, item.runs_out_s) for item in result.exits] == [(pytest.approx(0.3), 10), (0.4, 50)]


@pytest.mark.parametrize(("standby", "delivered_mps"), [(("b", "c"), 2), (("b",), 0)])
def test_a_member_on_standby_replaces_a_direct_user(standby, delivered_mps):
    classes = [ClassDemand([link("a", MAIN)], {"c": 3})]
    (result,) = forecast_period(classes, {MAIN: Account(2, standby=standby)}, Hypothesis(frozenset("ab")), 60)
    assert result.delivered_mps == delivered_mps


@pytest.mark.parametrize(
    ("limit", "budget"), [("100/day", 70), ("100/hour", 70), ("100/15 minutes", 370), ("100/calendar hour", 170)]
)
def test_what_a_quota_allows_in_the_next_hour(limit, budget):
    quota = Quota("key", parse_limit(limit), "a")
    quota.used = 30
    assert quota.estimate_budget(1800, 3600) == budget
