"""The `[[site]]` sections, and routes with smart hosts after `mx`."""

from pathlib import Path

import pytest

from smtp_edge.config.load import load_configuration
from smtp_edge.config.routes import build_site_policy, build_table
from smtp_edge.config.workers import Worker
from tests.unit.smtp_edge.config.node_files import GOOD, mistakes, warnings

MIXED = GOOD.replace('via = ["up"]', 'via = ["mx", "up"]')


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ('[[site]]\nname = "gogle"', "site[0].mx_suffixes: is required, unless the name is that of a known provider"),
        ('[[site]]\nname = "x"\nmx_suffixes = ["mx*.a.test"]', "site[0].mx_suffixes[0]: must be the end of the names"),
        ('[[site]]\nname = "x"\nmx_suffixes = ["*"]', "site[0].mx_suffixes[0]: must be the end of the names"),
        ('[[site]]\nname = "yahoo"\nlimits = ["9/calendar day"]', "site[0].limits: cannot have a calendar period"),
        ('[[site]]\nname = "yahoo"\n[[site]]\nname = "yahoo"', "site[1].name: 'yahoo' is already the name of site[0]"),
        ('[[route]]\nname = "b"\nsenders = ["*@b.test"]\nvia = ["mx"]', "route[1].via: differs from that of the route"),
    ],
)
def test_a_mistake_is_named(node: Path, more: str, expected: str) -> None:
    (found,) = mistakes(node, MIXED + more)
    assert found.startswith(expected)


def test_a_site_without_direct_delivery_is_pointed_out(node: Path) -> None:
    assert any("[[site]] yahoo has no effect" in text for text in warnings(node, GOOD + '[[site]]\nname = "yahoo"'))


def test_the_workers_of_a_machine_divide_the_limits_of_a_site(tmp_path: Path) -> None:
    site = (
        '[[site]]\nname = "x"\nmx_suffixes = [".MX.A.test.", "*.b.test"]\nlimits = ["60/minute"]\nconnections_max = 6'
    )
    (tmp_path / "node.toml").write_text(MIXED.replace('name = "a"', 'name = "a"\nworkers = 2') + site)
    settings = load_configuration(tmp_path / "node.toml", files=False)[0]
    policy = build_site_policy(Worker(2, 2).derive(settings))
    (rule,) = policy.rules
    assert (rule.suffixes, str(rule.limits[0]), rule.connections_max) == (("mx.a.test", "b.test"), "60/2 minutes", 3)
    assert (policy.connections_max, policy.total_connections_max) == (10, 100)


def test_a_mixed_route_keeps_the_class_of_each_domain(node: Path) -> None:
    (node / "node.toml").write_text(MIXED)
    found = build_table(load_configuration(node / "node.toml")[0]).classify("b.test")
    assert found is not None
    assert (found.class_id, found.exits, found.fallbacks) == ("mx:b.test", ("mx:b.test",), ("host:up",))
