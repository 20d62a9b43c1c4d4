"""What `check-config` says about routes that never match, and about accounts that others can choose."""

from typing import Any

import pytest

from router.policy import RouteTable, Submission
from smtp_edge.config.checks.routes import find_problems, find_warnings
from smtp_edge.config.routes import build_table
from smtp_edge.config.settings import Settings
from smtp_edge.core.queue.route_selectors import RouteSelectors
from smtp_edge.core.send.connection.addresses import compute_floor
from smtp_edge.core.send.tls.policy import Level
from tests.unit.smtp_edge.config.checks.route_settings import HOSTS, load

HOSTS += [{"name": "connector", "host": "c.example", "tls": "starttls", "certificate": "relay.crt"}]
CUSTOMER = {"senders": ["b.example"]}


@pytest.mark.parametrize(
    ("route", "listener", "warned"),
    [
        (CUSTOMER, {"auth_users": "users"}, True),
        (CUSTOMER, {"allow_networks": ["192.0.2.0/24"]}, True),
        (CUSTOMER, {"auth_users": "users", "senders": "senders", "relay_domains": ["example.org"]}, False),
        ({**CUSTOMER, "users": ["bea"]}, {"auth_users": "users"}, False),
        ({**CUSTOMER, "via": ["h"], "priority": "high"}, {"allow_networks": ["192.0.2.0/24"]}, False),
        ({"senders": ["<>"]}, {"auth_users": "users"}, False),
    ],
)
def test_an_account_that_others_can_choose_is_named(route: Any, listener: Any, warned: bool) -> None:
    said = list(find_warnings(load({"via": ["account"], **route}, {}, listener=[listener])))
    assert [text.startswith("route r0 is chosen by MAIL FROM alone") for text in said] == [True] * warned


@pytest.mark.parametrize(
    ("route", "taken"),
    [
        ({}, False),
        ({"domains": ["example.org"]}, True),
        ({"domains": ["example.org"], "via": ["h", "account"]}, False),
        ({"domains": ["example.org"], "via": ["connector"]}, False),
        ({"recipients": ["ann@"]}, False),
    ],
)
def test_strangers_choose_only_routes_that_sort_incoming_mail(route: Any, taken: bool) -> None:
    table = build_table(load({**CUSTOMER, **route}))
    found = table.find_rule("example.org", Submission("x@b.example", stranger=True), "ann@example.org")
    assert (found is not None) is taken


@pytest.mark.parametrize(
    ("route", "listener", "taken"),
    [
        ({"via": ["account"]}, {"allow_networks": ["192.0.2.0/24"]}, False),
        ({"via": ["account"]}, {"auth_users": "users"}, False),
        ({"via": ["account"]}, {}, True),
        ({"via": ["account"], "domains": ["example.org"]}, {"auth_users": "users"}, True),
        ({}, {"auth_users": "users"}, True),
    ],
)
def test_strangers_do_not_get_the_account_of_the_clients_of_a_listener(route: Any, listener: Any, taken: bool) -> None:
    settings = load(
        {"listeners": ["b"], **route}, listener=[{"name": "b", "relay_domains": ["example.org"], **listener}]
    )
    selectors = RouteSelectors(build_table(settings).rules)
    assert selectors.select("b") == ("r0",)
    assert selectors.select("b", stranger=True) == ("r0",) * taken


@pytest.mark.parametrize(
    ("route", "general", "warned"),
    [
        ({}, {}, True),
        ({}, {"via": ["account"]}, False),
        ({"via": ["h"]}, {"via": ["account"]}, False),
        ({"users": ["bea"]}, {}, False),
        ({"listeners": ["smtp"]}, {}, False),
    ],
)
def test_an_account_that_a_header_alone_selects_is_named(route: Any, general: Any, warned: bool) -> None:
    listener = {"name": "smtp", "auth_users": "users", "senders": "senders"}
    said = find_warnings(load({"headers": ["X-Account: b"], "via": ["account"], **route}, general, listener=[listener]))
    assert [text.startswith("route r0 is chosen by a header field alone") for text in said] == [True] * warned


def test_a_narrower_route_below_the_general_one_is_told_to_move_up() -> None:
    narrow = {"senders": ["news.example"]}
    assert "route r1 never matches *: route r0 matches it first; move r1 above r0" in find_warnings(load({}, narrow))
    assert not any("never matches" in text for text in find_warnings(load(narrow, {})))


def test_a_pattern_that_an_earlier_route_takes_is_named_in_any_spelling() -> None:
    routes = [{"domains": ["bücher.example"]}, {"domains": ["xn--bcher-kva.example"]}]
    routes += [{"recipients": ["Bob@a.example"]}, {"recipients": ["<bob@a.example>"]}, {}]
    assert list(find_warnings(load(*routes))) == [
        "route r1 never matches xn--bcher-kva.example: route r0 matches it first",
        "route r3 never matches <bob@a.example>: route r2 matches it first",
    ]


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        (
            load({"recipients": ["bob@a.example"], "domains": ["b.example"]}),
            "its domain is not in this route's domains",
        ),
        (load({"recipients": ["<>"]}), "never matches"),
        (load({"recipients": ["bob@a.example"], "via": ["mx"], "tls_min": "verified"}), "has one policy"),
        (load(domain=[{"name": "bücher.example"}, {"name": "xn--bcher-kva.example"}]), "is another spelling"),
        (load(domain=[{"name": ".a.example"}]), "is a pattern"),
    ],
)
def test_mistakes(settings: Settings, said: str) -> None:
    (problem,) = find_problems(settings)
    assert said in problem.text


def test_a_route_for_a_listener_that_this_node_lacks_is_named() -> None:
    said = list(find_warnings(load({"listeners": ["apps", "aps"]}, {}, listener=[{"name": "apps"}])))
    assert said == ["route r0 names the listener aps, which this node lacks; other nodes may have it"]


@pytest.mark.parametrize("condition", [CUSTOMER, {"users": ["bea"]}, {"listeners": ["in"]}, {"headers": ["X-A: b"]}])
@pytest.mark.parametrize("others", [["mx"], ["h"]])
def test_the_tls_min_of_a_direct_route_for_some_mail_is_enforced(condition: Any, others: list[str]) -> None:
    strict = {**condition, "domains": ["a.example"], "via": ["mx"], "tls_min": "verified"}
    settings = load(strict, {"via": others})
    table = build_table(settings)
    assert [compute_floor(table, domain) for domain in ("a.example", "b.example")] == [Level.VERIFIED, Level.NONE]
    warned = any("also applies to the mail of route r1" in text for text in find_warnings(settings))
    assert warned is (others == ["mx"])


def test_a_direct_route_for_some_mail_does_not_lift_the_policy_of_the_other_mail() -> None:
    strict = {"via": ["mx"], "tls_min": "encrypted", "require_tags": ["eu"], "forbid_tags": ["x"], "transit": False}
    table = build_table(load({**CUSTOMER, "via": ["mx"]}, strict))
    found = table.find_class("mx:a.example")
    assert found is not None
    assert found.policy == table.rules[1].policy


def test_direct_routes_for_different_domains_keep_their_own_policies() -> None:
    strict = {**CUSTOMER, "domains": ["a.example"], "via": ["mx"], "tls_min": "verified"}
    settings = load(strict, {"domains": ["a.example"]}, {"via": ["mx"]})
    assert compute_floor(build_table(settings), "b.example") is Level.NONE
    assert not list(find_warnings(settings))


@pytest.mark.parametrize("routes", [[{}], [CUSTOMER, {}], [{"recipients": ["ann@"]}]])
def test_a_domain_with_a_tls_demand_has_no_fallback_host(routes: list[dict[str, Any]]) -> None:
    tls = [
        {"domains": ["lax.bank.example"], "level": "opportunistic"},
        {"domains": ["*.bank.example", "bücher.example"], "level": "encrypted"},
        {"domains": ["late.bank.example"], "level": "none"},
    ]
    settings = load(*({**route, "via": ["mx", "h"]} for route in routes), tls=tls)
    table = RouteTable(build_table(settings).rules)  # as the router does on a reload
    domains = ["lax.bank.example", "a.bank.example", "late.bank.example", "xn--bcher-kva.example", "other.example"]
    classes = [table.find_class(f"mx:{domain}") for domain in domains]
    assert [found and found.fallbacks for found in classes] == [("host:h",), (), (), (), ("host:h",)]
