"""What `pip install` gives: the packages with their types, the manual, and peace with a project's own modules."""

import importlib.util
import os
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

from smtp_edge.cli.setup.docs import list_pages

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
QUIET = ("-q", "-p", "no:cacheprovider")


def run(*words: str | Path, folder: Path) -> subprocess.CompletedProcess[str]:
    environment = {key: value for key, value in os.environ.items() if key not in {"PYTHONPATH", "PYTEST_ADDOPTS"}}
    return subprocess.run(
        [str(word) for word in words], cwd=folder, env=environment, capture_output=True, text=True, timeout=300
    )


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Built from the checkout."""
    folder = tmp_path_factory.mktemp("wheel")
    built = run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder, folder=ROOT)
    assert built.returncode == 0, built.stderr
    return next(folder.glob("*.whl"))


@pytest.fixture(scope="module")
def python(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The interpreter of an environment with the wheel in it; its dependencies are those of this environment."""
    environment = tmp_path_factory.mktemp("environment")
    made = run(sys.executable, "-m", "venv", "--without-pip", environment, folder=ROOT)
    assert made.returncode == 0, made.stderr
    interpreter = environment / "bin" / "python"
    pip = [sys.executable, "-m", "pip", "--python", interpreter]
    installer = pip if importlib.util.find_spec("pip") else ["uv", "pip"]
    options = ["--no-compile"] if installer is pip else ["--python", interpreter]
    installed = run(*installer, "install", "--quiet", "--no-deps", "--no-index", *options, wheel, folder=ROOT)
    assert installed.returncode == 0, installed.stderr
    site = next(environment.glob("lib/python*/site-packages"))
    (site / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return interpreter


def test_the_wheel_has_the_manual_and_says_that_it_is_typed(wheel: Path) -> None:
    names = set(zipfile.ZipFile(wheel).namelist())
    manual = {f"smtp_edge/manual/{page.relative_to(ROOT)}" for page in list_pages(ROOT).values()}
    assert {"smtp_edge/manual/README.md", "smtp_edge/manual/deploy/node.example.toml"} <= manual
    assert "smtp_edge/features/http/openapi.yaml" in names
    assert {f"smtp_edge/tools/web/static/uplot/{name}" for name in ("LICENSE", "uPlot.iife.min.js")} <= names
    assert manual | {f"{package}/py.typed" for package in ("gossip", "router", "smtp_edge")} <= names
    assert not {name for name in names if name.startswith(("tests", "deploy", "docs"))}


def test_the_installed_command_shows_the_pages(python: Path, tmp_path: Path) -> None:
    listed = run(python.with_name("smtpmesh"), "docs", folder=tmp_path)
    assert listed.returncode == 0, listed.stderr
    assert f"Pages in {python.parents[1]}/lib" in listed.stdout
    shown = run(python.with_name("smtpmesh"), "docs", "node.example.toml", folder=tmp_path)
    assert shown.stdout == (ROOT / "deploy" / "node.example.toml").read_text("utf-8")


def test_the_installed_command_has_the_version_of_its_wheel(python: Path, wheel: Path, tmp_path: Path) -> None:
    version = run(sys.executable, ROOT / "deploy" / "version.py", folder=tmp_path).stdout.strip()
    assert wheel.name == f"smtpmesh-{version}-py3-none-any.whl"
    assert run(python.with_name("smtpmesh"), "version", folder=tmp_path).stdout == f"smtpmesh {version}\n"


def test_a_project_with_a_router_and_a_gossip_of_its_own_runs_its_tests(python: Path, tmp_path: Path) -> None:
    (tmp_path / "gossip").mkdir()
    (tmp_path / "gossip" / "__init__.py").write_text("WORD = 'hello'\n")
    (tmp_path / "router.py").write_text("def route(path): return path.upper()\n")
    (tmp_path / "test_project.py").write_text(
        "import sys\n\nimport gossip, router\n\n\ndef test_own_modules():\n"
        "    assert router.route(gossip.WORD) == 'HELLO'\n"
        "    assert 'smtp_edge.pytest_plugin' in sys.modules\n"
    )
    for start in (["-m", "pytest"], ["-c", "import pytest, sys; sys.exit(pytest.main())"]):
        done = run(python, *start, *QUIET, folder=tmp_path)
        assert "1 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.release
@pytest.mark.parametrize(
    ("chosen", "count"), [("dead_host", 1), pytest.param("not dead_host", 6, marks=pytest.mark.release)]
)
def test_a_project_tests_the_failover_of_its_own_topology(
    python: Path, tmp_path: Path, chosen: str, count: int
) -> None:
    for name in ("sites.toml", "test_sites.py"):
        (tmp_path / name).write_text((ROOT / "deploy" / "scenarios" / name).read_text("utf-8"))
    (tmp_path / "pytest.ini").write_text(
        "[pytest]\nfilterwarnings = error\nasyncio_default_fixture_loop_scope = function\n"
    )
    done = run(python, "-m", "pytest", *QUIET, "-k", chosen, folder=tmp_path)
    assert f"{count} passed" in done.stdout, done.stdout + done.stderr
