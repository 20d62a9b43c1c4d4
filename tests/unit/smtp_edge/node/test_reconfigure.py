"""Which changes of the file reach the next hops of a running node."""

import pytest

from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import parse_section
from smtp_edge.node.node import routing_of


@pytest.mark.parametrize(("section", "change"), [("oauth", {"client_id": "new"}), ("domain", {"recipients_max": 5})])
def test_a_reload_takes_all_that_next_hops_are_made_of(section: str, change: dict[str, object]) -> None:
    before, after = (
        parse_section(Settings, {"node": {"name": "a"}, section: [{"name": "x", **keys}]}) for keys in ({}, change)
    )
    assert routing_of(before) != routing_of(after)
