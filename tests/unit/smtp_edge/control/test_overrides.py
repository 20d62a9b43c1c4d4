"""Orders carried out: kept before they are applied, back after a restart, told once; and pins end by themselves."""

import asyncio
import random
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from router.decision import ExitHop, Hop, HopState, RoutingChanges
from router.engine import RoutingEngine
from router.policy import RouteRule, RouteTable
from router.settings import RouterSettings
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.control import overrides as operations_module
from smtp_edge.control.orders.book import OrderBook
from smtp_edge.control.overrides import OrderError, Overrides
from smtp_edge.control.overrides_file import OrdersError, StoredOverrides, load_file
from tests.sqlite_files import close_journal
from tests.waiting import until

A, B = Hop.parse("host:a"), Hop.parse("host:b")
START = datetime(2026, 3, 1, 12, 0, tzinfo=UTC)
OPEN_BOOKS: list[OrderBook] = []


@pytest.fixture(autouse=True)
def _close_books():
    yield
    while OPEN_BOOKS:
        close_journal(OPEN_BOOKS.pop().journal)


async def test_a_drain_until_the_next_start_is_not_in_the_file(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    assert await desk.overrides.drain_node("root", until_restart=True)
    await desk.overrides.drain_host("a", "root")
    assert desk.overrides.draining
    assert load_file(desk.path)[0].drain is None
    assert set(load_file(desk.path)[0].hosts) == {"a"}
    assert not await desk.overrides.drain_node("sue")  # from now on it lasts
    assert load_file(desk.path)[0].drain is not None


class Desk:
    """Operations on a real engine; its clock is moved by hand."""

    def __init__(self, folder: Path, *, at: datetime = START, hosts=("b", "a")) -> None:
        self.at, self.time = at, 100.0
        self.path = folder / "orders.json"
        self.engine = RoutingEngine(
            node_id="a" * 32,
            node_name="a",
            table=RouteTable([RouteRule("default", ("*",), ("a", "b"))]),
            exits=[ExitHop(A, "a"), ExitHop(B, "b")],
            settings=RouterSettings(),
            rng=random.Random(1),
            now=self.time,
        )
        self.acts: list[RoutingChanges] = []
        self.drains: list[tuple[bool, bool]] = []
        """What the rest of the node was told, and whether the file said the same by then."""
        self.told: list[str] = []
        book = OrderBook(folder, lambda: self.at.timestamp(), Problems())
        OPEN_BOOKS.append(book)
        self.overrides = Overrides(
            self.path,
            self.engine,
            book,
            name="a",
            node_id="a" * 32,
            hosts=hosts,
            list_obeying=lambda: None,
            act=self.acts.append,
            on_drain=self.on_drain,
            publish=self.told.append,
            now=lambda: self.time,
            clock=lambda: self.at,
        )

    async def on_drain(self, draining: bool) -> None:
        self.drains.append((draining, (load_file(self.path)[0].drain is not None) is draining))

    def pass_time(self, seconds: float) -> None:
        self.at += timedelta(seconds=seconds)
        self.time += seconds


async def test_an_order_is_on_disk_before_it_is_carried_out_and_told_once(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    with capture_logs() as lines:
        assert await desk.overrides.drain_node("root")
        assert not await desk.overrides.drain_node("sue")
        assert await desk.overrides.undrain_node("sue")
        assert not await desk.overrides.undrain_node("sue")
    assert desk.drains == [(True, True), (False, True)]
    assert desk.told == ["this node is being drained (by root)", "this node accepts mail again (by sue)"]
    orders = [(line["order"], line["by"]) for line in lines if line["event"] == "order"]
    assert orders == [("drain", "root"), ("undrain", "sue")]


async def test_a_host_is_drained_here_and_by_its_name(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    assert await desk.overrides.drain_host("a", "root")
    assert not await desk.overrides.drain_host("a", "root")
    assert desk.engine.adjacency.state_of(A) is HopState.DRAINING
    assert [change.transitions[0].after for change in desk.acts] == [HopState.DRAINING]
    assert await desk.overrides.undrain_host("a", "root")
    assert desk.engine.adjacency.state_of(A) is HopState.HALF_OPEN
    assert desk.told[0] == "smart host a is being drained (by root)"
    with pytest.raises(OrderError, match="there is no smart host 'c' here; there are: a, b"):
        await desk.overrides.drain_host("c", "root")


async def test_all_orders_are_back_after_a_restart(tmp_path: Path) -> None:
    before = Desk(tmp_path)
    await before.overrides.drain_node("root")
    await before.overrides.drain_host("a", "root")
    await before.overrides.pin("default", B, 600, "root")
    after = Desk(tmp_path, at=START + timedelta(seconds=200))
    await after.overrides.restore()
    assert after.overrides.orders == before.overrides.orders
    assert after.drains == [(True, True)]
    assert after.engine.adjacency.state_of(A) is HopState.DRAINING
    assert after.engine.views.pins["default"].until == pytest.approx(500.0)
    assert after.told == []


async def test_a_pin_that_ended_while_the_node_was_down_stays_over(tmp_path: Path) -> None:
    before = Desk(tmp_path)
    await before.overrides.pin("default", B, 600, "root")
    after = Desk(tmp_path, at=START + timedelta(seconds=601))
    await after.overrides.restore()
    assert after.engine.views.pins == {}
    task = asyncio.create_task(after.overrides.run())
    await until(lambda: load_file(after.path)[0] == StoredOverrides())
    task.cancel()


async def test_a_host_that_left_the_configuration_is_no_order_any_more(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    await desk.overrides.drain_host("a", "root")
    other = Desk(tmp_path, hosts=("b",))
    await other.overrides.restore()
    assert other.overrides.orders == StoredOverrides()


async def test_orders_follow_a_configuration_that_changes(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    await desk.overrides.drain_host("a", "root")
    await desk.overrides.drain_host("b", "root")
    await desk.overrides.pin("default", B, 600, "root")
    desk.engine.reconfigure([RouteRule("default", ("*",), ("a",))], [ExitHop(A, "a")], desk.time, replaced=[A])
    await desk.overrides.adapt(["a"])
    assert (
        desk.engine.adjacency.state_of(A) is HopState.DRAINING
    )  # another machine now, and the order is about the name
    assert desk.engine.views.pins == {}
    assert load_file(desk.path)[0] == desk.overrides.orders
    assert (list(desk.overrides.orders.hosts), desk.overrides.orders.pins) == (["a"], {})
    assert desk.told[-2:] == [
        "smart host b was removed, and its drain here with it (by reload)",
        "the pin of default has ended: this node cannot use the hop (by reload)",
    ]
    with pytest.raises(OrderError, match="no smart host 'b' here; there are: a"):
        await desk.overrides.drain_host("b", "root")


async def test_a_damaged_file_keeps_the_node_from_starting(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    desk.path.write_text("{")
    with pytest.raises(OrdersError):
        await desk.overrides.restore()


async def test_what_cannot_be_kept_is_not_carried_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    desk = Desk(tmp_path)

    def fail(path: Path, *_: object) -> None:
        raise OrdersError("disk full; nothing was changed")

    monkeypatch.setattr(operations_module, "save_orders", fail)
    for order in (
        desk.overrides.drain_node("root"),
        desk.overrides.drain_host("a", "root"),
        desk.overrides.pin("default", A, 60, "root"),
    ):
        with pytest.raises(OrdersError):
            await order
    assert (desk.overrides.orders, desk.drains, desk.acts, desk.told) == (StoredOverrides(), [], [], [])
    assert await desk.overrides.drain_node("root", until_restart=True), "this order needs no file"


async def test_a_pin_is_changed_by_another_and_taken_back(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    await desk.overrides.pin("default", A, 60, "root")
    pin = await desk.overrides.pin("default", B, 7200, "sue")
    assert (pin.hop, pin.until_at, pin.by) == ("host:b", START + timedelta(hours=2), "sue")
    assert {class_id: found.hop for class_id, found in desk.engine.views.pins.items()} == {"default": B}
    assert await desk.overrides.unpin("default", "sue")
    assert not await desk.overrides.unpin("default", "sue")
    assert desk.engine.views.pins == {}
    assert desk.told == [
        "default is pinned to host:a until 2026-03-01 12:01:00Z (by root)",
        "default is pinned to host:b until 2026-03-01 14:00:00Z (by sue)",
        "default is no longer pinned (by sue)",
    ]


@pytest.mark.parametrize("for_s", [0, -1, 7 * 86400 + 1, float("inf"), float("nan")])
async def test_a_pin_has_an_end_within_seven_days(tmp_path: Path, for_s: float) -> None:
    with pytest.raises(OrderError, match="at most 7 days"):
        await Desk(tmp_path).overrides.pin("default", A, for_s, "root")


async def test_a_pin_that_makes_no_sense_is_refused(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    with pytest.raises(OrderError, match="there is no route 'nope' here; there are: default"):
        await desk.overrides.pin("nope", A, 60, "root")
    assert desk.overrides.orders == StoredOverrides()


async def test_a_pin_ends_by_itself(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    task = asyncio.create_task(desk.overrides.run())
    await desk.overrides.pin("default", A, 60, "root")
    await desk.overrides.pin("default", A, 0.02, "root")
    desk.pass_time(0.03)
    await until(lambda: desk.overrides.orders == StoredOverrides())
    await until(lambda: len(desk.told) == 3)
    assert desk.told[-1] == "the pin of default has ended (by time)"
    assert desk.engine.views.pins == {}
    await until(lambda: load_file(desk.path)[0] == StoredOverrides())
    task.cancel()


async def test_a_pin_ends_also_when_the_disk_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    desk = Desk(tmp_path)
    await desk.overrides.pin("default", A, 60, "root")
    kept: list[StoredOverrides] = []

    def fail(path: Path, orders: StoredOverrides, _facts: object) -> None:
        kept.append(orders)
        raise OrdersError("disk full")

    monkeypatch.setattr(operations_module, "save_orders", fail)
    desk.pass_time(61)
    task = asyncio.create_task(desk.overrides.run())
    await until(lambda: desk.overrides.orders == StoredOverrides())
    assert desk.engine.views.pins == {}
    task.cancel()


async def test_orders_given_at_once_are_carried_out_one_after_the_other(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    done = await asyncio.gather(*(desk.overrides.drain_host(name, "root") for name in "abab"))
    assert sorted(done) == [False, False, True, True]
    assert set(load_file(desk.path)[0].hosts) == {"a", "b"}
