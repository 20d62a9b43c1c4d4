"""What the commands `find` and `report` share: how they read and show times, and gaps in the history."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from smtp_edge.admin.client.times import Period, parse_period

if TYPE_CHECKING:
    from smtp_edge.admin.client.gaps import Gap

MINUTES = "%Y-%m-%d %H:%M"


class When(click.ParamType):  # type: ignore[type-arg]
    """A parameter type for dates, times and ages, which are read in this machine's time zone."""

    name = "WHEN"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Period:
        try:
            return parse_period(str(value), datetime.now())
        except ValueError as error:
            self.fail(str(error), param, ctx)


def describe_gaps(gaps: Iterable[Gap]) -> Iterator[str]:
    """Yield a sentence for each node of which some history is missing."""
    for gap in gaps:
        period = f"from {show_time(gap.since, MINUTES)} to {show_time(gap.until, MINUTES)}"
        yield f"The history of {gap.node} {period} is missing: that node was stopped, lost or replaced."


def convert_gaps(gaps: Iterable[Gap]) -> list[dict[str, str]]:
    """Convert the gaps in the history for `--json`."""
    return [{"node": gap.node, "since": gap.since.isoformat(), "until": gap.until.isoformat()} for gap in gaps]


def show_time(at: datetime | str, form: str = "%Y-%m-%d %H:%M:%S") -> str:
    """Format an aware time, or one that is written as in RFC 3339, in this machine's time zone."""
    return (datetime.fromisoformat(at) if isinstance(at, str) else at).astimezone().strftime(form)
