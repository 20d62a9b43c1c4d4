"""A file that cannot be looked at never counts as absent."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest

import smtp_edge
from smtp_edge.config.file_lookup import exists, is_dir, is_file, list_folder
from smtp_edge.core.queue.folder.remote import count_local_mail
from smtp_edge.features.copies.kept_queue import count_kept_messages
from tests.support.parts.closed_folder import closed_folder

NODE_PACKAGES = ("admin", "auth", "config", "control", "core", "daemon", "features", "node", "setup", "sinks")


@pytest.mark.parametrize("look", [exists, is_dir, is_file, list_folder])
def test_only_proof_of_absence_gives_no(tmp_path: Path, look: Callable[[Path], object]) -> None:
    (tmp_path / "file").touch()
    assert not any(look(tmp_path / name) for name in ("missing", "file/below", "x" * 300, "\0"))
    with closed_folder(tmp_path), pytest.raises(PermissionError):
        look(tmp_path / "missing")


@pytest.mark.parametrize("count", [count_local_mail, count_kept_messages])
def test_a_queue_that_cannot_be_read_is_not_empty(tmp_path: Path, count: Callable[[Path], int]) -> None:
    assert count(tmp_path) == 0
    with closed_folder(tmp_path):
        assert count(tmp_path) == 1


def test_a_node_uses_no_method_of_path_that_hides_errors() -> None:
    files = [file for name in NODE_PACKAGES for file in Path(smtp_edge.__file__).with_name(name).rglob("*.py")]
    assert [file for file in files if re.search(r"\.(exists|is_dir|is_file)\(\)", file.read_text())] == []
