"""The router's terms and the ids of next hops, as people get to read them."""

import pytest

from router.decision import Rule
from router.waiting import Obstacle
from smtp_edge.admin.wording import (
    RULES,
    describe_backlog,
    describe_overflow,
    describe_tiers,
    reword_routing,
    round_duration,
)
from smtpmesh.admin.v1 import admin_pb2 as pb


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("largest gain", "mail leaves the cluster soonest through it"),
        ("planned share of a relay; 14/second", "it is next in turn; 14/second"),
        ("hold: no slot, 3 before it", "all its next hops are busy, 3 before it"),
        ("hold: its MX hosts throttle this relay", "its MX hosts throttle this relay"),
        ("backs off from host:a.example for 3 s, peer:12ab for 1 s", "backs off from a.example for 3 s, mx2 for 1 s"),
        ("trial of a new campaign", "trial of a new campaign"),
        ("451 localhost:25 or smart-host:25 is busy", "451 localhost:25 or smart-host:25 is busy"),
        ("450 unknown host:example.org", "450 unknown host:example.org"),
        ("host:a said: 451 4.4.0 peer:12ab hung up", "a said: 451 4.4.0 peer:12ab hung up"),
    ],
)
def test_routing_terms_become_plain_words_and_other_text_stays(text: str, shown: str) -> None:
    assert reword_routing(text, {"12ab": "mx2"}) == shown


def test_the_sentences_belong_to_rules_that_the_router_has_and_cover_them() -> None:
    rules = {*Rule, *Obstacle}
    assert rules - RULES.keys() == {  # these are plain words already
        *(Rule.TO_FALLBACK, Rule.TO_PARTNER),
        *(Obstacle.OVER_RATE, Obstacle.TOO_MANY_HOPS, Obstacle.SET_ASIDE),
        *(Obstacle.ROUTE_POLICY, Obstacle.CARRIED_POLICY, Obstacle.SUSPENDED, Obstacle.OBJECTING_EXIT_DOWN),
        *(Obstacle.LOOKING_UP, Obstacle.SITE_BUSY, Obstacle.SITE_THROTTLED, Obstacle.SITE_EXHAUSTED),
        *(Rule.NAMED, Obstacle.IN_DOUBT, Obstacle.NAMED_HOP_DOWN, Obstacle.NAMED_HOP_BARRED),
        *(Obstacle.ADDRESS_BLOCKED, Obstacle.EXIT_BARRED, Obstacle.DECLINED, Obstacle.BREACH),
        *(Obstacle.UNDECIDED, Obstacle.ALL_AVOIDED, Obstacle.LINE_FULL, Obstacle.ONWARD_LINE_FULL),
    }
    assert RULES.keys() - rules == {
        "planned share of a relay",
        "largest gain",
        "hold: no gain",
    }  # of earlier releases


@pytest.mark.parametrize(
    ("seconds", "shown"),
    [
        (0, "less than a minute"),
        (44, "less than a minute"),
        (45, "about 1 minute"),
        (500, "about 10 minutes"),
        (700, "about 10 minutes"),
        (2600, "about 30 minutes"),
        (2800, "about 1 hour"),
        (17_000, "about 5 hours"),
        (200_000, "about 2 days"),
    ],
)
def test_an_estimate_is_rounded_to_a_coarse_step(seconds: float, shown: str) -> None:
    assert round_duration(seconds) == shown


WAITS = "mail waits for room at a, example.org; "
THROUGH = "the cluster's present backlog of 6000 will be through in about 5 minutes"


@pytest.mark.parametrize(
    ("verdict", "count", "mps", "shown"),
    [
        ("no-room", 6000, 20, WAITS + THROUGH),
        ("no-room", 6000, 0, WAITS + "too little is being delivered for an estimate"),
        ("no-room", 6000, 0.67, WAITS + "too little is being delivered for an estimate"),
        ("no-room", 0, 20, "new mail would wait for room at a, example.org"),
        ("chosen", 6000, 20, THROUGH),
        ("chosen", 30, 20, ""),
        ("chosen", 6000, 0, ""),
        ("edge-down", 6000, 20, ""),  # the average outlasts the host by some seconds
    ],
)
def test_a_backlog_has_an_estimate_only_while_it_moves(verdict: str, count: int, mps: float, shown: str) -> None:
    awaited = ["host:a", "mx:example.org"] if verdict == "no-room" else []
    route = pb.RouteEntry(awaited=awaited, cluster_backlog=count, cluster_mps=mps, next_hops=[{"verdict": verdict}])
    route.backlog = count
    assert describe_backlog(route) == shown


def test_a_relay_without_mail_of_a_class_does_not_say_that_mail_waits() -> None:
    route = pb.RouteEntry(awaited=["host:a"], cluster_backlog=1)
    assert describe_backlog(route) == "new mail would wait for room at a"


def build_tiered(states: str, after_s: float = 3, wait_s: float = 0) -> pb.RouteEntry:
    """Return a route whose hosts a, b, c and d have the costs 0, 5, 10 and 100, as far as `states` names them."""
    route = pb.RouteEntry(overflow_after_s=after_s)
    for state, name, cost in zip(states.split(), "abcd", (0, 5, 10, 100), strict=False):
        route.tiers.add(cost=cost, exits=[f"host:{name}"], state=state, wait_s=wait_s if state == "first" else 0)
    return route


def test_tiers_are_listed_with_their_hosts_and_states() -> None:
    assert describe_tiers(build_tiered("out first overflow standby")) == (
        "tier 1 (a; cost 0) takes no mail now; tier 2 (b; cost 5) is in use; tier 3 (c; cost 10) takes overflow; "
        "tier 4 (d; backup) stands by"
    )


def test_a_single_tier_is_not_mentioned_but_a_share_is() -> None:
    route = build_tiered("first")
    route.next_hops.add(label="b")
    assert describe_tiers(route) == ""
    route.next_hops.add(label="a", share_min=0.07)
    assert describe_tiers(route) == "a gets at least 7%"


@pytest.mark.parametrize(
    ("states", "after_s", "wait_s", "shown"),
    [
        ("", 0, 0, ""),
        ("first", 3, 9, ""),
        ("first out out standby", 3, 9, ""),
        ("first standby", 0.5, 0.2, "2 when it would wait longer than 0.5 s"),
        ("first out standby", 3600, 600, "3 when it would wait longer than 60 min; now it would wait 10 min"),
        ("first standby", 0, 0, "2 when tier 1 is busy"),
        ("out first overflow", 3, 12, "3 now: it would wait longer than 3 s for tier 2"),
        ("first overflow overflow", 0, 12, "2 and 3 now: tier 1 is busy, and this mail does not wait for it"),
    ],
)
def test_the_description_says_when_and_why_mail_overflows(
    states: str, after_s: float, wait_s: float, shown: str
) -> None:
    assert describe_overflow(build_tiered(states, after_s, wait_s)) == (shown and f"mail overflows to tier {shown}")


def test_pinned_mail_does_not_overflow() -> None:
    route = build_tiered("first standby")
    route.pinned_to = "host:a"
    assert describe_overflow(route) == ""
