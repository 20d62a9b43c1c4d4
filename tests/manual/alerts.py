"""Reads the alerts from the shipped Prometheus rules."""

import re
from dataclasses import dataclass

from smtp_edge.base.monitoring.causes import Cause
from tests.manual.markdown import ROOT

RULES = ROOT / "deploy" / "monitoring" / "alerts.yml"


@dataclass(frozen=True, slots=True)
class Alert:
    """One alerting rule."""

    name: str
    wait: str
    """How long the condition must hold, such as `5m`."""
    severity: str
    """Empty if the alert has the level of its finding."""
    causes: tuple[Cause, ...]
    """The causes of the findings that the alert shows. Empty if it watches something else."""
    comment: str


def read_alerts() -> list[Alert]:
    """Return the alerts in the order of the file."""
    return [parse_alert(text) for text in RULES.read_text("utf-8").split("- alert: ")[1:]]


def parse_alert(text: str) -> Alert:
    """Parse the lines of one rule, which begin with its name."""
    wait = re.search(r"\n +for: (\w+)", text)
    severity = re.search(r"severity: (\w+)", text)
    own_part = re.split(r"\s(?:unless|or) ", text[text.index("expr: ") :])[0]
    selector = re.search(r'expr: [^:]*?smtpmesh:(?:finding|trouble)\{[^}]*?cause(=~|!~|=)"([^"]+)"', own_part)
    causes = [it for it in Cause if selector and bool(re.fullmatch(selector[2], it)) == (selector[1] != "!~")]
    return Alert(
        name=text.split()[0],
        wait=wait[1] if wait else "0m",
        severity=severity[1] if severity else "",
        causes=tuple(causes),
        comment=" ".join(re.findall(r"(?m)^    # (.*)", text)),
    )
