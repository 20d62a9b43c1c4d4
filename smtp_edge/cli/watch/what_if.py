"""The parameter types of `smtpmesh what-if`, and the tables that it prints."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import click

from smtp_edge.admin import messages as pb
from smtp_edge.admin.wording import name_hop, name_node
from smtp_edge.base.monitoring.amounts import duration
from smtp_edge.cli.shared.tables import table

PER_S = "/s"
ASSUMED = "Capacities are those measured so far: an exit that was never fully loaded may take more."


class Rate(click.ParamType):  # type: ignore[type-arg]
    """A parameter type for a rate in messages per second, written as `400/s` or `400`."""

    name = "RATE"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Convert a rate to a positive number of messages per second."""
        text = str(value).removesuffix(PER_S)
        try:
            rate_mps = float(text)
        except ValueError:
            rate_mps = -1.0
        if not 0 < rate_mps < float("inf"):
            self.fail(f"{value!r} is not a rate; write messages per second, such as 400/s", param, ctx)
        return rate_mps


class Slow(click.ParamType):  # type: ignore[type-arg]
    """A parameter type for a smart host and a factor by which its capacity is multiplied: `HOST=FACTOR`."""

    name = "HOST=FACTOR"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, float]:
        """Split `HOST=FACTOR` into the host's name and the factor."""
        host, separator, factor = str(value).partition("=")
        try:
            number = float(factor)
        except ValueError:
            number = -1.0
        if not (separator and host) or not 0 <= number < float("inf"):
            self.fail(f"{value!r} is not HOST=FACTOR; write s1=0.5 for half the speed of s1", param, ctx)
        return host, number


def show_what_if(answer: pb.WhatIfResponse) -> str:
    """Format the mail flow of each class now and after the assumed change, side by side."""
    return "\n\n".join(
        [
            f"messages per second, as {answer.node_name} sees the cluster (database {answer.database_root[:8]})",
            *(_show_class(item, answer.period_s) for item in answer.classes),
            f"{_show_load(answer)}{ASSUMED}",
        ]
    )


def _show_load(answer: pb.WhatIfResponse) -> str:
    return "The offered load is what clients submit now.\n" if answer.current_load else ""


def _show_class(item: pb.ClassForecast, period_s: float) -> str:
    """Format the table of one class: its totals, its exits, and the transfers between nodes, now and after."""
    rows = [("class " + item.class_id, "now", "after")]
    rows += [
        ("offered", f"{item.now.offered_mps:.1f}", f"{item.then.offered_mps:.1f}"),
        ("delivered", f"{item.now.delivered_mps:.1f}", f"{item.then.delivered_mps:.1f}"),
        ("left waiting", _left_waiting(item.now), _left_waiting(item.then)),
        ("limit", f"{item.now.bound_mps:.1f}", f"{item.then.bound_mps:.1f}"),
    ]
    rows += _compare(_show_exits(item.now), _show_exits(item.then), absent="down", name=name_hop)
    rows += _compare(_show_transfers(item.now), _show_transfers(item.then), absent="-")
    lines = [table(rows[0], rows[1:], fit=False)]
    if item.then.stranded:
        lines.append(f"no exit left: mail of {', '.join(name_node(node) for node in item.then.stranded)} waits")
    lines += _show_quotas("now", item.now, period_s)
    lines += _show_quotas("after", item.then, period_s)
    return "\n".join(lines)


def _show_quotas(column: str, part: pb.Forecast, period_s: float) -> list[str]:
    """Return the lines about the quotas that run out in a column of the table, if there are any."""
    spent = [item for item in part.exits if item.HasField("runs_out_s")]
    lines = [f"{column}: the quota of {name_hop(it.hop)} runs out in {duration(it.runs_out_s)}" for it in spent]
    if spent:
        counts = f"{part.delivered_mps * period_s:.0f} of {part.offered_mps * period_s:.0f} messages"
        lines.append(f"{column}: {counts} are delivered in {duration(period_s)}; the rates are means of that time")
    return lines


def _left_waiting(part: pb.Forecast) -> str:
    waiting = part.offered_mps - part.delivered_mps
    if waiting >= 0.05:
        return f"{waiting:.1f}"
    return f"{waiting:.3f}" if waiting > max(0.001, 0.05 * part.offered_mps) else "nothing"


def _compare(
    now: Mapping[str, str], then: Mapping[str, str], *, absent: str, name: Callable[[str], str] = str
) -> list[tuple[str, str, str]]:
    """Return a row for each key of two columns. A column that lacks the key has the text `absent`."""
    return [(name(key), now.get(key, absent), then.get(key, absent)) for key in sorted({*now, *then})]


def _show_exits(part: pb.Forecast) -> dict[str, str]:
    return {it.hop: f"{it.delivered_mps:.1f} ({it.share:.0%}) of {it.capacity_mps:.1f}" for it in part.exits}


def _show_transfers(part: pb.Forecast) -> dict[str, str]:
    return {f"{name_node(it.sender)} -> {name_node(it.receiver)}": f"{it.mps:.1f}" for it in part.transfers}
