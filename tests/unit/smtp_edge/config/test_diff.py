"""Two configurations are compared by the names of settings."""

from pathlib import Path
from typing import Any

import pytest

from smtp_edge.config.diff import ConfigurationDiff, compare, find_files, hold_back
from smtp_edge.config.routes import find_other_machines
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import parse_section

HOSTS = [{"name": "a", "host": "192.0.2.1"}, {"name": "b", "host": "192.0.2.2"}]
ROUTES = [{"name": "one", "domains": ["one.test"], "via": ["a"]}, {"name": "rest", "via": ["b"]}]


def build(**sections: Any) -> Settings:
    given = {"node": {"name": "mx1"}, "smart_host": HOSTS, "route": ROUTES, **sections}
    return parse_section(Settings, given)


@pytest.mark.parametrize(
    ("sections", "live", "restart"),
    [
        ({}, (), ()),
        ({"limits": {"hops_max": 20}}, ("limits.hops_max",), ()),
        ({"node": {"name": "mx1", "hostname": "mx1.test"}}, ("node.hostname",), ()),
        ({"node": {"name": "mx2", "data_dir": "else"}}, (), ("node.name", "node.data_dir")),
        ({"metrics": {"listen": "127.0.0.1:1"}, "log": {"level": "debug"}}, ("log.level",), ("metrics.listen",)),
        ({"mesh": {"listen": "127.0.0.1:1", "transit": False}}, ("mesh.transit",), ("mesh.listen",)),
        ({"access": [{"action": "reject", "helo": ["x"]}]}, ("access",), ()),
        ({"sink": [{"use": "x:Y"}]}, ("sink",), ()),
        ({"smart_host": [{**HOSTS[0], "port": 26}, HOSTS[1]]}, ("smart_host[a].port",), ()),
        (
            {"smart_host": [{"name": "c", "host": "192.0.2.3"}, HOSTS[0]]},
            ("smart_host[c] (new)", "smart_host[b] (gone)"),
            (),
        ),
        ({"route": ROUTES[::-1]}, ("route (order)",), ()),
        ({"smart_host": HOSTS[::-1]}, (), ()),
        ({"listener": [{"name": "smtp", "tls": "starttls"}]}, ("listener[smtp].tls",), ()),
        ({"listener": []}, ("listener[smtp] (gone)",), ()),
    ],
    ids=str,
)
def test_a_difference_has_the_name_of_its_setting(
    sections: dict[str, Any], live: tuple[str, ...], restart: tuple[str, ...]
) -> None:
    assert compare(build(), build(**sections)) == ConfigurationDiff(live, restart)


def test_changes_that_need_a_restart_are_held_back_and_reported_again() -> None:
    before = build()
    after = build(
        node={"name": "mx2", "zone": "z"}, mesh={"listen": "127.0.0.1:1", "transit": False}, router={"window_max": 3}
    )
    held = hold_back(before, after)
    assert compare(before, held) == ConfigurationDiff(("node.zone", "mesh.transit"), ())
    assert compare(held, after) == ConfigurationDiff((), ("node.name", "mesh.listen", "router.window_max"))


def test_every_file_is_found_under_the_name_of_its_setting() -> None:
    settings = build(
        listener=[{"name": "in", "certificate": "c", "key": "k", "auth_users": "u"}],
        smart_host=[{"name": "a", "host": "192.0.2.1", "password_file": "p"}],
        tls=[{"domains": ["x.test"], "level": "verified", "ca": "partner"}],
    )
    assert find_files(settings) == {
        "cluster.revocations": Path("revocations"),
        "cluster.ca": Path("ca.crt"),
        "cluster.certificate": Path("node.crt"),
        "cluster.key": Path("node.key"),
        "listener[in].certificate": Path("c"),
        "listener[in].key": Path("k"),
        "listener[in].auth_users": Path("u"),
        "smart_host[a].password_file": Path("p"),
        "tls[0].ca": Path("partner"),
    }


def test_a_host_elsewhere_is_another_machine_and_one_with_other_limits_is_not() -> None:
    moved = build(smart_host=[{**HOSTS[0], "port": 26}, {**HOSTS[1], "cost": 5, "connections_max": 3}])
    assert [hop.id for hop in find_other_machines(build(), moved)] == ["host:a"]


def test_a_host_with_another_login_is_measured_again() -> None:
    ann, bob = (build(smart_host=[{**HOSTS[0], "user": user, "password_file": "p"}, HOSTS[1]]) for user in "ab")
    assert [hop.id for hop in find_other_machines(ann, bob)] == ["host:a"]


def test_a_default_that_is_written_out_is_a_difference_where_that_changes_its_meaning() -> None:
    for_the_cluster = build(smart_host=[{**HOSTS[0], "connections_max": 20}, HOSTS[1]])
    assert compare(build(), for_the_cluster).live == ("smart_host[a].connections_max",)

    inherits = build(limits={"hops_max": 9}, listener=[{"limits": {}}])
    overrides = build(limits={"hops_max": 9}, listener=[{"limits": {"hops_max": 50}}])
    assert compare(inherits, overrides).live == ("listener[smtp].limits",)

    assert compare(build(), build(limits={"hops_max": 50}, queue={"copies": "auto"})) == ConfigurationDiff()
