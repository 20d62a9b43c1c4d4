"""The parameter types of `smtpmesh what-if`, and the tables that it prints."""

from collections.abc import Callable, Mapping
from typing import Any

import click

from router.class_ids import name_route, split_class_id
from router.hop_ids import name_hop
from smtp_edge.admin.client.forecast import Outlook, list_unproven, measure_left_mps
from smtp_edge.admin.wording import NO_HOST, name_node
from smtp_edge.base.monitoring.amounts import duration
from smtp_edge.cli.shared.tables import printable, table, wrap
lazy from smtpmesh.admin.v1 import admin_pb2 as pb

PER_S = "/s"
ASSUMED = "A capacity is measured only while a smart host is full. Any other host is assumed to take all that it may."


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


def show_verdict(outlook: Outlook) -> str:
    """Format the statements of a forecast, each on a line."""
    return wrap("\n".join(f"after: {printable(item.text)}" for item in outlook.list_statements()))


def show_what_if(answer: pb.WhatIfResponse, *, is_load_given: bool = True) -> str:
    """Format the mail flow of each class now and after the assumed change, side by side."""
    parts = [f"messages per second, as {answer.node_name} sees the cluster (database {answer.database_root[:8]})"]
    usual = [item for item in answer.classes if not _is_idle_size(item, answer)]
    for item in usual or answer.classes:
        lines = _show_flow(item, answer.period_s, has_load=is_load_given or answer.current_load)
        lines += [f"now: {printable(fault)}" for fault in item.faults]
        if item.then.stranded:
            lines.append(f"no smart host left: mail of {', '.join(map(name_node, item.then.stranded))} waits")
        parts.append("\n".join(lines))
    load = "The offered load is what clients submit now.\n" if answer.current_load else ""
    return "\n\n".join([*parts, load + ASSUMED])


def _show_flow(item: pb.ClassForecast, period_s: float, *, has_load: bool) -> list[str]:
    """Format the forecast of one class. Without `has_load`, it is for as much mail as can be delivered now."""
    if has_load:
        return _show_rates(item, period_s)
    if item.faults and not item.now.delivered_mps:
        return [f"route {name_route(item.class_id)}: {NO_HOST}, so all its mail waits"]
    return _show_shares(item) if _has_guess(item.now) else _show_rates(item, period_s)


def _is_idle_size(item: pb.ClassForecast, answer: pb.WhatIfResponse) -> bool:
    """Return True for a class of large messages that clients are not known to submit."""
    _, above_bytes = split_class_id(item.class_id)
    return above_bytes > 0 and not (answer.current_load and item.now.offered_mps)


def _has_guess(part: pb.Forecast) -> bool:
    return any(item.HasField("seen_mps") for item in part.exits)


def _show_rates(item: pb.ClassForecast, period_s: float) -> list[str]:
    """Format the table of one class: its totals, its exits, and the transfers between nodes, now and after."""
    rows = [
        ("offered", f"{item.now.offered_mps:.1f}", f"{item.then.offered_mps:.1f}"),
        ("delivered", _show_delivered(item.now), _show_delivered(item.then)),
        ("left waiting", _left_waiting(item.now), _left_waiting(item.then)),
        ("limit", _show_limit(item.now), _show_limit(item.then)),
    ]
    rows += _compare(_show_exits(item.now), _show_exits(item.then), absent="down", name=name_hop)
    rows += _compare(_show_transfers(item.now), _show_transfers(item.then), absent="-")
    quotas = _show_quotas("now", item.now, period_s) + _show_quotas("after", item.then, period_s)
    return [_format_table(item, rows), *quotas]


def _show_shares(item: pb.ClassForecast) -> list[str]:
    """Format only where the mail of a class would go, for a forecast whose load is itself a guess."""
    now, then = ({it.hop: f"{it.share:.0%}" for it in part.exits} for part in (item.now, item.then))
    rows = _compare(now, then, absent="down", name=name_hop)
    return [_format_table(item, rows), "no mail comes now, and the capacity is not measured; --load gives rates"]


def _format_table(item: pb.ClassForecast, rows: list[tuple[str, str, str]]) -> str:
    return table((f"route {name_route(item.class_id)}", "now", "after"), rows, fit=False)


def _show_delivered(part: pb.Forecast) -> str:
    return f"{'up to ' if list_unproven(part) else ''}{part.delivered_mps:.1f}"


def _show_limit(part: pb.Forecast) -> str:
    return "not measured" if _has_guess(part) else f"{part.bound_mps:.1f}"


def _show_quotas(column: str, part: pb.Forecast, period_s: float) -> list[str]:
    """Return the lines about the quotas that run out in a column of the table, if there are any."""
    spent = [item for item in part.exits if item.HasField("runs_out_s")]
    lines = [f"{column}: the quota of {name_hop(it.hop)} runs out in {duration(it.runs_out_s)}" for it in spent]
    if spent:
        counts = f"{part.delivered_mps * period_s:.0f} of {part.offered_mps * period_s:.0f} messages"
        lines.append(f"{column}: {counts} are delivered in {duration(period_s)}; the rates are means of that time")
    return lines


def _left_waiting(part: pb.Forecast) -> str:
    waiting = measure_left_mps(part)
    is_unsure = bool(list_unproven(part))
    if waiting < 0.05 and waiting <= max(0.001, 0.05 * part.offered_mps):
        return "not known" if is_unsure else "nothing"
    figure = f"{waiting:.1f}" if waiting >= 0.05 else f"{waiting:.3f}"
    return f"at least {figure}" if is_unsure else figure


def _compare(
    now: Mapping[str, str], then: Mapping[str, str], *, absent: str, name: Callable[[str], str] = str
) -> list[tuple[str, str, str]]:
    """Return a row for each key of two columns. A column that lacks the key has the text `absent`."""
    return [(name(key), now.get(key, absent), then.get(key, absent)) for key in sorted({*now, *then})]


def _show_exits(part: pb.Forecast) -> dict[str, str]:
    return {it.hop: f"{it.delivered_mps:.1f} ({it.share:.0%}){_show_capacity(it)}" for it in part.exits}


def _show_capacity(item: pb.ExitForecast) -> str:
    if not item.HasField("seen_mps"):
        return f" of {item.capacity_mps:.1f}"
    seen_mps = min(item.seen_mps, item.capacity_mps)  # a burst may have exceeded a configured rate
    return f" of at least {seen_mps:.1f}" if seen_mps >= 0.05 else ", capacity not measured"


def _show_transfers(part: pb.Forecast) -> dict[str, str]:
    return {_name_transfer(it): f"{it.mps:.1f}" for it in part.transfers}


def _name_transfer(item: pb.TransferForecast) -> str:
    return f"{name_node(item.sender)} -> {name_node(item.receiver)}{' (reserve)' if item.is_reserve else ''}"
