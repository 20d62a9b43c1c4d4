"""Every example of the README, run in order as a reader would."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from smtp_edge.testing.ports import find_port
from tests.repository.pages import ROOT, list_blocks
from tests.support.processes.releases import PACKAGES
from tests.support.processes.scene import wait_until

README = (ROOT / "README.md").read_text("utf-8")
BLOCKS = [block.text for block in list_blocks(ROOT / "README.md")]
FIRST, INIT, RUN, DIAGRAM, CLUSTER, ROUTES, TABLE, CLIENT, CALL, FAILOVER_TEST, PYTEST, SINK, BINDING = BLOCKS
"""The blocks of the README. A further one needs a name here, and a test. `test_two_providers.py` runs two."""
PORTS = ("2525", "8025", "8026", "8027")
"""The README's ports. The test puts ports of its own in their place."""
HEALTH = "smtpmesh health --everywhere --config mx1"
WAIT_S = 120
SHARES = {"smart host A": 1 / 7, "smart host B": 2 / 7, "smart host C": 4 / 7}
SHARE_OFF_MAX = 0.12


@pytest.fixture
def desk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder from which the commands work as they stand. Its path is short enough for a node's socket below it."""
    monkeypatch.setenv("PATH", str(Path(sys.prefix, "bin")), prepend=os.pathsep)
    with tempfile.TemporaryDirectory(prefix="sm-") as name:
        (Path(name) / ".venv").symlink_to(Path(sys.prefix))
        (Path(name) / "deploy").symlink_to(ROOT / "deploy")
        yield Path(name)


def run(command: str, desk: Path, *, timeout_s: float = 360) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        shlex.split(command), cwd=desk, capture_output=True, text=True, timeout=timeout_s, check=False
    )


def succeed(command: str, desk: Path) -> str:
    done = run(command, desk)
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done.stdout


@contextmanager
def open_shell(script: str, desk: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a script whose output goes to the file `output`. Whatever it has left running is killed afterwards."""
    environment = os.environ | {"TMPDIR": str(desk)}
    with (desk / "output").open("w") as output:
        options = {"stdin": subprocess.PIPE, "stdout": output, "stderr": output, "start_new_session": True}
        shell = subprocess.Popen(["bash", "-ec", script], cwd=desk, env=environment, **options)
    with shell:
        try:
            yield shell
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)


def describe_table(text: str) -> list[list[str]]:
    """Return the headings of the routing table in a text, and the cells of its rows that are not measurements."""
    headings, *rows = text[text.index("next hop  ") :].partition("\n\n")[0].splitlines()
    return [headings.split(), *(row.split()[:6] for row in rows if not row.startswith(" "))]


def test_the_readme_names_the_two_commands_first() -> None:
    assert [command.split()[2] for command in FIRST.splitlines()] == ["demo", "test"]


def test_no_command_has_a_comment_which_zsh_would_take_for_arguments() -> None:
    assert "#" not in FIRST + INIT + RUN + CLUSTER + ROUTES + CALL + PYTEST + BINDING


def test_the_optional_line_of_init_can_be_deleted() -> None:
    *_, optional, last = INIT.splitlines()
    assert (optional.split()[::2], last.endswith("\\")) == (["--canary", "--notify", "\\"], False)


def test_the_diagram_names_folders_that_exist() -> None:
    assert {name for name in re.findall(r"(\w+)/", DIAGRAM) if (ROOT / name).is_dir()} == set(PACKAGES)


@pytest.mark.slow
def test_the_cluster_sends_a_message_shows_its_routing_table_and_obeys_the_routing_sink(desk: Path) -> None:
    ports = {port: str(find_port(set())) for port in PORTS}
    cluster, binding = (re.sub("|".join(PORTS), lambda found: ports[found[0]], text) for text in (CLUSTER, BINDING))
    binding = binding.replace("kill ", "echo BOUND\nread -r\nkill ")
    metrics = f"""echo 'metrics.listen = ":{find_port(set())}"' >> mx1/cluster.toml; cp mx1/cluster.toml mx2"""
    cluster = cluster.replace("smtpmesh run", f"{metrics}\nsmtpmesh run", 1)  # as the manual lets a reader add them
    script = f"{cluster}echo PAUSED\nread -r\n{CALL}{binding}wait\n"
    output = desk / "output"
    with open_shell(script, desk) as shell:
        wait_until(
            lambda: "PAUSED" in output.read_text() or shell.poll() is not None, WAIT_S, "the cluster has sent a message"
        )
        assert "relayed to smart host second" in output.read_text()
        assert "To: ann@example.org" in output.read_text()
        (folder,) = desk.glob("tmp.*")
        wait_until(
            lambda: describe_table(succeed(ROUTES, folder))[:3] == describe_table(TABLE)[:-1],
            WAIT_S,
            "the README's table",
        )
        wait_until(lambda: TABLE.partition("\n\n")[2] in succeed(ROUTES, folder), WAIT_S, "the path through mx2")
        assert "Save this as `routes.py`" in README
        (folder / "routes.py").write_text(CLIENT)
        assert "Save this routing sink as `mx1/alarms.py`" in README
        (folder / "mx1" / "alarms.py").write_text(SINK)
        os.write(shell.stdin.fileno(), b"\n")
        wait_until(lambda: "BOUND" in output.read_text() or shell.poll() is not None, WAIT_S, "the sink has routed")
        assert shell.poll() is None, output.read_text()
        assert (folder / "mx2" / "cluster.toml").read_text() == (folder / "mx1" / "cluster.toml").read_text()
        wait_until(lambda: run(HEALTH, folder).stdout.startswith("SMTPMESH OK - mx1, mx2:"), WAIT_S, "health is OK")
        shell.communicate(b"\n", timeout=WAIT_S)
    assert shell.returncode == 0, output.read_text()
    printed = output.read_text().partition("PAUSED\n")[2].splitlines()
    assert printed[:2] == ["mx2 chosen up", "spare outranked up"]
    assert printed[2].startswith("main ")
    assert any("relayed to smart host spare" in line for line in printed), printed


@pytest.mark.slow
def test_the_failover_test_passes(desk: Path) -> None:
    (desk / "test_failover.py").write_text(FAILOVER_TEST)
    (desk / "mx1").mkdir()
    (desk / "mx1" / "cluster.toml").write_text(CLUSTER.partition("<<'EOF'")[2].partition("EOF")[0])
    done = run(PYTEST, desk)
    assert "1 passed in" in done.stdout
    assert done.stderr == ""


@pytest.mark.slow
def test_the_demo_tells_of_a_detour_and_of_the_scores_on_one_screen(desk: Path) -> None:
    story = succeed(FIRST.splitlines()[0], desk)
    assert len(story.splitlines()) <= 50
    assert max(map(len, story.splitlines())) <= 100
    assert re.search(r"main took \d+.*through node [BC]", story.split("\n\n")[2]), story
    assert story.count("next hop  ") == 1
    unreliable = story.partition("\n3. ")[2].partition("\n\n")[0]
    scores = {name: int(score) for name, score in re.findall(r"(\w+) is .* reliability (\d+)%", unreliable)}
    assert scores["second"] < scores["third"], story
    assert "Result: third took" in unreliable, story
    assert re.search(r"No mail was lost: the cluster accepted (\d{3}) messages, and the providers got all \1 ", story)


@pytest.mark.alone
def test_the_demo_loses_nothing_and_shares_by_capacity(desk: Path) -> None:
    done = run(f"{FIRST.splitlines()[0]} --json", desk, timeout_s=240)
    assert done.returncode == 0, done.stderr
    ledger = json.loads(done.stdout)
    assert ledger["balanced"] is True
    assert (ledger["lost"], ledger["changed"], ledger["doubled_in_mesh"]) == ([], [], 0)
    assert ledger["submitted"] == ledger["accepted"] == ledger["delivered"]
    assert ledger["swallowed"] == 0
    assert "smart host A is late, and gives way" in done.stderr
    assert "smart host A is punctual and gets its mail back" in done.stderr
    assert all(double["reason"] for double in ledger["doubled"])
    assert ledger["burst_share"] is not None
    assert ledger["hang_delay_s_max"] is not None
    assert re.search(r"(?m)^ +c +host +\S+ +hanging ", done.stderr), done.stderr
    assert not re.search(r"\brelays?\b", done.stdout + done.stderr)
    shares = {host: item["share"] for host, item in ledger["hosts"].items()}
    assert shares == {host: pytest.approx(share, abs=SHARE_OFF_MAX) for host, share in SHARES.items()}


@pytest.mark.slow
def test_the_other_developer_commands_exist() -> None:
    shown = subprocess.run(
        [sys.executable, ROOT / "deploy" / "run.py"], capture_output=True, text=True, env=dict(os.environ), check=False
    )
    assert shown.returncode == 2
    for verb in ("demo", "test", "lint", "protos", "bench"):
        assert f"deploy/run.py {verb}" in shown.stdout
