"""The files of a release, and the lock files in them. The bench `upgrade` builds and installs the Debian packages."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from deploy.version import ROOT, find_version

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
ENGINE = """#!/bin/sh
[ "$1" != build ] || cp smtp_edge/VERSION "$0.context"
[ "$1" != save ] || echo "$4" > "$3"
"""
"""Stands in for Docker. It keeps the version that a build finds, and saves only the name of an image."""


def read_pins(lock: str) -> set[tuple[str, str]]:
    return set(re.findall(r"(?m)^([\w.-]+)\S*==(\S+)", (ROOT / "deploy" / lock).read_text("utf-8")))


def test_the_lock_of_the_extras_satisfies_every_extra_and_agrees_with_the_main_lock() -> None:
    pins = read_pins("requirements-extras.lock")
    assert read_pins("requirements.lock") <= pins
    wanted = [Requirement(line) for lines in PROJECT["optional-dependencies"].values() for line in lines]
    assert [item for item in wanted if not item.specifier.contains(dict(pins).get(item.name, "0"))] == []


def test_the_manual_names_every_extra() -> None:
    page = (ROOT / "docs" / "install.md").read_text("utf-8")
    assert [extra for extra in PROJECT["optional-dependencies"] if f"`{extra}`" not in page] == []


@pytest.mark.slow
@pytest.mark.peer("git")
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="not a git checkout")
def test_all_files_of_a_release_have_one_version_and_a_checksum(tmp_path: Path) -> None:
    (tmp_path / "docker").write_text(ENGINE)
    (tmp_path / "docker").chmod(0o755)
    output, version = tmp_path / "release", find_version()
    tag = version.replace("+", "-")
    build = [sys.executable, "-m", "deploy.release", "--no-debian", "--output", output]
    subprocess.run(build, cwd=ROOT, env=os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}, check=True)
    wheel, archive = f"smtpmesh-{version}-py3-none-any.whl", f"smtpmesh-{version}.tar.gz"
    image = f"smtpmesh-{tag}-image.tar"
    checked = subprocess.check_output(["sha256sum", "--check", "SHA256SUMS"], cwd=output, text=True)
    names = {line.partition(":")[0] for line in checked.splitlines()}
    assert names == {wheel, archive, image, "requirements.lock", "requirements-extras.lock"}
    assert (output / image).read_text() == f"smtpmesh:{tag}\n"
    assert (tmp_path / "docker.context").read_text() == f"{version}\n"
    with zipfile.ZipFile(output / wheel) as files:
        assert files.read("smtp_edge/VERSION").decode() == f"{version}\n"
    with tarfile.open(output / archive) as sources:
        assert f"smtpmesh-{version}/deploy/debian/build.sh" in sources.getnames()
