"""Routes and links as tables. Pure: messages in, text out."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from smtp_edge.cli.shared.tables import duration, latency, percent, table


def show_routes(answer: Any) -> str:
    """One table for each class."""
    parts = [f"routing table of {answer.node_name}, database {answer.database_root}{_plan(answer)}"]
    for route in answer.routes:
        parts.append(f"\nclass {route.class_id}: {route.backlog} waiting, {route.rule}{_pinned(route)}")
        parts.append(_hop_table(route.next_hops))
    if not answer.routes:
        parts.append("\nno class yet: a domain that is delivered directly appears with its first mail")
    parts += _footnote(hop for route in answer.routes for hop in route.next_hops)
    return "\n".join(parts)


def _plan(answer: Any) -> str:
    return f", plan {answer.plan.digest} of {answer.plan.age_s:.0f} s ago" if answer.HasField("plan") else ""


def _pinned(route: Any) -> str:
    return f" (pinned to {route.pinned_to} for {duration(route.pinned_s)} more)" if route.pinned_to else ""


def show_explanation(answer: Any) -> str:
    """The chosen next hop for an address, and all candidates."""
    first = []
    if answer.expanded_by:
        who = " or ".join(answer.expanded_by)
        first = [f"sink {who} is asked first: it may replace {answer.address} (a list, an alias)"]
        if not answer.HasField("route"):
            return f"{first[0]}\nno route accepts the address if it does not"
        first.append("if it does not:")
    chosen = next((hop for hop in answer.route.next_hops if hop.hop == answer.chosen), None)
    where = f"{chosen.label} ({chosen.hop})" if chosen is not None else "none, the mail waits"
    lines = [
        *first,
        f"{answer.address} belongs to class {answer.class_id} (route {answer.matched_rule})",
        f"next hop: {where}; rule: {answer.route.rule}{_pinned(answer.route)}",
        "",
        _hop_table(answer.route.next_hops),
        *_footnote(answer.route.next_hops),
        "",
        f"at most {answer.bound_mps:.1f} messages/s from here to all exits"
        + (f"; limited by {', '.join(answer.bottleneck)}" if answer.bottleneck else ""),
        *(f"path  {path}" for path in answer.paths),
        f"database {answer.database_root}",
    ]
    return "\n".join(lines)


def show_links(answer: Any) -> str:
    """The link-state database."""
    rows = [
        (
            link.origin_name,
            link.hop_label,
            link.hop.partition(":")[0],
            link.state,
            percent(link.availability),
            percent(link.reliability),
            f"{link.capacity_mps:.1f}/s",
            latency(link.latency_s if link.latency_s else None),
            link.samples,
            ",".join(link.classes) or "-",
        )
        for link in answer.links
    ]
    head = ("from", "to", "kind", "state", "available", "reliable", "capacity", "latency", "samples", "classes")
    limits = [
        f"\n{link.hop_label} takes from {link.origin_name}: {link.learned_limits} (learned)"
        for link in answer.links
        if link.learned_limits
    ]
    return f"{table(head, rows)}\n{''.join(limits)}\ndatabase {answer.database_root}"


def _share(hop: Any) -> float:
    """Part of the class' mail for this hop: the plan sets what relays get, and exits divide the rest."""
    if not hop.HasField("plan_share"):
        return float(hop.share)
    return float(hop.plan_share if hop.hop.startswith("peer:") else hop.plan_share * hop.share)


def _hop_table(hops: Iterable[Any]) -> str:
    rows = [
        (
            hop.label,
            hop.hop.partition(":")[0],
            hop.verdict,
            hop.state,
            percent(_share(hop)) if _share(hop) else "-",
            percent(hop.availability),
            percent(hop.reliability),
            f"{hop.capacity_mps:.1f}/s{'' if hop.capacity_proven else '?'}",
            latency(hop.latency_s if hop.HasField("latency_s") else None),
            f"{hop.inflight}/{hop.window}",
            "-" if hop.backlog_source == "exit" else str(hop.backlog_there),
            f"{hop.gain:.1f}",
            hop.reason,
        )
        for hop in hops
    ]
    head = (
        "next hop", "kind", "verdict", "state", "share", "available", "reliable",
        "capacity", "latency", "in use", "backlog", "gain", "reason",
    )  # fmt: skip
    return table(head, rows)


def _footnote(hops: Iterable[Any]) -> list[str]:
    return ["", "? an assumption: not measured yet"] if any(not hop.capacity_proven for hop in hops) else []
