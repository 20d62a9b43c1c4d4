"""What the commands `find` and `report` share: the nodes that they ask, and how they read and show times."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from smtp_edge.admin.client.answers import NodeAnswer
from smtp_edge.admin.client.times import Period, parse_period
from smtp_edge.cli.shared.all_nodes import ask_cluster

if TYPE_CHECKING:
    from smtp_edge.admin.client.gaps import Gap

MINUTES = "%Y-%m-%d %H:%M"


@dataclass(frozen=True, slots=True)
class ChosenNodes:
    """The nodes that the command's options select, which by default are all. Implements `admin.client.search.Nodes`."""

    config: Path
    admin: str | None

    def call(self, method: str, request: dict[str, Any], *, nodes: Collection[str] = ()) -> list[NodeAnswer]:
        """Make an admin call at the selected nodes, or at those of them that are named."""

        def is_named(node: str) -> bool:
            return not nodes or node in nodes

        answers = ask_cluster(
            self.config, self.admin, lambda client: is_named(client.node) and client.call(method, request)
        )
        return [answer for answer in answers if is_named(answer.node)]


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
