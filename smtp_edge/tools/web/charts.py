"""Adds up the nodes' series to what the console's charts show for each provider. This module does no I/O."""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from smtp_edge.base.monitoring.histogram import DELAY_BOUNDS_S, find_bucket
from smtp_edge.tools.web.nodes import Json
from smtpmesh.admin.v1 import admin_pb2 as pb


def list_periods(step_s: int, count: int, now_s: float) -> range:
    """Return the beginnings of `count` periods, of which the last contains `now_s`."""
    end_s = (int(now_s) // step_s + 1) * step_s
    return range(end_s - count * step_s, end_s, step_s)


def build_charts(points: Iterable[pb.SeriesPoint], starts_s: range, names: Iterable[str] = ()) -> Json:
    """Return the figures of each provider, in total and for each of the periods that begin at `starts_s`.

    The providers in `names` are listed even if they had no mail.
    """
    by_name: dict[str, list[list[pb.SeriesPoint]]] = defaultdict(lambda: [[] for _ in starts_s])
    for point in points:
        by_name[point.provider][point.period].append(point)
    providers = []
    for name in sorted(
        {*by_name, *names}, key=lambda name: (name == "", name)
    ):  # the mail without a provider comes last
        periods = by_name[name]
        all_points = [point for period in periods for point in period]
        providers.append({"name": name, "total": _add(all_points), "periods": list(map(_add, periods))})
    return {"starts_s": list(starts_s), "step_s": starts_s.step, "bounds_s": DELAY_BOUNDS_S, "providers": providers}


def _add(points: Sequence[pb.SeriesPoint]) -> Json:
    """Add up points. A percentile is the index of its bucket, or None without any delivery."""
    counts = [sum(column) for column in zip(*(point.delay_counts for point in points), strict=False)]
    return {
        "delivered": sum(counts),
        "p50": find_bucket(counts, 0.5),
        "p95": find_bucket(counts, 0.95),
        "failed": sum(point.failed_attempts for point in points),
        "bounced": sum(point.bounced for point in points),
    }
