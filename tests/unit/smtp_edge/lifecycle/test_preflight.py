"""What `check-config` warns of, beyond the configuration itself."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from smtp_edge.config import load
from smtp_edge.config.load import load_configuration
from smtp_edge.lifecycle.node_plan import NodePlan
from smtp_edge.lifecycle.preflight import find_warnings
from smtp_edge.lifecycle.provision import create_node


@pytest.mark.parametrize(
    ("machine", "keys", "warned"),
    [
        ("localhost", {}, True),
        ("mx1", {}, True),
        ("mx1.example.org", {}, False),
        ("mx1", {"hostname": "mx1.example.org"}, False),
    ],
)
def test_a_machine_without_a_full_name_that_delivers_to_the_internet_is_warned_of(
    machine: str, keys: dict[str, str], warned: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(load, "getfqdn", lambda: machine)
    now = datetime.now(UTC)
    create_node(NodePlan(tmp_path / "mx1", "mx1", "mesh", "127.0.0.1", None), at=now)
    settings, _ = load_configuration(tmp_path / "mx1" / "node.toml")
    settings = replace(settings, node=replace(settings.node, **keys))
    direct = replace(settings.route[0], via=("mx",))
    found = [text for text in find_warnings(replace(settings, route=(direct,)), now) if machine in text]
    assert bool(found) == warned
    assert not any(machine in text for text in find_warnings(settings, now)), "a smart host knows this relay"
