"""How many recipients the limits of a host allow in the next transaction, and how many turns that costs."""

import pytest

from router.limits.learned import LearnedRate
from router.limits.limit import Demand, parse_limit
from router.limits.limiter import Limiter
from router.limits.pace import Pace
from router.limits.quota import Quota


def build_limiter(*texts, recipients_max=0, used=0):
    limits = list(map(parse_limit, texts))
    limiter = Limiter("host:a", [Pace("", limit) for limit in limits if not limit.is_quota])
    limiter.quotas = [Quota("", limit, "node") for limit in limits if limit.is_quota]
    limiter.recipients_max = recipients_max
    for quota in limiter.quotas:
        quota.end(used, 0.0, sent=True)
    return limiter


@pytest.mark.parametrize(
    ("left", "recipients_max", "demand", "part"),
    [
        (280, 0, Demand(400), 250),
        (280, 50, Demand(400), 50),
        (280, 0, Demand(280), 280),
        (280, 0, Demand(280, is_rest=True), 250),
        (60, 0, Demand(400), 30),
        (59, 0, Demand(400), 0),
        (40, 10, Demand(400), 10),
        (39, 10, Demand(400), 0),
        (35, 0, Demand(5, is_rest=True), 5),
        (34, 0, Demand(5, is_rest=True), 0),
        (1, 0, Demand(1), 1),
    ],
)
def test_a_divided_message_leaves_the_last_tenth_of_a_quota(left, recipients_max, demand, part):
    limiter = build_limiter("300 recipients/day", recipients_max=recipients_max, used=300 - left)
    assert (limiter.count_recipients(demand) if limiter.admits(demand, 0.0) else 0) == part
    assert limiter.lacks_quota(demand, 0.0) == (part == 0)


def test_an_api_that_reads_the_header_waits_for_room_for_the_whole_message():
    limiter = build_limiter("300 recipients/day", used=100)
    limiter.may_divide = False
    assert limiter.lacks_quota(Demand(250), 0.0)


@pytest.mark.parametrize(
    ("limits", "recipients_max", "part", "turns"),
    [
        (["14 recipients/second"], 100, 100, 100),
        (["14 recipients/second"], 0, 50, 50),
        (["30/minute", "10000 recipients/day"], 500, 500, 1),
        (["1/second", "10 recipients/second"], 50, 50, 5),
        ([], 0, 600, 1),
    ],
)
def test_a_turn_costs_what_it_takes_of_the_rate(limits, recipients_max, part, turns):
    limiter = build_limiter(*limits, recipients_max=recipients_max)
    assert (limiter.count_recipients(Demand(600)), limiter.count_cost(600)) == (part, turns)


def test_recipients_whom_the_host_leaves_out_cost_nothing():
    limiter = build_limiter("10 recipients/second", "300 recipients/day")
    limiter.begin(0.0, 50)
    limiter.give_back(40, 0.1)
    assert (round(limiter.next_at), limiter.quotas[0].pending) == (1, 10)


@pytest.mark.parametrize(("rate", "gap_s"), [(10, 5), (0.5, 20), (0.02, 50)])
def test_a_learned_rate_closes_a_host_for_20_seconds_or_one_recipient(rate, gap_s):
    learned = LearnedRate()
    learned.rate = rate
    learned.begin(0.0, 0.0, 50)
    assert round(learned.next_at) == gap_s
