"""The figures of the charts, from a node's counts to the console's answer."""

import time
from datetime import UTC, datetime, timedelta

import pytest
from aiohttp import ClientSession

from smtp_edge.core.queue.cut_through import CutThroughResult
from smtp_edge.core.queue.entry import Claim, DeliveryState, HistoryNote
from smtp_edge.core.queue.sql.finding import tallies
from smtp_edge.core.queue.sql.writing.changes import Call
from smtp_edge.core.queue.statistics.tally import Counts
from smtp_edge.tools.web.charts import build_charts
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.admin.views import Served
from tests.unit.smtp_edge.core.queue.builders import build_end, build_new
from tests.unit.smtp_edge.tools.web.console_requests import ask


@pytest.mark.slow
@pytest.mark.parametrize(("name", "count", "step_s"), [("hour", 60, 60), ("day", 96, 900), ("week", 168, 3600)])
async def test_each_provider_has_its_figures_in_the_period_in_which_they_arose(
    served: Served, browser: ClientSession, name: str, count: int, step_s: int
) -> None:
    at, tally = datetime.now(UTC) - timedelta(minutes=20), served.view.store.tally
    for delay_s, hop, state in [(0.2, "host:b", "relayed")] * 18 + [(5, "host:b", "relayed"), (1, "host:a", "failed")]:
        new = build_new(addresses=("ann@example.net",), received_at=at - timedelta(seconds=delay_s))
        claim = Claim(new.entry, new.deliveries[0], 1)
        tally.add_settled(claim, build_end(claim, DeliveryState(state), hop=hop), at)
    notes = HistoryNote(at, "attempt", "host:a"), HistoryNote(at, "attempt", "peer:b"), HistoryNote(at, "relayed")
    tally.add_cut_through([CutThroughResult(new, build_end(claim, hop="peer:c", notes=notes), at)])
    served.run(served.view.store.finder.save())

    charts = await ask(browser, f"charts?range={name}")
    index = charts["starts_s"].index(at.timestamp() // step_s * step_s)
    assert len(charts["starts_s"]) == count
    assert {it["name"]: it["periods"][index] for it in charts["providers"]} == {
        "a": {"delivered": 0, "p50": None, "p95": None, "failed": 1, "bounced": 1},
        "b": {"delivered": 19, "p50": 1, "p95": 4, "failed": 0, "bounced": 0},
    }
    assert all(it["total"] == it["periods"][index] for it in charts["providers"])


async def test_the_counts_of_an_earlier_release_are_shown_without_a_name(
    served: Served, browser: ClientSession
) -> None:
    old = {(int(time.time()) // 900 * 900 - 900, "old"): Counts({"delivered": 7}, {3: 7})}
    served.run(served.view.store._commit(Call(tallies.save, old)))
    (provider,) = (await ask(browser, "charts"))["providers"]
    assert (provider["name"], provider["total"]["delivered"], provider["total"]["p95"]) == ("", 7, 3)


def test_percentiles_are_taken_from_the_sum_of_all_nodes() -> None:
    points = [pb.SeriesPoint(provider="a", period=1, delay_counts=counts) for counts in ([95, 0, 0], [0, 0, 5])]
    (provider,) = build_charts(points, range(0, 120, 60))["providers"]
    assert [(it["delivered"], it["p95"]) for it in provider["periods"]] == [(0, None), (100, 0)]


@pytest.mark.slow
@pytest.mark.parametrize("view", ["charts", "day", "search"])
async def test_a_lost_history_is_named(served: Served, browser: ClientSession, view: str) -> None:
    node = served.view
    served.run(node.store.finder.note_running(node.identity.node_id, node.list_running() | {"9" * 32: "lost"}))
    assert [gap["node"] for gap in (await ask(browser, view))["gaps"]] == ["lost"]


@pytest.mark.parametrize(
    ("path", "reason"),
    [
        ("charts?range=year", "one of hour, day, week"),
        ("search?slower=much", "not a number of seconds"),
        ("search?slower=nan", "a delay must lie between"),
        ("search?slower=-1", "a delay must lie between"),
    ],
)
async def test_a_mistaken_query_gets_the_reason(browser: ClientSession, path: str, reason: str) -> None:
    assert reason in await ask(browser, path)
