"""An archived file names its recipients before aliases, whose targets may have had other routes."""

from pathlib import Path

import pytest

from smtp_edge.config.load import load_configuration
from smtp_edge.envelope import Origin
from smtp_edge.tools.resend_routes import ResendRoutes

NODE = """
node = { name = "a" }
listener = [{ auth_users = "users", legacy_networks = ["192.0.2.0/24"] }]
smart_host = [{ name = "store", host = "a.test" }, { name = "own", host = "b.test" }, { name = "all", host = "c.test" }]
route = [
  { name = "inside", domains = ["example.org"], via = ["store"] },
  { name = "customer", users = ["shop"], via = ["own"], CONDITION },
  { name = "default", via = ["all"] },
]
"""
ALIASES = 'sink = [{ use = "aliases", with = { tables = "inline:{sales@example.org=ann@b.example.net}" } }]'
CONDITIONS = ['domains = ["*"]', 'domains = [".example.net"]', 'recipients = ["ann@"]', 'recipients = ["example.net"]']


def read_routes(folder: Path, text: str, user: str = "") -> ResendRoutes:
    (folder / "node.toml").write_text(text)
    return ResendRoutes(load_configuration(folder / "node.toml", files=False)[0], user, "smtp")


def compare(routes: ResendRoutes, author: str) -> str:
    origin = Origin(sender="app@example.org", user=author)
    return routes.find_difference(origin, origin.sender, ["sales@example.org"], b"Subject: a\r\n\r\n")


@pytest.mark.parametrize("condition", CONDITIONS)
def test_mail_for_an_alias_needs_the_login_of_any_route_that_its_targets_may_take(
    tmp_path: Path, condition: str
) -> None:
    text = NODE.replace("CONDITION", condition)
    assert "the route customer; send it with --user shop" in compare(read_routes(tmp_path, text + ALIASES), "shop")
    assert not compare(read_routes(tmp_path, text + ALIASES, "shop"), "shop")
    assert not compare(read_routes(tmp_path, text + ALIASES), "bob"), "this login has no route"
    assert not compare(read_routes(tmp_path, text), "shop"), "no sink replaces recipients"


@pytest.mark.parametrize(
    ("rule", "is_refused"), [("auth=shop", True), ("AUTH = shop", True), ("rcpt to=author@example.org", False)]
)
def test_a_transport_table_needs_the_login_if_its_rule_has_that_key(
    tmp_path: Path, rule: str, is_refused: bool
) -> None:
    sink = f'sink = [{{ use = "transport", rule = "{rule}", with = {{ tables = ["inline:{{a.test=smtp:}}"] }} }}]'
    routes = read_routes(tmp_path, NODE.replace("CONDITION", CONDITIONS[0]) + sink)
    assert ("the sink transport may name other hosts" in compare(routes, "bob")) == is_refused
