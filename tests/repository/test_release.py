"""The files of a release, and the lock files in them. `bench shipped` installs and runs them."""

import os
import re
import runpy
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from deploy import release
from deploy.version import ROOT, find_version

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
ENGINE = f"""#!/bin/sh
[ "$1" != build ] || {sys.executable} deploy/version.py > "$0.context"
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


def test_the_lock_of_the_tools_satisfies_the_build() -> None:
    pins = dict(read_pins("requirements-build.lock"))
    needed = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["build-system"]["requires"]
    assert [item for item in map(Requirement, needed) if not item.specifier.contains(pins.get(item.name, "0"))] == []


def test_the_manual_names_every_extra_that_installs_something() -> None:
    page = (ROOT / "docs" / "install.md").read_text("utf-8")
    extras = [extra for extra, libraries in PROJECT["optional-dependencies"].items() if libraries]
    assert [extra for extra in extras if f"`{extra}`" not in page] == []


def test_the_image_and_the_package_refuse_an_unknown_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["extras.py", "aws,postgers"])
    with pytest.raises(SystemExit, match="there is no extra named postgers"):
        runpy.run_path(str(ROOT / "deploy" / "extras.py"))


@pytest.fixture
def make_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """A function that runs `release` without the Debian packages. Its files go into `tmp_path`."""
    if not (ROOT / ".git").exists():
        pytest.skip("not a git checkout")
    (tmp_path / "docker").write_text(ENGINE)
    (tmp_path / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    def make(*options: str) -> None:
        places = [f"--cache={tmp_path}/cache", f"--output={tmp_path}/release"]
        monkeypatch.setattr(sys, "argv", ["release", "--no-debian", *places, *options])
        release.main()

    return make


@pytest.mark.slow
@pytest.mark.peer("git")
def test_a_release_needs_the_scorecard_and_each_part_of_the_trial_that_it_has_not_passed(
    make_release: Callable[..., None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    release.Build(tmp_path / "cache").note_result("git", passed=True)
    monkeypatch.setattr(release, "find_version", lambda _source: "0.3.0")
    monkeypatch.setattr(sys, "executable", "false")
    with pytest.raises(SystemExit, match="must pass the trial"):
        make_release("--no-trial")
    with pytest.raises(SystemExit, match=r"this failed: false -m tests.bench.release_checks.scorecard --commit=\w+$"):
        make_release()
    release.Build(tmp_path / "cache").note_result("scorecard", passed=True)
    with pytest.raises(
        SystemExit, match=r"this failed: false -m tests.bench.release_checks.shipped .* wheel image compose chart$"
    ):
        make_release()
    workflow = (ROOT / ".github/workflows/release.yml").read_text("utf-8")
    (parts,) = re.findall(r"run.py release .* (--parts .*)", workflow)
    with pytest.raises(SystemExit, match=r"--base= wheel$"):  # its container cannot start podman or a kubelet
        make_release(*parts.split())
    assert not (tmp_path / "release").exists()


@pytest.mark.release
@pytest.mark.peer("git")
def test_all_files_of_a_release_have_one_version_and_a_checksum(
    make_release: Callable[..., None], tmp_path: Path
) -> None:
    output, version = tmp_path / "release", find_version()
    tag = version.replace("+", "-")
    build = release.Build(tmp_path / "cache")
    for part in (*release.PARTS, "scorecard"):
        build.note_result(part, passed=True)
    make_release()
    wheel, archive = f"smtpmesh-{version}-py3-none-any.whl", f"smtpmesh-{version}.tar.gz"
    image = f"smtpmesh-{tag}-image.tar"
    checked = subprocess.check_output(["sha256sum", "--check", "SHA256SUMS"], cwd=output, text=True)
    names = {line.partition(":")[0] for line in checked.splitlines()}
    chart = f"smtpmesh-{tag}-chart.tgz"
    assert names == {wheel, archive, image, chart, "requirements.lock", "requirements-extras.lock"}
    assert (output / image).read_text() == f"smtpmesh:{tag}\n"
    assert (tmp_path / "docker.context").read_text() == f"{version}\n"
    with zipfile.ZipFile(output / wheel) as files:
        assert files.read("smtp_edge/VERSION").decode() == f"{version}\n"
    with tarfile.open(output / chart, "r:gz") as packed:
        assert {"smtpmesh/Chart.yaml", "smtpmesh/files/keys.json"} <= {*packed.getnames()}
    with tarfile.open(output / archive) as sources:
        assert f"smtpmesh-{version}/deploy/debian/build.sh" in sources.getnames()
