"""The page of findings: levels from `Cause`, and as descriptions the first sentences of the entries in on-call.md."""

from __future__ import annotations

import re

from smtp_edge.base.monitoring.findings import Cause
from tests.manual.alerts import read_alerts
from tests.manual.markdown import DOCS, build_entry, build_page, wrap

INTRODUCTION = """
    These are the causes of the findings that `smtpmesh health` shows. Each links to its entry in [On call](on-call.md),
    which says what to do. The level is the usual one; it can rise or fall with the effect on mail. The
    [alert](reference-metrics.md#alerts) `SmtpmeshFinding` shows the warnings and critical findings that have no alert
    of their own.
"""
OTHERS_ALERT = "SmtpmeshFinding"


def render() -> str:
    """Return the page."""
    alerts = [alert for alert in read_alerts() if alert.name != OTHERS_ALERT]
    parts = [wrap(INTRODUCTION)]
    for section in (DOCS / "on-call.md").read_text("utf-8").split("\n## ")[1:]:
        entries = []
        for name, text in re.findall(r"(?ms)^### (\S+)\n\n(.*?)(?:\.\s|\n\n)", f"{section}\n"):
            facts = [Cause(name).level.word, *(f"`{alert.name}`" for alert in alerts if name in alert.causes)]
            entries.append(build_entry(f"[{name}](on-call.md#{name})", facts, text.replace("](#", "](on-call.md#")))
        if entries:
            parts += [f"## {section.splitlines()[0]}", "\n".join(entries)]
    return build_page("Findings", parts)
