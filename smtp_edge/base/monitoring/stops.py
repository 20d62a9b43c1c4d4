"""Groups the findings that stop the same mail, so that their effect can be said once. This module does no I/O."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

from router.class_ids import name_route
from smtp_edge.base.monitoring.findings import Finding


@dataclass(frozen=True, slots=True)
class Stop:
    """Some routes whose mail has no way out, with the findings that cause this."""

    routes: tuple[str, ...]
    waiting: int
    causes: Sequence[Finding]

    def describe(self) -> str:
        waiting = f" ({self.waiting} waiting)" if self.waiting else ""
        return f"no way out for {', '.join(map(name_route, self.routes))}{waiting}"

    def list_bare_causes(self) -> list[Finding]:
        """Return the causes without their effects."""
        return [replace(cause, routes=(), waiting=0) for cause in self.causes]


def list_stops(findings: Sequence[Finding]) -> list[Stop]:
    """Return the stops, the widest first. A finding joins a stop that includes all its routes and nodes."""
    causes = [finding for finding in findings if finding.routes]
    causes.sort(key=lambda finding: (-len(finding.routes), -len(finding.nodes)))
    groups: dict[Finding, list[Finding]] = {}
    for cause in causes:
        widest = next((other for other in groups if _includes(other, cause)), cause)
        groups.setdefault(widest, []).append(cause)
    return [Stop(widest.routes, _count_waiting(group), group) for widest, group in groups.items()]


def split_shared_stops(findings: Sequence[Finding]) -> tuple[list[Stop], list[Finding]]:
    """Return the stops that have several causes, and the findings that are not among those causes."""
    shared = [stop for stop in list_stops(findings) if len(stop.causes) > 1]
    keys = {cause.key for stop in shared for cause in stop.causes}
    return shared, [finding for finding in findings if finding.key not in keys]


def _count_waiting(causes: Sequence[Finding]) -> int:
    """Count the mail that some causes stop. Those of one node count the same mail, but nodes may blame others."""
    most: Counter[str] = Counter()
    for cause in causes:
        most |= Counter(dict(cause.waiting_at))
    return max(most.total(), *(cause.waiting for cause in causes))


def _includes(wide: Finding, narrow: Finding) -> bool:
    return set(narrow.routes) <= set(wide.routes) and set(narrow.nodes) <= set(wide.nodes)
