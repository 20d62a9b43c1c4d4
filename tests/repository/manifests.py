"""Renders the Helm chart. `python -m tests.repository.manifests` writes the files that are derived from others."""

import hashlib
import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

from tests.conftest import find_command

HELM = find_command("helm") or "helm"
DEPLOY = Path(__file__).parents[2] / "deploy"
CHART = DEPLOY / "helm/smtpmesh"
MANIFESTS = DEPLOY / "kubernetes/smtpmesh.yaml"
VALUES = DEPLOY / "kubernetes/values.yaml"
ALERTS, ALERTS_OF_CHART = DEPLOY / "monitoring/alerts.yml", CHART / "files/alerts.yml"

_LOGIN = {"host": "smtp.example.net", "user": "relay"}
_USUAL = {"providers": {"main": {**_LOGIN, "password": "first"}}, "allowNetworks": ["192.0.2.0/24", "10.244.0.1/32"]}
VALUE_SETS: dict[str, dict[str, Any]] = {
    "copies": _USUAL,
    "single": {
        **_USUAL,
        "providers": {"main": {**_LOGIN, "existingSecret": "provider"}},
        "queue": {"copies": 1},
        "tls": {"existingSecret": "tls"},
        "logins": {"existingSecret": "logins"},
        "dkim": [{"domains": ["example.org"], "selector": "mesh", "existingSecret": "dkim"}],
        "service": {"type": "NodePort"},
    },
    "postgresql": {
        **_USUAL,
        "queue": {
            "postgresql": {
                "url": "postgresql://smtpmesh@192.0.2.1/postgres?sslmode=prefer",
                "existingSecret": "database",
            }
        },
    },
    "cert-manager": {
        **_USUAL,
        "authority": {"certManager": True},
        "serviceMonitor": {"enabled": True},
        "prometheusRule": {"enabled": True, "labels": {"release": "prometheus"}},
        "networkPolicy": {"clients": [{"podSelector": {"matchLabels": {"app": "shop"}}}]},
        "podLabels": {"team": "mail"},
        "tolerations": [{"key": "mail", "operator": "Exists"}],
        "env": [{"name": "TZ", "value": "UTC"}],
        "commonLabels": {"team": "platform"},
        "serviceAccount": {"name": "sender", "automount": False},
        "extraVolumes": [{"name": "scratch", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
        "zoneLabel": "team",
    },
}
"""The values that the tests render and that `bench chart` installs."""


def render(values: dict[str, Any] | Path, *, with_test: bool = False) -> str:
    """Return the chart's manifests for some values. Raises ValueError with Helm's message."""
    text = values.read_text("utf-8") if isinstance(values, Path) else json.dumps(values)
    options = [f"--skip-tests={not with_test}", "--kube-version=1.29.0", "--values=-"]
    command = [HELM, "template", "smtpmesh", str(CHART), *options]
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=120, check=False)
    if done.returncode:
        raise ValueError(done.stderr)
    return re.sub(r"\n+(---\n|\Z)", r"\n\1", re.sub(r"(?m) +$", "", done.stdout))


def render_plain() -> str:
    """Return the manifests for use without Helm, in any namespace."""
    of_helm = r'namespace: "default"|helm\.sh/chart: .*|app\.kubernetes\.io/managed-by: Helm'
    return re.sub(rf"(?m)^ +({of_helm})\n", "", render(VALUES))


def build_heading() -> str:
    """Return the first lines of the manifests. Their digest shows without Helm whether the manifests are current."""
    sources = [VALUES, CHART / "Chart.yaml", CHART / "values.yaml", *sorted(CHART.glob("templates/*"))]
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in sources)).hexdigest()[:16]
    return f"# Rendered from the Helm chart with values.yaml, as docs/deploy.md describes.\n# Sources: {digest}\n"


if __name__ == "__main__":
    shutil.copyfile(ALERTS, ALERTS_OF_CHART)
    MANIFESTS.write_text(build_heading() + render_plain(), "utf-8")
