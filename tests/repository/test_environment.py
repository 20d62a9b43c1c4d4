"""When deploy/run.py keeps .venv, and when it replaces it. The environments are real, but get no packages."""

import os
import sys
import venv
from pathlib import Path

import pytest

from deploy.tasks import environment, shell
from deploy.tasks.environment import DEV_LOCK, RUN_LOCK

pytestmark = pytest.mark.slow


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An environment that is complete for `RUN_LOCK`. It has the file `old` until it is replaced."""
    folder = tmp_path / "venv"

    def run(words: list[str]) -> None:
        if "venv" in words:
            venv.create(folder, symlinks=True)

    monkeypatch.setattr(environment, "SITE", str(folder / os.path.relpath(environment.SITE, shell.VENV)))
    for module in (environment, shell):
        monkeypatch.setattr(module, "VENV", str(folder))
        monkeypatch.setattr(module, "PYTHON", str(folder / "bin/python"))
    monkeypatch.setattr(environment.shutil, "which", lambda name: name)
    monkeypatch.setattr(shell, "run", run)
    environment.prepare([RUN_LOCK])
    (folder / "old").touch()
    return folder


def replace_python(folder: Path, script: str) -> None:
    (folder / "bin/python").unlink()
    (folder / "bin/python").write_text(f"#!/bin/sh\n{script}\n")
    (folder / "bin/python").chmod(0o755)


def test_the_same_python_keeps_the_environment_and_adds_to_it(folder: Path) -> None:
    environment.prepare([RUN_LOCK, DEV_LOCK])
    assert (folder / "old").exists()
    assert Path(environment.stamp_path(DEV_LOCK)).exists()


def test_a_folder_that_is_no_environment_is_not_deleted(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    Path(environment.SITE).parent.rename(folder / "notes")
    (folder / "pyvenv.cfg").unlink()
    with pytest.raises(SystemExit):
        environment.prepare([RUN_LOCK])
    assert (folder / "notes").exists()
    assert "no virtual environment" in capsys.readouterr().err


def test_an_environment_of_another_version_is_replaced(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    Path(environment.SITE).parent.rename(folder / "lib/python3.0")
    environment.prepare([RUN_LOCK])
    assert not (folder / "old").exists()
    assert f"replacing {folder}" in capsys.readouterr().err


@pytest.mark.parametrize("script", ['echo "${0%/bin/*}/lib/python3.0/site-packages"', "exit 127"])
def test_an_environment_whose_python_has_changed_or_is_broken_is_replaced(folder: Path, script: str) -> None:
    replace_python(folder, script)
    environment.prepare([RUN_LOCK])
    assert not (folder / "old").exists()


def test_another_build_of_this_version_is_kept_until_packages_are_missing(folder: Path) -> None:
    replace_python(folder, f"echo '{environment.SITE}'")
    environment.prepare([RUN_LOCK])
    assert (folder / "old").exists()
    environment.prepare([RUN_LOCK, DEV_LOCK])
    assert not (folder / "old").exists()


@pytest.mark.parametrize("inside", [".", "peers"])
def test_no_python_deletes_itself(folder: Path, monkeypatch: pytest.MonkeyPatch, inside: str) -> None:
    replace_python(folder, "exit 127")
    monkeypatch.setattr(sys, "prefix", str(folder / inside))
    with pytest.raises(SystemExit):
        environment.prepare([RUN_LOCK])
    assert (folder / "old").exists()
