"""Remembers the periods in which smart hosts have lost canaries, so that searches can mark their mail.

Gossip has only the last outage of a host. Each node therefore keeps its own list, for as long as it keeps the history
of mail. An outage whose canaries all arrive in the end was only a delay, and is forgotten.
This module does no I/O.
"""

from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from smtp_edge.features.canary.record import MISSING_MIN, TRACKED_MAX, HostRecord, Outage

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
    updated += [Outage(name, losing[name], awaited=frozenset()) for name in sorted(losing.keys() - open_hosts)]
    updated = [_follow(outage, records.get(outage.host, HostRecord())) for outage in updated]
    kept = [outage for outage in updated if _is_kept(outage, wall_ms - kept_ms)]
    return tuple(kept[-OUTAGES_MAX:])


def strike_off(outage: Outage, numbers: Collection[int]) -> Outage:
    """Return an outage that no longer awaits these canaries of its host."""
    return replace(outage, awaited=outage.awaited.difference(numbers)) if outage.awaited else outage


def _follow(outage: Outage, record: HostRecord) -> Outage:
    """Return an outage with the canaries that have been sent or have arrived since the last look."""
    if not outage.until_ms and outage.awaited is not None:
        awaited = outage.awaited.union(_list_suspect(record)[: TRACKED_MAX + 1])
        outage = replace(outage, awaited=awaited if 0 < len(awaited) <= TRACKED_MAX else None)
    if not outage.awaited:
        return outage
    found = record.verdict.found if record.verdict is not None else ()
    return strike_off(outage, (*record.arrived, *found))


def _list_suspect(record: HostRecord) -> range:
    """Return the numbers of the canaries that a losing host has got since its last good one, beside other mail."""
    if record.is_set_aside and record.verdict is not None:
        return range(record.verdict.good.number + 1, record.verdict.number + 1)
    return range(record.newest + 1, record.sent.number + 1)


def _is_kept(outage: Outage, oldest_ms: int) -> bool:
    if not outage.until_ms:
        return True
    return oldest_ms < outage.until_ms and outage.awaited != frozenset()


def _end(outage: Outage, wall_ms: int) -> Outage:
    return outage if outage.until_ms else replace(outage, until_ms=wall_ms)


def _find_loss(record: HostRecord) -> int:
    """Return when the last good canary of a host was sent if the host is losing canaries, and otherwise 0."""
    if record.is_set_aside and record.verdict is not None:
        return record.verdict.good.sent_ms
    return record.last.canary.sent_ms if record.last is not None and record.missing >= MISSING_MIN else 0
