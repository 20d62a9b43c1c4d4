"""A node as a service: where its files are, who may read them, and smart hosts from the command line."""

import os
import stat
from datetime import UTC, datetime
from pathlib import Path

import pytest

from smtp_edge.config.load import load_configuration
from smtp_edge.setup.new_node.new_configuration import build_exits
from smtp_edge.setup.new_node.node_plan import NodePlan, ProvisionError
from smtp_edge.setup.new_node.provision import create_node
from smtp_edge.setup.new_node.system_service import Owner, describe_copy, give_files


def test_the_service_may_read_its_configuration_and_change_only_its_state(tmp_path: Path) -> None:
    folder, state = tmp_path / "etc", tmp_path / "var"
    exits = build_exits(["smtp-a.example.net", "smtp-a.example.net:587", "[2001:db8::1]:25"])
    create_node(NodePlan(folder, "mx1", "east", "127.0.0.1", state=state, exits=exits), at=datetime.now(UTC))
    give_files(NodePlan(folder, "mx1", "east", "127.0.0.1", state=state), Owner(os.geteuid(), os.getegid()))
    modes = {
        path.name: stat.S_IMODE(path.stat().st_mode) for path in (folder, state, *folder.iterdir(), *state.iterdir())
    }
    assert modes == {
        "etc": 0o750,
        "node.toml": 0o640,
        "ca.crt": 0o644,
        "ca.key": 0o600,
        "var": 0o700,
        "node.crt": 0o644,
        "node.key": 0o600,
    }
    settings, _ = load_configuration(folder / "node.toml")
    assert (settings.node.data_dir, settings.cluster.key) == (state, state / "node.key")
    assert [(host.host, host.port) for host in settings.smart_host] == [
        ("smtp-a.example.net", 25),
        ("smtp-a.example.net", 587),
        ("2001:db8::1", 25),
    ]


def test_an_invalid_smart_host_address_is_refused() -> None:
    with pytest.raises(ProvisionError, match="--smart-host: "):
        build_exits(["smtp.example.net:99999"])


def test_a_secret_that_is_copied_for_the_service_gets_its_group() -> None:
    step = describe_copy("my host.password", "another node", Path("/etc/smtpmesh"), Owner(1, 1))
    assert "chown root:smtpmesh '/etc/smtpmesh/my host.password' && chmod 640" in step
    assert "chown" not in describe_copy("my host.password", "another node", Path("mx2"), None)
