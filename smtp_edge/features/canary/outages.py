"""Remembers the periods in which smart hosts have lost canaries, so that searches can mark their mail.

Gossip has only the last outage of a host. Each node therefore keeps its own list, for as long as it keeps the history
of mail. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from smtp_edge.features.canary.findings import MISSING_MIN
from smtp_edge.features.canary.record import HostRecord, Outage

OUTAGES_MAX = 1000
"""The most outages that are remembered. The oldest are forgotten first."""


def update_outages(
    outages: Sequence[Outage], records: Mapping[str, HostRecord], wall_ms: int, kept_ms: int
) -> tuple[Outage, ...]:
    """Return the outages with those that have begun or ended, and without those that ended over `kept_ms` ago."""
    losing = {name: since_ms for name, record in records.items() if (since_ms := _find_loss(record))}
    open_hosts = {outage.host for outage in outages if not outage.until_ms}
    recovered = open_hosts - losing.keys()
    updated = [_end(outage, wall_ms) if outage.host in recovered else outage for outage in outages]
    updated += [Outage(name, since_ms) for name, since_ms in sorted(losing.items()) if name not in open_hosts]
    kept = [outage for outage in updated if not outage.until_ms or wall_ms < outage.until_ms + kept_ms]
    return tuple(kept[-OUTAGES_MAX:])


def _end(outage: Outage, wall_ms: int) -> Outage:
    return outage if outage.until_ms else replace(outage, until_ms=wall_ms)


def _find_loss(record: HostRecord) -> int:
    """Return when the last good canary of a host was sent if the host is losing canaries, and otherwise 0."""
    if record.is_set_aside and record.verdict is not None:
        return record.verdict.good.sent_ms
    return record.last.canary.sent_ms if record.last is not None and record.missing >= MISSING_MIN else 0
