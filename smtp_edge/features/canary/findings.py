"""Makes the findings about canaries from the records of the smart hosts. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime

from smtp_edge.base.monitoring.amounts import duration
from smtp_edge.base.monitoring.findings import NOTE, WARNING, Cause, Finding
from smtp_edge.features.canary.record import HostRecord, Verdict

MISSING_MIN = 3
"""Canaries are reported as missing when this many in a row have stayed away. Single ones get lost by chance."""
REMEMBERED_MS = 86_400_000
"""For this long after a host has returned, a note still says which mail it may have swallowed."""
CAUSES = "its account may be under review, its queue may be stuck, or it may suppress mail to the canaries' address"


def judge_canaries(
    records: Mapping[str, HostRecord], refusals: Mapping[str, str], recipient: str, timeout_s: float, wall_ms: int
) -> Iterator[Finding]:
    """Yield the findings about hosts. `refusals` says why this relay's last canary was not accepted by some."""
    in_use = [record for record in records.values() if not record.is_set_aside]
    is_silent = any(record.missing >= MISSING_MIN for record in in_use) and not any(it.works for it in in_use)
    if is_silent:
        text = f"no canary reaches {recipient} through any smart host, so the way back may be at fault"
        yield Finding(Cause.CANARY_MISSING, "canary", WARNING, f"{text}; routing stays as it is")
    for name, record in records.items():
        verdict, last = record.verdict, record.last
        if verdict is not None and (record.is_set_aside or wall_ms < verdict.ended_ms + REMEMBERED_MS):
            yield describe_verdict(name, verdict)
        if last is None:
            reason = f": {refusals[name]}" if name in refusals else ""
            text = f"{name} is not judged by canaries, because it has not delivered one yet{reason}"
            yield Finding(Cause.CANARY_UNPROVEN, name, NOTE, text)
        elif name in refusals and record.sent.number - record.newest >= MISSING_MIN:
            yield Finding(Cause.CANARY_MISSING, name, WARNING, f"{name} takes no canaries: {refusals[name]}")
        elif record.is_set_aside or is_silent:
            continue
        elif record.missing >= MISSING_MIN:
            text = f"no canary through {name} has arrived since {_show_time(last.canary.sent_ms)}; it is still in use"
            yield Finding(Cause.CANARY_MISSING, name, WARNING, text)
        elif last.took_ms > 1000 * timeout_s:
            text = f"{name} delivers late: its last canary took {duration(last.took_ms / 1000)}"
            yield Finding(Cause.CANARY_LATE, name, WARNING, text)
        if last is not None and last.is_junk:
            yield Finding(Cause.CANARY_JUNK, name, WARNING, f"the last canary through {name} went to the junk folder")


def describe_verdict(name: str, verdict: Verdict) -> Finding:
    """Return the finding that says which mail a host may have swallowed, with the command that lists that mail."""
    since, count = _show_time(verdict.good.sent_ms), sum(verdict.taken.values())
    taken = f"at least {count} message{'s' * (count != 1)}"
    command = f"smtpmesh find --via {name} --status delivered --since {since}"
    if verdict.ended_ms:
        until = _show_time(verdict.ended_ms)
        text = f"{name} was set aside until {until}; it had taken {taken} after its last good canary of {since}"
        return Finding(Cause.EXIT_SET_ASIDE, name, NOTE, text, f"{command} --until {until}")
    text = f"{name} is set aside, as it accepts mail but delivers no canaries; it has taken {taken} since its last good"
    advice = f"# Ask the provider: {CAUSES}.\n# This lists the mail that may have to be sent again:\n{command}"
    return Finding(Cause.EXIT_SET_ASIDE, name, WARNING, f"{text} canary of {since}", advice)


def _show_time(wall_ms: int) -> str:
    return f"{datetime.fromtimestamp(wall_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
