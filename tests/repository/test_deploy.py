"""The shipped Kubernetes and systemd files agree with the code and with the manual."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest

from smtp_edge.config.values.endpoints import AUTHORITY_PORT
from smtp_edge.daemon.process import STOP_MAX_S

ROOT = Path(__file__).parents[2]


def find(pattern: str, file: str) -> str:
    found = re.search(pattern, (ROOT / file).read_text("utf-8"))
    assert found is not None, pattern
    return found[1]


def test_a_pod_has_time_to_drain_and_then_to_stop() -> None:
    grace_s = int(find(r"terminationGracePeriodSeconds: (\d+)", "deploy/kubernetes/smtpmesh.yaml"))
    drain_s = int(find(r"preStop.*--timeout, (\d+)s", "deploy/kubernetes/smtpmesh.yaml"))
    assert grace_s > drain_s + STOP_MAX_S


def test_pods_renew_their_certificates_at_the_documented_authority() -> None:
    address = find(r"smtpmesh init authority .*--address (\S+)", "docs/deploy.md")
    settings = tomllib.loads((ROOT / "deploy/kubernetes/node.toml").read_text("utf-8"))
    assert settings["cluster"]["authority"] == f"{address}:{AUTHORITY_PORT}"


@pytest.mark.parametrize("unit", ["smtpmesh.service", "smtpmesh@.service"])
def test_the_service_may_write_to_the_documented_maildir_root(unit: str) -> None:
    root = find(r'root = "([^"]+)"', "docs/builtin-sinks.md")
    assert f"-{root}" in find(r"ReadWritePaths=(.*)", f"deploy/systemd/{unit}").split()


def test_the_relays_unit_brings_along_the_renewal_which_runs_as_another_user() -> None:
    unit = find(r"(?m)^Wants=(smtpmesh.*)", "deploy/systemd/smtpmesh.service")
    assert find(r"ExecStart=\S+ (\S+)", f"deploy/systemd/{unit}") == "authority"
    assert find(r"User=(.*)", f"deploy/systemd/{unit}") != find(r"User=(.*)", "deploy/systemd/smtpmesh.service")
    assert unit in find(r"try-restart (.*)", "deploy/debian/postinst").split()
