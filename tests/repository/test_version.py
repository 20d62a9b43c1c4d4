"""The versions of builds from clones and archives, and the order that pip and apt give them."""

import itertools
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from packaging.version import Version

from deploy.version import find_version, to_debian

pytestmark = [pytest.mark.slow, pytest.mark.peer("git")]

ROOT = Path(__file__).resolve().parents[2]
FILES = [
    *("deploy/.gitattributes", "deploy/archived-commit.txt", "deploy/build_hook.py", "deploy/version.py"),
    *("pyproject.toml", "README.md", "LICENSE", "smtp_edge/__init__.py"),
]
ASCENDING = [
    "0.1.0",
    "0.2.0rc1",
    "0.2.0rc2.dev3+gffffffff",
    "0.2.0",
    "0.2.1.dev0",
    "0.2.1.dev0+20270105093000.gffffffff",
    "0.2.1.dev0+20270105093001.g00000000",
    "0.2.1.dev9+gffffffff",
    "0.2.1.dev10+g00000000",
    "0.2.1",
]


def git(folder: Path, *words: str | Path) -> str:
    settings = ["-c", "user.name=Tester", "-c", "user.email=tester@example.org"]
    environment = {
        "PATH": os.environ["PATH"],
        "GIT_CONFIG_NOSYSTEM": "1",
        "GIT_COMMITTER_DATE": "2027-01-05T09:30:00Z",
    }
    return subprocess.check_output(["git", *settings, *words], cwd=folder, env=environment, text=True).strip()


def commit(folder: Path, release: str = "") -> str:
    if release:
        (folder / "smtp_edge" / "RELEASE").write_text(f"{release}\n")
    git(folder, "add", ".")
    git(folder, "commit", "--allow-empty", "--message", "a change")
    return git(folder, "rev-parse", "HEAD")[:8]


def clone(origin: Path, depth: int) -> Path:
    git(origin.parent, "clone", "--quiet", f"--depth={depth}", origin.as_uri(), "clone")
    return origin.with_name("clone")


def archive(origin: Path) -> Path:
    git(origin, "archive", "--prefix=archive/", "--output=../archive.tar", "HEAD")
    subprocess.run(["tar", "-xf", "archive.tar"], cwd=origin.parent, check=True)
    return origin.with_name("archive")


@pytest.fixture
def origin(tmp_path: Path) -> Path:
    """A repository with the files that decide the version. Its last commit is the release 0.2.0."""
    folder = tmp_path / "origin"
    for name in FILES:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    git(folder, "init", "--quiet")
    commit(folder, "0.1.0")
    commit(folder, "0.2.0")
    return folder


def test_commits_count_from_the_one_that_changed_the_number(origin: Path) -> None:
    assert find_version(origin) == "0.2.0"
    commit(origin)
    last = commit(origin)
    assert find_version(origin) == f"0.2.1.dev2+g{last}"


def test_commits_after_a_release_candidate_come_before_the_release(origin: Path) -> None:
    commit(origin, "0.3.0rc1")
    last = commit(origin)
    assert find_version(origin) == f"0.3.0rc2.dev1+g{last}"


@pytest.mark.parametrize(("depth", "start"), [(1, "dev0+20270105093000."), (2, "dev0+20270105093000."), (3, "dev1+")])
def test_a_shallow_clone_counts_only_if_it_reaches_behind_the_release(origin: Path, depth: int, start: str) -> None:
    last = commit(origin)
    assert find_version(clone(origin, depth)) == f"0.2.1.{start}g{last}"


def test_without_history_the_release_is_known_by_its_tag(origin: Path) -> None:
    git(origin, "tag", "v0.2.0")
    assert find_version(clone(origin, 1)) == find_version(archive(origin)) == "0.2.0"


def test_an_archive_names_its_commit(origin: Path) -> None:
    last = commit(origin)
    assert find_version(archive(origin)) == f"0.2.1.dev0+20270105093000.g{last}"


def test_a_copy_inside_another_repository_does_not_take_its_history(origin: Path) -> None:
    shutil.copytree(origin, origin / "copy", ignore=shutil.ignore_patterns(".git"))
    assert find_version(origin / "copy") == "0.2.1.dev0"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize("folder", ["origin", "worktree"])
def test_root_reads_the_clone_of_another_user(origin: Path, monkeypatch: pytest.MonkeyPatch, folder: str) -> None:
    git(origin, "worktree", "add", "--quiet", "../worktree")
    subprocess.run(["chown", "-R", "nobody", origin.parent], check=True)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)  # which may trust every clone
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    assert find_version(origin.with_name(folder)) == "0.2.0"


def test_a_worktree_without_its_repository_is_a_copy_of_the_files(origin: Path) -> None:
    git(origin, "worktree", "add", "--quiet", "../worktree")
    shutil.rmtree(origin)
    assert find_version(origin.with_name("worktree")) == "0.2.1.dev0"


def test_a_source_distribution_passes_its_version_to_its_wheel(origin: Path, tmp_path: Path) -> None:
    project = (origin / "pyproject.toml").read_text("utf-8")
    (origin / "pyproject.toml").write_text(project.replace("wheel.force-include]", "wheel.manual-is-left-out]"))
    version = f"0.2.1.dev1+g{commit(origin)}"
    build = [sys.executable, "-m", "hatchling", "build", "--directory", str(tmp_path), "--target"]
    subprocess.run([*build, "sdist"], cwd=origin, check=True)
    subprocess.run(["tar", "-xf", f"smtpmesh-{version}.tar.gz"], cwd=tmp_path, check=True)
    subprocess.run([*build, "wheel"], cwd=tmp_path / f"smtpmesh-{version}", check=True)
    with zipfile.ZipFile(tmp_path / f"smtpmesh-{version}-py3-none-any.whl") as wheel:
        assert wheel.namelist().count("smtp_edge/VERSION") == 1
        assert wheel.read("smtp_edge/VERSION").decode() == f"{version}\n"
    assert not (origin / "smtp_edge" / "VERSION").exists()


@pytest.mark.peer("dpkg")
@pytest.mark.parametrize(("lower", "higher"), list(itertools.pairwise(ASCENDING)))
def test_pip_and_apt_agree_on_the_order(lower: str, higher: str) -> None:
    assert Version(lower) < Version(higher)
    assert subprocess.call(["dpkg", "--compare-versions", to_debian(lower), "lt", to_debian(higher)]) == 0
