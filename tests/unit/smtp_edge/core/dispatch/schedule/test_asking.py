"""How often the way of a message is asked for."""

import random
from collections.abc import Callable
from pathlib import Path

import pytest

from router.engine import RoutingEngine
from smtp_edge.simulation import Mesh
from smtp_edge.sinks.api import NextHop, Route, RouteRequest, Sink, Unreachable
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from smtp_edge.sinks.engine.mesh_router import MeshRouter
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, message
from tests.waiting import until


class Counting(MeshRouter):
    """Counts the questions."""

    asked = 0

    def choose(self, delivery: RouteRequest, count: int = 1) -> tuple[Route | Unreachable, int]:
        Counting.asked += 1
        return super().choose(delivery, count)


def build(engine: RoutingEngine, now: Callable[[], float], _rng: random.Random) -> Sink:
    Counting.asked = 0
    return Counting(engine, now)


@pytest.mark.slow
def test_a_message_asks_few_times_for_its_way_while_all_connections_are_busy() -> None:
    with Mesh(seed=1, strategy=build, sample_s=0) as mesh:
        mesh.host("s1", 40, connections_max=4)
        mesh.relay("a", exits=["s1"])
        mesh.load("a", 100, until=6)
        assert mesh.run_until(lambda: mesh.now > 7 and mesh.queued == 0, 60)
        assert mesh.delivered > 500
        assert Counting.asked < 4 * mesh.delivered


class Full(Sink):
    """No next hop has a free connection."""

    def __init__(self) -> None:
        self.asked: list[str] = []

    async def route(self, delivery: RouteRequest) -> Route | Unreachable | None:
        self.asked.append(delivery.sender)
        return Unreachable("full", whole_class=True)


class OfEve(Sink):
    """The mail of one sender has a host of its own."""

    async def route(self, delivery: RouteRequest) -> Route | Unreachable | None:
        return Route((NextHop("host:eve"),)) if delivery.sender.startswith("eve") else None


async def test_an_answer_for_the_whole_class_is_asked_for_once(tmp_path: Path) -> None:
    sink = Full()
    async with Bench(tmp_path, sink) as bench:
        for _ in range(6):
            await bench.acceptor.accept(message())
        await until(lambda: len(bench.dispatcher._active) == 6)
        sink.asked.clear()
        bench.dispatcher.ask_again()
        await until(lambda: bool(sink.asked))
        assert len(sink.asked) == 1


async def test_another_sink_is_asked_about_each_message(tmp_path: Path) -> None:
    async with Bench(tmp_path, Full()) as bench:
        bench.configuration.sinks = SinkChain([ConfiguredSink("eve", OfEve()), ConfiguredSink("full", Full())])
        for sender in ("ann@example.net", "bob@example.net", "eve@example.net"):
            await bench.acceptor.accept(message(sender=sender))
        await until(lambda: bench.counters.relayed == 1)
        assert bench.client.attempts[0][1].envelope.sender == "eve@example.net"
