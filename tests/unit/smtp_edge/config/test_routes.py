"""From the configuration to classes, exits and what listeners may promise."""

import dataclasses

import pytest
from msgspec.structs import replace

from gossip.linkstate import TlsLevel
from router.decision import Hop
from router.policy import RoutePolicy
from router.settings import RouterSettings
from router.terms import Terms
from smtp_edge.config.routes import (
    TRACE_ROOM_BYTES,
    build_exits,
    build_router_settings,
    build_table,
    find_classes,
    limit_sizes,
)
from smtp_edge.config.settings import ListenerSettings, NodeSettings, RouteSettings, Settings, SmartHostSettings
from smtp_edge.config.values.section import parse_section


def settings(**hosts: dict[str, object]) -> Settings:
    return Settings(
        node=NodeSettings(name="a"),
        listener=(ListenerSettings(size_bytes_max=200_000),),
        smart_host=tuple(
            parse_section(SmartHostSettings, {"name": name, "host": "x", **rest}) for name, rest in hosts.items()
        ),
        route=(
            RouteSettings(
                name="r", via=tuple(hosts), require_tags=("eu",), forbid_tags=("us",), tls_min="verified", transit=False
            ),
            RouteSettings(name="direct", domains=("direct.test",), via=("mx",)),
        ),
    )


@pytest.mark.parametrize(
    ("tls", "level"),
    [
        ("none", TlsLevel.NONE),
        ("opportunistic", TlsLevel.NONE),
        ("starttls", TlsLevel.VERIFIED),
        ("implicit", TlsLevel.VERIFIED),
    ],
)
def test_an_exit_promises_what_its_connections_cannot_do_without(tls: str, level: TlsLevel) -> None:
    (exit_hop,) = build_exits(settings(a={"tls": tls, "tags": ["eu", "a"], "size_bytes_max": 70_000, "reserve": 0.5}))
    assert dataclasses.replace(exit_hop.terms, address="") == Terms(("a", "eu"), level, 70_000, reserve=0.5)


def test_a_route_becomes_a_rule_with_its_policy_and_what_its_hosts_are() -> None:
    rule, direct = build_table(settings(a={"tags": ["eu"]}, b={})).rules
    assert rule.policy == RoutePolicy(("eu",), ("us",), TlsLevel.VERIFIED, False)
    assert [dataclasses.replace(terms, address="") for terms in rule.terms] == [Terms(("eu",)), Terms()]
    assert (direct.policy, direct.direct) == (RoutePolicy(), True)


def test_a_hop_that_is_back_wakes_large_and_small_mail_of_its_routes() -> None:
    table = build_table(settings(a={}, b={}))
    waiting = ["r", "r>70000", "rr", "mx:direct.test"]
    assert find_classes(table, Hop.parse("host:a"), waiting) == ("r", "r>70000")
    assert find_classes(table, Hop.parse("host:z"), waiting) == ()
    assert find_classes(table, Hop.parse("mx:other.test"), waiting) == ("mx:other.test",)
    assert find_classes(table, Hop.parse("peer:" + "a" * 32), waiting) == tuple(waiting)


def test_no_listener_takes_what_no_exit_takes() -> None:
    good = {"tags": ["eu"], "tls": "starttls"}
    limited = settings(a={**good, "size_bytes_max": 100_000})
    (unlimited,) = limit_sizes(limited.listener, build_table(limited))
    assert unlimited.size_bytes_max == 200_000  # direct delivery takes any size
    only = replace(limited, route=limited.route[:1])
    (listener,) = limit_sizes(only.listener, build_table(only))
    assert listener.size_bytes_max == 100_000 - TRACE_ROOM_BYTES


def test_without_a_router_section_the_constants_are_those_of_the_router() -> None:
    assert build_router_settings(settings()) == RouterSettings()
