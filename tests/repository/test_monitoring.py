"""The alerts and the dashboard in `deploy/monitoring` ask for metrics that relays have, and each alert fires."""

import json
import re
import subprocess

import pytest

from tests.repository.monitoring_files import MONITORING, PROMTOOL, ROOT


def list_metrics(text: str) -> set[str]:
    return {name.removesuffix("_bucket") for name in re.findall(r"\bsmtpmesh_\w+", text)}


def test_alerts_and_panels_ask_for_metrics_of_the_manual() -> None:
    known = list_metrics((ROOT / "docs" / "reference-metrics.md").read_text("utf-8"))
    panels = json.loads((MONITORING / "dashboard.json").read_text("utf-8"))["panels"]
    asked = "\n".join(target["expr"] for panel in panels for target in panel["targets"])
    assert list_metrics(asked) - known == set()
    assert list_metrics((MONITORING / "alerts.yml").read_text("utf-8")) - known == set()


def test_every_alert_has_a_test() -> None:
    names = re.findall(r"- alert: (\w+)", (MONITORING / "alerts.yml").read_text("utf-8"))
    tested = re.findall(r"^- name: (\w+)$", (MONITORING / "alerts_test.yml").read_text("utf-8"), re.MULTILINE)
    assert names == tested


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.skipif(PROMTOOL is None, reason="needs promtool (Debian's prometheus)")
def test_each_alert_fires_by_its_fault_and_is_silent_else() -> None:
    done = subprocess.run(
        [str(PROMTOOL), "test", "rules", "alerts_test.yml"], cwd=MONITORING, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
