"""What the commands of deploy/run.py would start. No test here starts those programs."""

import ast
import os
import re
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from deploy import run
from deploy.tasks import benches, changes, environment, linters, parts, programs, shell, verdicts
from deploy.version import git
from tests.waiting import LIMIT_S

BENCH = Path(shell.ROOT, "tests", "bench")


@pytest.fixture
def commands(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[list[str]]:
    """Provide the commands that the script starts, each without its program. All of them succeed."""
    started: list[list[str]] = []

    def call(words: list[str], output: object = None) -> int:
        started.append(words[1:])
        return 0

    monkeypatch.setattr(shell, "call", call)
    monkeypatch.setattr(shell, "become", call)
    monkeypatch.setattr(environment, "prepare", lambda locks: None)
    monkeypatch.setattr(programs, "install_peers", lambda: None)
    monkeypatch.setattr(programs, "install_visitor_tools", lambda: None)
    monkeypatch.setattr(verdicts, "FOLDER", str(tmp_path / "verdicts"))
    monkeypatch.setattr(verdicts, "find_commit", lambda: "first")
    return started


def fail_at(monkeypatch, word):
    """Let the commands with this word fail."""
    call = shell.call
    monkeypatch.setattr(shell, "call", lambda words, output=None: call(words) or int(word in words))


def list_parts(commands):
    return [Path(words[-1]).stem for words in commands if "pytest" in words]


@pytest.mark.parametrize("command", ["demo", "test"])
def test_all_parts_run_after_one_has_failed(commands, monkeypatch, capsys, tmp_path, command):
    (tmp_path / "list").write_text("tests/test_root.py::test_owner\n")
    monkeypatch.setattr(parts, "SKIPPED", str(tmp_path / "list"))
    fail_at(monkeypatch, command)
    assert run.main(["ci"]) == 1
    assert [words[2] for words in commands if "deploy.visitor" in words] == ["make", "demo", "test"]
    assert any(f"@{tmp_path}/list" in words for words in commands)
    assert sorted(list_parts(commands)) == ["e2e", "simulation", "skipped", "slow"]
    assert capsys.readouterr().out.splitlines()[-1].startswith("FAILED: visitor;")


def test_without_a_bare_system_the_commands_run_in_place_before_peers_are_installed(commands, monkeypatch, capsys):
    monkeypatch.setattr(programs, "install_peers", lambda: commands.append(["peers"]))
    fail_at(monkeypatch, "make")
    assert run.main(["ci", "e2e", "visitor"]) == 0
    assert commands[1:4] == [["deploy/run.py", "demo"], ["deploy/run.py", "test"], ["peers"]]
    assert "the README's commands ran on this machine" in capsys.readouterr().out.splitlines()[-3]


def test_a_release_runs_the_tests_that_measure_without_workers(commands):
    assert run.main(["ci", "lint", "--release"]) == 0
    [alone] = [words for words in commands if "alone" in words]
    assert "-n" not in alone


def test_the_simulation_runs_beside_other_parts_at_a_lower_priority(commands, monkeypatch, capsys):
    both_run = threading.Barrier(2, timeout=LIMIT_S)
    niceness = {}

    def run_part(name, output):
        both_run.wait()
        niceness[name] = os.nice(0)
        print(f"output of {name}", file=output, flush=True)
        return 0

    monkeypatch.setattr(parts, "run_part", run_part)
    assert run.main(["ci", "simulation", "e2e"]) == 0
    assert niceness == {"e2e": os.nice(0), "simulation": min(19, os.nice(0) + 5)}
    assert capsys.readouterr().out.startswith("output of e2e\noutput of simulation\n")


def test_a_release_repeats_only_the_parts_that_its_commit_has_not_passed(commands, monkeypatch):
    fail_at(monkeypatch, "alone")
    runs = []
    for commit, words in [("first", ["--release"]), ("first", ["--release"]), ("first", []), ("second", ["--release"])]:
        monkeypatch.setattr(verdicts, "find_commit", lambda commit=commit: commit)
        commands.clear()
        run.main(["ci", "e2e", *words])
        runs.append(list_parts(commands))
    everything = ["e2e", "release", "alone", "upgrades"]
    assert runs == [everything, ["alone"], ["e2e"], everything]


@pytest.mark.slow
def test_verdicts_belong_to_the_commit_of_an_unchanged_checkout(monkeypatch, tmp_path):
    monkeypatch.setattr(verdicts, "ROOT", str(tmp_path))
    assert verdicts.find_commit() is None
    git(tmp_path, "init")
    git(tmp_path, "-c", "user.name=a", "-c", "user.email=a@example.org", "commit", "--allow-empty", "-m", "first")
    assert verdicts.find_commit() == git(tmp_path, "rev-parse", "HEAD")
    (tmp_path / "new").touch()
    assert verdicts.find_commit() is None


def test_a_checkout_with_changes_keeps_no_verdict(commands, monkeypatch):
    monkeypatch.setattr(verdicts, "find_commit", lambda: None)
    for _ in range(2):
        run.main(["ci", "e2e", "--release"])
    assert list_parts(commands).count("e2e") == 2


def test_a_release_fails_without_a_bare_system(commands, monkeypatch, capsys):
    monkeypatch.setattr(parts, "run_part", lambda name, output: 0)
    fail_at(monkeypatch, "make")
    assert run.main(["ci", "--release"]) == 1
    assert len(commands) == 1
    assert capsys.readouterr().out.splitlines()[-1].startswith("FAILED: visitor;")


@pytest.mark.parametrize(("words", "part"), [(["test"], "quick"), (["ci", "e2e"], "e2e")])
def test_a_part_runs_alone_and_ends_with_its_verdict(commands, capsys, words, part):
    assert run.main(words) == 0
    assert [words[-1] for words in commands if "pytest" in words] == [f"--durations-file=build/durations/{part}.tsv"]
    assert capsys.readouterr().out.splitlines()[-1].startswith("Everything passed")


def test_the_test_command_of_the_readme_runs_no_linter(commands):
    assert run.main(["test"]) == 0
    assert [words[:2] for words in commands] == [["-m", "pytest"]]


@pytest.mark.parametrize("linter", ["ruff", "mypy", "lint-imports"])
def test_ci_fails_if_a_linter_fails(commands, monkeypatch, capsys, linter):
    monkeypatch.setattr(parts, "test_skipped", lambda record: 0)
    fail_at(monkeypatch, shell.tool(linter))
    assert run.main(["ci"]) == 1
    assert capsys.readouterr().out.splitlines()[-1].startswith("FAILED: lint;")


def test_the_script_needs_only_the_standard_library_and_runs_from_any_folder(tmp_path):
    done = subprocess.run([sys.executable, "-I", "-S", run.__file__, "bench"], cwd=tmp_path, capture_output=True)
    assert (done.returncode, done.stderr) == (0, b"")


def run_as_old_python(script, path):
    program = f"import runpy, sys; sys.version_info = (3, 6); runpy.run_path({str(script)!r}, run_name='__main__')"
    words = [sys.executable, "-I", "-S", "-c", program, "--extras=sql"]
    return subprocess.run(words, capture_output=True, text=True, env={"PATH": str(path)})


def test_an_old_python_is_told_what_is_wrong(tmp_path):
    ast.parse(Path(run.__file__).read_text(), feature_version=(3, 6))
    done = run_as_old_python(run.__file__, tmp_path)
    assert done.returncode == 1
    assert done.stderr.startswith("smtpmesh needs Python 3.15 or newer")


@pytest.mark.parametrize("name", ["run.py", "install.py"])
def test_an_old_python_hands_a_script_to_the_right_one(tmp_path, name):
    script = Path(run.__file__).with_name(name)
    ast.parse(script.read_text(), feature_version=(3, 9))
    (tmp_path / "python3.15").write_text('#!/bin/sh\necho "$@"\n')
    (tmp_path / "python3.15").chmod(0o755)
    assert run_as_old_python(script, tmp_path).stdout == f"{script} --extras=sql\n"


def test_an_unknown_part_is_an_error(commands):
    assert run.main(["ci", "quik"]) == 1
    assert commands == []


def test_a_bench_is_run_by_its_name_alone(commands: list[list[str]]) -> None:
    assert run.main(["bench", "chaos", "--minutes", "1"]) == 0
    assert commands == [["-m", "tests.bench.fault_trials.chaos", "--minutes", "1"]]


def test_benches_are_listed_by_kind(capsys: pytest.CaptureFixture[str]) -> None:
    assert run.main(["bench"]) == 0
    headings = [line for line in capsys.readouterr().out.splitlines() if line.endswith(":")]
    assert headings == ["benchmarks:", "fuzzers:", "fault trials:", "release checks:"]


def test_an_unknown_bench_is_an_error(commands: list[list[str]], capsys: pytest.CaptureFixture[str]) -> None:
    assert run.main(["bench", "lab"]) == 1
    assert "there is no bench named lab" in capsys.readouterr().err
    assert commands == []


def test_every_bench_has_one_kind_and_a_name_of_its_own() -> None:
    programs = [path for path in BENCH.rglob("[a-z]*.py") if not path.is_relative_to(BENCH / "lab")]
    listed = {name for kind in benches.BENCH_KINDS for name in benches.list_benches(kind)}
    assert sorted(path.stem for path in programs) == sorted(listed)


def test_the_manual_says_when_to_run_each_bench() -> None:
    files = ("docs/contributing.md", "docs/performance.md", "tests/bench/README.md")
    pages = "".join(Path(shell.ROOT, file).read_text() for file in files)
    names = [name for kind in benches.BENCH_KINDS if kind != "fuzzers" for name in benches.list_benches(kind)]
    assert [name for name in names if not re.search(rf"(bench |`){name}\b", pages)] == []


LAWS = "tests/laws/test_laws.py"


@pytest.mark.parametrize(
    ("files", "tests"),
    [
        (["router/engine.py"], [LAWS, "tests/unit/router"]),
        (["router/choice/new.py"], [LAWS, "tests/unit/router"]),
        (["router/limits/quota.py"], [LAWS, "tests/unit/router/limits"]),
        (["router/limits/quota.py", "router/engine.py"], [LAWS, "tests/unit/router"]),
        (["smtp_edge/core/hooks.py"], [LAWS, "tests/unit/smtp_edge/core"]),
        (["smtp_edge/cli/mail/send.py", "gossip/new.py"], [LAWS, "tests/unit/gossip", "tests/unit/smtp_edge/cli/mail"]),
        (["smtp_edge/tools/web/static/views/nodes.js"], ["tests/unit/smtp_edge/tools/web"]),
        (["tests/unit/router/test_engine.py"], ["tests/unit/router/test_engine.py"]),
        (["tests/unit/router/__init__.py"], ["tests/unit/router"]),
        (["tests/unit/router/removed/test_removed.py"], ["tests/unit/router"]),
        (["tests/conftest.py"], ["tests/dialogs", "tests/repository", "tests/smoke", "tests/unit"]),
        (["README.md", "docs/routing.md", "tests/manual/keys.py"], ["tests/repository"]),
        (["tests/e2e/cluster/test_one_cluster.py"], []),
    ],
)
def test_changed_files_select_the_tests_of_their_folders(files: list[str], tests: list[str]) -> None:
    assert changes.select_tests(files) == tests


def test_a_changed_module_selects_the_tests_that_import_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    imports = {
        "plain": "import router.explain.reports",
        "name": "from router.explain.reports import Candidate",
        "module": "def test():\n    from router.explain import reports",
        "package": "from gossip import linkstate",
        "other": "from router.refusal_reports import RefusalReports",
        "broken": "from router.explain.reports import",
    }
    (tmp_path / "tests" / "unit").mkdir(parents=True)
    for name, text in imports.items():
        (tmp_path / "tests" / "unit" / f"test_{name}.py").write_text(text)
    monkeypatch.setattr(changes, "ROOT", str(tmp_path))
    found = changes.list_importers(["router/explain/reports.py", "gossip/__init__.py", "README.md"])
    assert found == [f"tests/unit/test_{name}.py" for name in ("module", "name", "package", "plain")]


def test_a_change_runs_the_linters_and_its_tests_that_need_no_other_program(
    commands: list[list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "list_changed_files", {"main": ["router/engine.py"]}.get)
    monkeypatch.setattr(changes, "list_importers", lambda files: ["tests/unit/gossip/test_wire.py"])
    assert run.main(["test", "--changed"]) == 0
    (tested,) = (words for words in commands if "pytest" in words)
    assert "not (peer or alone or release)" in tested
    assert tested[-2:] == ["tests/unit/gossip/test_wire.py", "tests/unit/router"]
    assert ["check", "."] in commands


def test_without_changes_only_the_linters_run(commands: list[list[str]], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changes, "list_changed_files", {"HEAD": []}.get)
    assert run.main(["test", "--changed", "HEAD"]) == 0
    assert ["check", "."] in commands
    assert not any("pytest" in words for words in commands)


@pytest.mark.parametrize(
    ("of_linters", "of_pytest", "code"),
    [(1, 0, 1), (0, 1, 1), (0, changes.NO_TESTS_COLLECTED, 0), (1, changes.NO_TESTS_COLLECTED, 1)],
)
@pytest.mark.usefixtures("commands")
def test_a_change_fails_if_a_linter_or_a_test_fails(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], of_linters: int, of_pytest: int, code: int
) -> None:
    monkeypatch.setattr(changes, "list_changed_files", lambda base: ["README.md"])
    monkeypatch.setattr(linters, "check", lambda output: of_linters)
    monkeypatch.setattr(parts, "pytest", lambda *arguments: of_pytest)
    assert run.main(["test", "--changed"]) == code
    assert capsys.readouterr().out.splitlines()[-1].startswith("FAILED" if code else "Everything passed")


@pytest.mark.peer("git")
def test_changes_are_those_of_the_branch_and_the_working_tree(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def git(*words: str) -> None:
        identity = ["-c", "user.name=Ann", "-c", "user.email=ann@example.org"]
        subprocess.run(["git", *identity, *words], cwd=tmp_path, check=True, capture_output=True)

    def commit(*names: str) -> None:
        for name in names:
            (tmp_path / name).write_text(name)
        git("add", ".")
        git("commit", "-m", "files")

    git("init", "--initial-branch", "main")
    commit("kept", "edited", "old name")
    git("branch", "work")
    commit("later on main")
    git("switch", "work")
    commit("committed")
    git("mv", "old name", "new name")
    (tmp_path / "edited").write_text("other text")
    (tmp_path / "untracked").touch()
    monkeypatch.setattr(changes, "ROOT", str(tmp_path))
    assert sorted(changes.list_changed_files("main")) == ["committed", "edited", "new name", "old name", "untracked"]
    assert changes.test_changed(["unknown"]) == 1
    assert "git cannot compare this checkout with unknown" in capsys.readouterr().err


def test_the_output_of_an_installer_is_shown_only_if_it_fails(capfd: pytest.CaptureFixture[str]) -> None:
    shell.run(["sh", "-c", "echo Collecting; echo WARNING >&2"])
    assert tuple(capfd.readouterr()) == ("", "")
    with pytest.raises(SystemExit):
        shell.run(["sh", "-c", "echo no wheel >&2; false"])
    assert capfd.readouterr().err.startswith("no wheel\nsmtpmesh: this failed: sh")
