"""The shipped systemd files agree with the code and with the manual."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def find(pattern: str, file: str) -> str:
    found = re.search(pattern, (ROOT / file).read_text("utf-8"))
    assert found is not None, pattern
    return found[1]


@pytest.mark.parametrize("unit", ["smtpmesh.service", "smtpmesh@.service"])
def test_the_service_may_write_to_the_documented_maildir_root(unit: str) -> None:
    root = find(r'root = "([^"]+)"', "docs/builtin-sinks.md")
    assert f"-{root}" in find(r"ReadWritePaths=(.*)", f"deploy/systemd/{unit}").split()


@pytest.mark.parametrize("relay", ["smtpmesh.service", "smtpmesh@.service"])
def test_the_relays_unit_brings_along_the_renewal_which_runs_as_another_user(relay: str) -> None:
    wanted = find(r"(?m)^Wants=(smtpmesh.*)", f"deploy/systemd/{relay}")
    unit = wanted.replace("%i", "")
    assert find(r"ExecStart=\S+ (\S+)", f"deploy/systemd/{unit}") == "authority"
    assert find(r"--config (.*)", f"deploy/systemd/{unit}") == find(r"--config (.*)", f"deploy/systemd/{relay}")
    assert find(r"User=(.*)", f"deploy/systemd/{unit}") != find(r"User=(.*)", f"deploy/systemd/{relay}")
    assert wanted.replace("%i", "*") in find(r"try-restart (.*)", "deploy/debian/postinst").replace("'", "").split()


def test_the_health_check_of_the_image_does_not_judge_the_smart_hosts() -> None:
    assert find(r"HEALTHCHECK .* CMD (.*)", "deploy/Dockerfile") == "smtpmesh status --local || exit 1"


@pytest.mark.slow
def test_the_script_of_the_compose_file_makes_a_folder_for_each_node(tmp_path: Path) -> None:
    compose = ROOT / "deploy" / "compose"
    script = (compose / "cluster.sh").read_text("utf-8").replace("chown", ":")
    script = script.replace("/nodes", str(tmp_path)).replace(" /node.toml", f" {compose}/node.toml")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    subprocess.run(["sh", "-c", script, "sh", "mx1", "mx2"], env=os.environ | {"PATH": path}, check=True)
    assert (tmp_path / "mx2" / "node.crt").exists()
