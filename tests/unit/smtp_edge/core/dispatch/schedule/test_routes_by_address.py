"""Route sinks for some recipients, and what keeps mail off the routes of others: strangers and moves."""

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from router.policy import RouteRule, RouteTable
from smtp_edge.base.smtp.peer_extension import build_parameters, parse_transfer
from smtp_edge.base.smtp.peer_stream import LENGTH_BYTES, build_frame, parse_frame
from smtp_edge.control.moves import keeps_route
from smtp_edge.control.queue_commands import QueueCommands
from smtp_edge.control.queue_transitions import OrderAction, QueueOrder
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.envelope import Transfer
from smtp_edge.sinks.api import NextHop, Route, RouteRequest, Sink, Unreachable
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from smtp_edge.sinks.engine.rules import parse_rule
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message
from tests.waiting import until

PEER = "b" * 32
ACCOUNTS = RouteTable(
    [
        RouteRule("of-bea", ("*",), ("h",), users=("bea",)),
        RouteRule("of-b", ("*",), ("h",), senders=("b.example",)),
        RouteRule("default", ("*",), ("h",)),
    ]
)


class Nowhere(Sink):
    """Keeps all mail waiting."""

    async def route(self, delivery: RouteRequest) -> Route | Unreachable:
        return Unreachable("hold: no path")


def list_sent(bench: Bench) -> list[tuple[str, list[str]]]:
    return sorted((hop, [item.address for item in job.envelope.recipients]) for hop, job in bench.client.attempts)


@pytest.mark.parametrize("cut_through", [False, True])
async def test_a_route_sink_takes_only_the_recipients_of_its_rule(tmp_path: Path, cut_through: bool) -> None:
    async with Bench(tmp_path, Ordered("host:old"), cut_through=cut_through) as bench:
        moved = ConfiguredSink("moved", Ordered("host:new"), parse_rule("rcpt to=bob@example.org", events=["route"]))
        bench.configuration.sinks = SinkChain([moved, ConfiguredSink("rest", bench.sink)])
        reply = await bench.acceptor.accept(message("ann@example.org", "bob@example.org", "eve@example.org"))
        await until(lambda: len(bench.client.attempts) == 2)
        assert reply.code == 250
        assert list_sent(bench) == [
            ("host:new", ["bob@example.org"]),
            ("host:old", ["ann@example.org", "eve@example.org"]),
        ]


class Migrated(Sink):
    """Looks up each recipient, as in a database."""

    routes_each_recipient = True

    async def route(self, delivery: RouteRequest) -> Route | None:
        (recipient,) = delivery.recipients
        return Route((NextHop("host:new"),)) if recipient.address.startswith("bob") else None


async def test_a_route_sink_can_ask_for_one_recipient_at_a_time(tmp_path: Path) -> None:
    async with Bench(tmp_path, Ordered("host:old")) as bench:
        bench.configuration.sinks = SinkChain([ConfiguredSink("moved", Migrated()), ConfiguredSink("rest", bench.sink)])
        await bench.acceptor.accept(message("ann@example.org", "bob@example.org"))
        await until(lambda: len(bench.client.attempts) == 2)
        assert list_sent(bench) == [("host:new", ["bob@example.org"]), ("host:old", ["ann@example.org"])]


async def test_mail_of_a_stranger_keeps_off_an_account_on_disk_and_at_a_peer(tmp_path: Path) -> None:
    forged = replace(message(sender="boss@b.example"), stranger=True)
    async with Bench(tmp_path / "first", Ordered(f"peer:{PEER}")) as first:
        first.reload(ACCOUNTS)
        await first.acceptor.accept(forged)
        await until(lambda: bool(first.client.attempts))
        transfer = first.client.attempts[0][1].transfer
    async with Bench(tmp_path / "second", Nowhere()) as second:
        second.reload(ACCOUNTS)
        await second.acceptor.accept(message(sender="boss@b.example", transfer=transfer, peer=PEER))
        await second.acceptor.accept(message(sender="boss@b.example"))
        claims = await second.store.list()
        assert [claim.delivery.class_id for claim in claims] == ["default", "of-b"]
        assert [second.configuration.classifier.plan(claim) for claim in claims] == [None, None]


def test_a_peer_learns_that_the_client_was_a_stranger() -> None:
    transfer = Transfer(f"{PEER}/Q1/0", (PEER,), stranger=True)
    words = (word.partition("=") for word in build_parameters(transfer))
    assert parse_transfer({name: value or None for name, _, value in words}) == transfer
    parsed = parse_frame(build_frame(message().envelope, transfer, b"x\r\n")[LENGTH_BYTES:])
    assert parsed is not None
    assert parsed[1] == transfer


@pytest.mark.parametrize(
    ("same_routes", "moved"), [(True, ["boss@b.example", "x@c.example"]), (False, ["x@c.example"])]
)
async def test_a_move_leaves_mail_that_would_lose_its_route(
    tmp_path: Path, same_routes: bool, moved: list[str]
) -> None:
    async with Bench(tmp_path, Nowhere()) as bench:
        bench.reload(ACCOUNTS)
        own = message(sender="bea@a.example")
        await bench.acceptor.accept(replace(own, client=replace(own.client, user="bea")))
        for sender in ("boss@b.example", "x@c.example"):
            await bench.acceptor.accept(message(sender=sender))
        keeps = partial(keeps_route, bench.configuration.classifier, same_routes)
        order = QueueOrder(OrderAction.MOVE, Selection(), "sue", hop=f"peer:{PEER}", all=True, keeps_route=keeps)
        done = await QueueCommands(bench.context, bench.dispatcher).carry_out(order)
        await until(lambda: len(bench.client.attempts) == len(moved))
        assert sorted(job.envelope.sender for _, job in bench.client.attempts) == moved
        assert done.other_route == 3 - len(moved)
