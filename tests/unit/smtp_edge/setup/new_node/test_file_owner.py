"""Commands that root gives leave no file that the node's own user cannot use."""

import os
from pathlib import Path

import pytest

from smtp_edge.setup.new_node.file_owner import for_owner_of
from tests.unit.smtp_edge.cli.setup.new_nodes import FREE_ADDRESS, run

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
USER = 10025


@pytest.mark.parametrize("command", ["workers 2", "renew . --from .", "queue export ../mail", "queue import ../empty"])
def test_the_files_of_a_node_stay_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    node = tmp_path / "mx1"
    assert run("init", node, "--address", FREE_ADDRESS, "--smart-host", "smtp.example.net").exit_code == 0
    monkeypatch.chdir(node)
    assert run("queue", "export", "../empty").exit_code == 0
    for path in {node, *node.rglob("*")} - {node / "ca.key"}:
        os.chown(path, USER, USER)
    done = run(*command.split())
    assert done.exit_code == 0, done.output
    assert [path.name for path in node.rglob("*") if {path.stat().st_uid, path.stat().st_gid} != {USER}] == ["ca.key"]


def test_no_file_is_given_away_through_a_link(tmp_path: Path) -> None:
    folder, soft, hard = (tmp_path / name for name in ("data", "soft", "hard"))
    folder.mkdir()
    os.chown(folder, USER, USER)
    soft.touch()
    hard.touch()
    with for_owner_of(folder):
        (folder / "a").symlink_to(soft)
        (folder / "b").hardlink_to(hard)
        (folder / "c").symlink_to(tmp_path)
    assert [path.stat().st_uid for path in (soft, hard, tmp_path)] == [0, 0, 0]
