"""Commands find a node whose data folder cannot be listed, because its disk hangs."""

import threading
from pathlib import Path

import pytest

from smtp_edge.cli.shared import endpoints


def test_the_configured_workers_are_found_without_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    config = tmp_path / "node.toml"
    config.write_text("[node]\nworkers = 2\n")
    answers = threading.Event()

    def hang(_data_dir: Path) -> dict[int, Path]:
        answers.wait(30)
        return {}

    monkeypatch.setattr(endpoints, "find_folders", hang)
    monkeypatch.setattr(endpoints, "LISTING_S", 0)
    assert list(endpoints.read_location(config).list_workers()) == [1, 2]
    answers.set()
    assert "does not answer" in capsys.readouterr().err
