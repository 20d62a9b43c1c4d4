"""Prepares the stored outages and the availability of providers for the console. This module does no I/O."""

from collections import defaultdict
from collections.abc import Mapping

from router.decision import HopState
from smtp_edge.admin import outage_words
from smtp_edge.admin.client.outages import DAY_S, HOST, LINK, OutageLogs, compute_availability, list_observed
from smtp_edge.core.queue.statistics.outage_terms import Kind
from smtp_edge.tools.web.nodes import Json, convert_missing
from smtpmesh.admin.v1 import admin_pb2 as pb

WEEK_S = 7 * DAY_S
UNKNOWN_MIN_S = 15
"""Less unobserved time is not mentioned, because some has always passed since the nodes' last look."""
TONES: Mapping[str, str] = {
    Kind.FAILURE: "bad",
    LINK: "warn",
    Kind.QUOTA: "warn",
    Kind.DRAIN: "info",
    Kind.STOP: "info",
}


def convert_outages(merged: pb.ListOutagesResponse, *, with_mail: bool = False) -> Json:
    """Return the `outages` in words, how many are `omitted`, and the `missing` nodes.

    `with_mail` adds what they did to mail, and puts those first that hurt it.
    """
    outages = outage_words.sort_by_harm(merged.outages) if with_mail else merged.outages
    return {
        "outages": [
            _convert_outage(outage) | (_convert_mail(outage, merged) if with_mail else {}) for outage in outages
        ],
        "omitted": merged.omitted,
        "missing": convert_missing(dict(sorted(merged.missing.items()))),
    }


def convert_availability(outage_logs: OutageLogs, now_s: float) -> list[Json]:
    """Return the availability of each provider in the last `day` and `week`."""
    providers: dict[str, Json] = defaultdict(dict)
    for span, length_s in (("day", DAY_S), ("week", WEEK_S)):
        for item in compute_availability(outage_logs, now_s - length_s, now_s):
            providers[item.provider][span] = {
                "text": outage_words.describe_availability(item),
                "detail": _describe_gaps(item),
            }
    return [{"name": name} | spans for name, spans in providers.items()]


def convert_timeline(outage_logs: OutageLogs, since_s: float, until_s: float) -> Json:
    """Return the `bars` of the providers and nodes, each with the periods in which its state was known."""
    bars = [
        {"name": subject.partition(":")[2], "is_provider": subject.startswith(HOST), "observed": parts}
        for subject, parts in list_observed(outage_logs, since_s, until_s).items()
    ]
    return {"bars": bars, "until": until_s}


def _describe_gaps(item: pb.Availability) -> str:
    parts = [f"out for at least {outage_words.format_length(item.unavailable_s)}"] if item.unavailable_s else []
    if item.unknown_s > UNKNOWN_MIN_S:
        parts.append(f"unknown for {outage_words.format_length(item.unknown_s)}")
    return ", ".join(parts)


def _convert_outage(outage: pb.Outage) -> Json:
    return {
        "at": outage.since_unix_s,
        "until": outage.until_unix_s,
        "proven_until": outage.until_unix_s - outage.untested_s,
        "parts": _list_parts(outage),
        "has_hung": any(fault.state == HopState.HANGING for fault in outage.faults),
        "has_stopped_mail": bool(outage.waiting_max),
        "link_from": ", ".join(outage.seen_by) if outage.kind == LINK else "",
        "summary": outage_words.summarise(outage),
        "ongoing": outage.ongoing,
        "times": outage.times,
        "name": outage.subject.partition(":")[2],
        "is_provider": outage.subject.startswith(HOST),
        "text": outage_words.describe_course(outage),
        "kind": TONES.get(outage.kind, "dim"),
        "reason": outage_words.describe_reason(outage),
        "witnesses": outage_words.describe_witnesses(outage),
        "mail": [],
    }


def _list_parts(outage: pb.Outage) -> list[tuple[float, float]]:
    """Return the periods of an entry without the times between them, in which its subject worked."""
    bounds_s = outage.parts_unix_s or [outage.since_unix_s, outage.until_unix_s - outage.untested_s]
    return list(zip(bounds_s[::2], bounds_s[1::2], strict=True))


def _convert_mail(outage: pb.Outage, merged: pb.ListOutagesResponse) -> Json:
    return {
        "harm": outage_words.rate_harm(outage).name.lower(),
        "effect": outage_words.describe_harm(outage, merged.outages),
        "stopped": list(outage.stopped_unix_s),
        "mail": list(outage_words.describe_mail(outage)),
    }
