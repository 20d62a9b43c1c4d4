"""Summarises a finished simulation as text or JSON: a timeline, counts of messages, and failover times."""

import math
import statistics
from bisect import bisect_left
from dataclasses import asdict, dataclass
from typing import Any

from smtp_edge.simulation.mesh import Mesh

WINDOW_S = 4.0
"""The time that one line of the report's timeline covers. Over shorter times, throughput is mostly noise."""
PLOT_WINDOW_S = 1.0
"""The time over which throughput is averaged in plots. It is short, so that failures show when they happened."""
WINDOW_MIN_S = 0.001
"""The shortest time that gets a line in the timeline.

Closing a mesh advances its clock by a microsecond, which would otherwise add an empty last line.
"""
BAR_CHARACTERS = 30


@dataclass(frozen=True, slots=True)
class TimeWindow:
    """The throughput and other figures of one time interval of a simulation."""

    since: float
    until: float
    delivered_mps: float
    offered_mps: float
    bound_mps: float
    queued: int
    events: tuple[str, ...]
    hosts_mps: dict[str, float]
    """The messages a second that reached each host."""


@dataclass(frozen=True, slots=True)
class Report:
    """The results of a simulation: throughput over time, what became of the mail, and how quickly relays rerouted."""

    duration_s: float
    windows: tuple[TimeWindow, ...]
    bounds: tuple[tuple[float, float], ...]
    """The most messages a second that the mesh could have carried, as a pair of time and rate for each change."""
    accepted: int
    refused: int
    delivered: int
    queued: int
    lost: int
    destroyed: int
    """The number of lost messages that were on disks which the scenario destroyed. They are included in `lost`."""
    swallowed: int
    """The messages that a smart host has accepted and will never deliver. They are included in `delivered`."""
    bounced: int
    """The messages whose senders have received a bounce."""
    doubled: int
    """The number of duplicate deliveries to smart hosts, whatever their cause."""
    doubled_inside: int
    """The number of duplicate deliveries that were not caused by a lost reply of a smart host."""
    revisits: int
    steps_back: int
    transfers: int
    p50_s: float
    p95_s: float
    shares: dict[str, float]
    rerouted: tuple[tuple[float, str, str, float], ...]
    """For each time that a relay stopped using a failed next hop: when it failed, the hop, the relay, and the delay."""

    def values(self) -> dict[str, Any]:
        """Return the figures as JSON values."""
        return asdict(self)


def build_report(mesh: Mesh, window_s: float = WINDOW_S) -> Report:
    """Collect the figures of a mesh that has run."""
    delays = sorted(mesh.ledger.delays_s)
    return Report(
        duration_s=mesh.now,
        windows=tuple(_build_windows(mesh, window_s)),
        bounds=tuple(_list_bounds(mesh)),
        accepted=mesh.accepted,
        refused=mesh.ledger.refused,
        delivered=mesh.delivered,
        queued=mesh.queued,
        lost=mesh.lost,
        destroyed=mesh.destroyed,
        swallowed=mesh.swallowed,
        bounced=mesh.bounced,
        doubled=mesh.doubled,
        doubled_inside=mesh.doubled_inside,
        revisits=mesh.ledger.revisits,
        steps_back=mesh.ledger.steps_back,
        transfers=mesh.ledger.transfers,
        p50_s=statistics.median(delays) if delays else 0.0,
        p95_s=delays[math.ceil(0.95 * len(delays)) - 1] if delays else 0.0,
        shares=mesh.shares(),
        rerouted=tuple((item.failed_at, item.hop, item.relay, item.after_s) for item in mesh.rerouted),
    )


def _list_bounds(mesh: Mesh) -> list[tuple[float, float]]:
    """Return the time and the new value of each change of the most that the mesh could carry."""
    changes = []
    last_mps = None
    for sample in mesh.samples:
        if sample.bound_mps != last_mps:
            changes.append((sample.at, sample.bound_mps))
            last_mps = sample.bound_mps
    return changes


def _build_windows(mesh: Mesh, window_s: float) -> list[TimeWindow]:
    """Divide the run into intervals of `window_s`, and return the figures of each."""
    windows = []
    offered = sorted(mesh.ledger.accepted.values())
    since = 0.0
    while since < mesh.now - WINDOW_MIN_S:
        until = min(since + window_s, mesh.now)
        samples = [sample for sample in mesh.samples if since <= sample.at < until]
        windows.append(
            TimeWindow(
                since,
                until,
                mesh.throughput_mps(since, until),
                (bisect_left(offered, until) - bisect_left(offered, since)) / (until - since),
                statistics.fmean(sample.bound_mps for sample in samples) if samples else 0.0,
                samples[-1].queued if samples else 0,
                tuple(f"{at:.1f} s {what}" for at, what in mesh.events if since <= at < until),
                mesh.rates(since, until),
            )
        )
        since = until
    return windows


def render(report: Report) -> str:
    """Return a report as text, in lines of at most 120 characters."""
    most = max((max(window.delivered_mps, window.bound_mps) for window in report.windows), default=1.0) or 1.0
    lines = ["   time      accepted  delivered      bound   queued  (messages a second; # delivered, | bound)"]
    for window in report.windows:
        filled = round(BAR_CHARACTERS * min(1.0, window.delivered_mps / most))
        mark = min(BAR_CHARACTERS, round(BAR_CHARACTERS * window.bound_mps / most))
        bar = "#" * filled + " " * (BAR_CHARACTERS - filled + 1)
        bar = bar[:mark] + "|" + bar[mark + 1 :]
        lines.append(
            f"{window.since:6.1f} s   {window.offered_mps:9.1f}  {window.delivered_mps:9.1f}  {window.bound_mps:9.1f}"
            f"  {window.queued:7d}  {bar}"
        )
        lines += [f"           {event}" for event in window.events]
    lines += ["", *_render_balance(report)]
    return "\n".join(lines)


def _render_balance(report: Report) -> list[str]:
    """Return the lines below the timeline, which say what became of the mail."""
    lines = [
        f"accepted  {report.accepted}   delivered {report.delivered}   still queued {report.queued}   "
        f"refused to clients {report.refused}",
        f"bounced   {report.bounced}",
        f"lost      {report.lost}" + (f", {report.destroyed} of them with a disk" if report.destroyed else ""),
        *([f"swallowed {report.swallowed} of the delivered ones, by smart hosts"] if report.swallowed else []),
        f"doubled   {report.doubled_inside} inside the mesh, {report.doubled - report.doubled_inside} outside",
        f"delay     median {report.p50_s:.2f} s, 95 % within {report.p95_s:.2f} s; "
        f"{report.transfers} transfers between relays",
        f"loops     {report.revisits} transfers to a relay again, and {report.steps_back} steps back out of dead ends",
        "shares    " + "   ".join(f"{host} {share:.1%}" for host, share in report.shares.items()),
    ]
    for failed_at, hop, relay, after_s in report.rerouted:
        lines.append(f"rerouted  {failed_at:.1f} s {hop}: {relay} left it after {after_s * 1000:.0f} ms")
    return lines
