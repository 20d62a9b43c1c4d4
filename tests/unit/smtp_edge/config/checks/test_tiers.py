"""How `share` and `overflow_after_s` are checked, compared between nodes, and passed on to workers and new nodes."""

import math
from typing import Any

import pytest

from smtp_edge.config.checks.configuration import find_problems, find_warnings
from smtp_edge.config.diff import compare
from smtp_edge.config.digests import digest_sections
from smtp_edge.config.routes import build_table
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import SectionError, parse_section
from smtp_edge.config.workers import list_workers
from smtp_edge.setup.enrollment.inheritance import plan_inheritance

DEAR, WARM, ELSEWHERE = {"cost": 10}, {"cost": 10, "share": 0.05}, {"elsewhere": True}


def build_raw(*hosts: dict[str, Any], **route: Any) -> dict[str, Any]:
    """Return a parsed node.toml with the hosts h0, h1 and so on, and a route that has all of them."""
    named = [{"name": f"h{number}", "host": f"h{number}.example", **host} for number, host in enumerate(hosts)]
    return {"node": {"name": "a"}, "smart_host": named, "route": [{"via": [it["name"] for it in named], **route}]}


def load(*hosts: dict[str, Any], **route: Any) -> Settings:
    return parse_section(Settings, build_raw(*hosts, **route))


def list_errors(*shares: float, **route: Any) -> list[str]:
    return list(map(str, find_problems(load(*({"share": share} for share in shares), **route), files=False)))


def test_the_shares_of_a_route_may_not_exceed_all_of_its_mail() -> None:
    assert list_errors(0.7, 0, 0.4) == [
        "route[0].via: the shares of the hosts of route default add up to 1.1 (h0 0.7, h2 0.4); lower them to 1 in all"
    ]


@pytest.mark.parametrize("shares", [(0.1, 0.2, 0.7), (0.33, 0.56, 0.11), (1, 0)])
def test_shares_may_add_up_to_exactly_one(shares: tuple[float, ...]) -> None:
    assert list_errors(*shares) == []


@pytest.mark.parametrize("via", [["h0"], ["h0", "h0"], ["mx", "h0", "h1"]])
def test_only_the_hosts_that_divide_the_mail_of_a_route_count(via: list[str]) -> None:
    assert list_errors(0.7, 0.7, via=via) == []


@pytest.mark.parametrize("value", [math.nan, math.inf, -0.1, 1e6])
def test_numbers_out_of_bounds_are_refused(value: float) -> None:
    with pytest.raises(SectionError) as raised:
        load({"share": value}, overflow_after_s=value)
    assert [problem.key for problem in raised.value.problems] == ["smart_host[0].share", "route[0].overflow_after_s"]


@pytest.mark.parametrize(
    ("second", "route", "said"),
    [
        (WARM, {"overflow_after_s": 60}, ""),
        ({"backup": True, "share": 0.05}, {}, ""),
        (ELSEWHERE, {"overflow_after_s": 60}, ""),
        (WARM | ELSEWHERE, {}, "smart host h1: share has no effect with `elsewhere`"),
        (WARM, {"via": ["h1"]}, "smart host h1: share has no effect: no route"),
        (WARM, {"via": ["mx", "h0", "h1"]}, "smart host h1: share has no effect: no route"),
        (DEAR, {"via": ["mx", "h0", "h1"], "overflow_after_s": 60}, "no effect: the route delivers directly"),
        (DEAR, {"priority": "high", "overflow_after_s": 60}, "no effect: mail of high priority does not wait"),
        ({}, {"overflow_after_s": 0}, "route default: overflow_after_s has no effect: the route's hosts do not differ"),
        ({"cost": 100}, {"overflow_after_s": 60}, "do not differ"),
        (DEAR | {"backup": True}, {"overflow_after_s": 60}, "do not differ"),
    ],
)
def test_a_key_without_effect_gets_a_warning(second: dict[str, Any], route: dict[str, Any], said: str) -> None:
    warnings = [text for text in find_warnings(load({}, second, **route)) if "no effect" in text]
    assert [said in text for text in warnings] == ([True] if said else [])


def test_the_digests_change_only_if_the_keys_are_set() -> None:
    plain, changed = load({}, DEAR), load({}, WARM, overflow_after_s=60)
    as_in_earlier_releases = "smart_host h1=3ff577a2", "83bd6fc8c46e8a58"
    assert (digest_sections(plain, direct=False)[-1], build_table(plain).digest()) == as_in_earlier_releases
    assert {digest_sections(changed, direct=False)[-1], build_table(changed).digest()}.isdisjoint(
        as_in_earlier_releases
    )


def test_share_and_overflow_time_change_without_a_restart() -> None:
    changes = compare(load({}, DEAR), load({}, WARM, overflow_after_s=60))
    assert (changes.live, changes.restart) == (("smart_host[h1].share", "route[default].overflow_after_s"), ())


def test_workers_and_new_nodes_get_both_keys_whole() -> None:
    raw = build_raw({}, WARM, overflow_after_s=60)
    inherited = parse_section(Settings, {"node": {"name": "b", "workers": 2}, **plan_inheritance(raw).shared})
    for worker in list_workers(2):
        settings = worker.derive(inherited)
        assert (settings.smart_host[1].share, settings.route[0].overflow_after_s) == (0.05, 60)
