"""Groups the findings that stop the same mail, so that their effect can be said once. This module does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from smtp_edge.base.monitoring.findings import Finding


@dataclass(frozen=True, slots=True)
class Stop:
    """Some routes whose mail has no way out, with the findings that cause this."""

    routes: tuple[str, ...]
    waiting: int
    causes: Sequence[Finding]


def list_stops(findings: Sequence[Finding]) -> list[Stop]:
    """Return the stops, the widest first. A finding joins a stop that includes all its routes and nodes."""
    causes = [finding for finding in findings if finding.routes]
    causes.sort(key=lambda finding: (-len(finding.routes), -len(finding.nodes)))
    groups: dict[Finding, list[Finding]] = {}
    for cause in causes:
        widest = next((other for other in groups if _includes(other, cause)), cause)
        groups.setdefault(widest, []).append(cause)
    return [Stop(widest.routes, max(cause.waiting for cause in group), group) for widest, group in groups.items()]


def _includes(wide: Finding, narrow: Finding) -> bool:
    return set(narrow.routes) <= set(wide.routes) and set(narrow.nodes) <= set(wide.nodes)
