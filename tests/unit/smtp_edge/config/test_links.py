"""The `[[link]]` sections, and the reserves that they give a node."""

import pytest

from smtp_edge.config.sections.links import LinkSettings, find_link_problems, list_reserves
from smtp_edge.config.values.section import SectionError, parse_section


@pytest.mark.parametrize(("name", "reserves"), [("b1", ("gw*",)), ("gw2", ("b*",)), ("hq", ())])
def test_a_reserve_holds_in_both_directions(name, reserves):
    links = [LinkSettings(("b*", "gw*"), backup=True), LinkSettings(("hq", "*"))]
    assert list_reserves(links, name) == reserves


@pytest.mark.parametrize("between", [[], ["b1"], ["b1", "b2", "b3"], "b1", ["b1", ""], ["b1", "b 2"]])
def test_a_link_has_two_ends(between):
    with pytest.raises(SectionError, match="between"):
        parse_section(LinkSettings, {"between": between, "backup": True})


def test_a_node_refuses_more_reserves_than_it_can_advertise():
    links = [LinkSettings(("gw", f"b{number}"), backup=True) for number in range(201)]
    assert [problem.key for problem in find_link_problems(links, "gw")] == ["link"]
    assert list(find_link_problems(links, "b1")) == []
