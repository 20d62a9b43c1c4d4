"""Routes give mail a priority, may select by listener or header, and both hold wherever the message goes."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from router.policy import RouteRule, RouteTable
from router.priority import Priority
from smtp_edge.base.smtp.peer_extension import TransferFault, build_parameters, parse_transfer
from smtp_edge.base.smtp.peer_stream import LENGTH_BYTES, build_frame, parse_frame
from smtp_edge.config.routes import build_exits, build_table
from smtp_edge.config.settings import NodeSettings, RouteSettings, Settings, SmartHostSettings
from smtp_edge.config.values.types import parse_header_condition
from smtp_edge.core.dispatch.originator import Originator
from smtp_edge.core.queue.classify import Classifier
from smtp_edge.core.queue.entry import Claim, QueuedDelivery
from smtp_edge.core.queue.route_selectors import RouteSelectors
from smtp_edge.core.queue.sql.export import export_mail, import_mail
from smtp_edge.envelope import Client, Origin, ReceivedMessage, Recipient, Transfer
from smtp_edge.features.builtin_sinks.header_checks import HeaderChecks
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from smtp_edge.sinks.engine.mesh_router import build_query
from smtp_edge.sinks.engine.session_hooks import SessionHooks
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message
from tests.unit.smtp_edge.core.queue.builders import AT, build_new
from tests.unit.smtp_edge.core.queue.sqlite.stores import open_local
from tests.waiting import until

HIGH, NORMAL, LOW = Priority
PEER = "b" * 32
URGENT = RouteRule("urgent", ("*",), ("h",), listeners=("apps",), priority=HIGH)
BULK = RouteRule("bulk", ("*",), ("h",), headers=("precedence: bulk", "list-id: *"), priority=LOW)
DEFAULT = RouteRule("default", ("*",), ("h",))
TABLE = RouteTable([URGENT, BULK, DEFAULT])
TRANSFER = Transfer(f"{PEER}/Q1/0", (PEER,), priority=HIGH, selected=("urgent",))


def submitted(listener: str = "smtp", field: bytes = b"Subject: hello") -> ReceivedMessage:
    made = message(body=field + b"\r\n\r\nPrecedence: bulk\r\n")
    return replace(made, client=replace(made.client, listener=listener))


async def queued_as(folder: Path, table: RouteTable, received: ReceivedMessage) -> QueuedDelivery:
    async with Bench(folder, Ordered()) as bench:
        bench.reload(table)
        assert (await bench.acceptor.accept(received)).code == 250
        (claim,) = await bench.store.list()
        assert bench.configuration.classifier.plan(claim) is None, "classifying it again changes nothing"
    return claim.delivery


@pytest.mark.parametrize(
    ("received", "route", "priority"),
    [
        (submitted(), "default", NORMAL),
        (submitted("apps"), "urgent", HIGH),
        (submitted(field=b"PRECEDENCE:\r\n  Bulk "), "bulk", LOW),
        (submitted(field=b"Precedence: list\r\nList-Id: <news.example.org>"), "bulk", LOW),
        (submitted(field=b"Precedence: bulky"), "default", NORMAL),
        (submitted("apps", b"Precedence: bulk"), "urgent", HIGH),
        (replace(submitted(field=b"Precedence: bulk"), stranger=True), "default", NORMAL),
        (message(transfer=TRANSFER, peer=PEER), "urgent", HIGH),
    ],
)
async def test_listener_and_header_select_the_route_and_its_priority(
    tmp_path: Path, received: ReceivedMessage, route: str, priority: Priority
) -> None:
    delivery = await queued_as(tmp_path, TABLE, received)
    assert (delivery.class_id, delivery.priority) == (route, priority)


@pytest.mark.parametrize(("set_here", "priority"), [(None, HIGH), (NORMAL, NORMAL), (LOW, LOW)])
async def test_mail_from_a_peer_keeps_its_priority_unless_the_route_here_sets_one(
    tmp_path: Path, set_here: Priority | None, priority: Priority
) -> None:
    table = RouteTable([replace(DEFAULT, priority=set_here)])
    assert (await queued_as(tmp_path, table, message(transfer=TRANSFER, peer=PEER))).priority is priority


async def test_a_peer_is_told_the_priority_and_the_selected_route(tmp_path: Path) -> None:
    sink = Ordered(f"peer:{PEER}")
    async with Bench(tmp_path, sink) as bench:
        bench.reload(TABLE)
        await bench.acceptor.accept(submitted("apps", b"Precedence: bulk"))
        await until(lambda: bench.counters.relayed == 1)
    transfer = bench.client.attempts[0][1].transfer
    assert (transfer.priority, transfer.selected) == (HIGH, ("urgent",))
    assert build_query(sink.requests[0]).urgent


@pytest.mark.parametrize(("stranger", "route"), [(False, "bulk"), (True, "default")])
async def test_the_header_of_a_stranger_selects_no_route_for_the_copies_of_a_list(
    tmp_path: Path, stranger: bool, route: str
) -> None:
    async with Bench(tmp_path, Ordered()) as bench:
        bench.reload(TABLE)
        await bench.acceptor.accept(replace(submitted(field=b"Precedence: bulk"), stranger=stranger))
        (claim,) = await bench.store.list()
        post = claim.entry
        envelope = replace(post.envelope, sender="talk-bounces@lists.example.org")
        copies = await Originator(bench.context).follow(
            claim, envelope, post.data, AT, post.as_given, post.written_by.for_answer()
        )
    assert [delivery.class_id for delivery in copies.deliveries] == [route]


async def test_a_route_for_one_listener_accepts_recipients_only_there(tmp_path: Path) -> None:
    async with Bench(tmp_path, Ordered()) as bench:
        bench.reload(RouteTable([URGENT]))
        replies = [
            bench.acceptor.check_recipient(Client("127.0.0.1", listener=name), Recipient("ann@example.org"))
            for name in ("apps", "smtp")
        ]
    assert [reply and reply.code for reply in replies] == [None, 550]


def test_a_route_with_listener_and_header_needs_both() -> None:
    selectors = RouteSelectors([replace(BULK, listeners=("apps",))])
    assert selectors.select("apps", b"Precedence: bulk\r\n\r\n") == ("bulk",)
    assert selectors.select("smtp", b"Precedence: bulk\r\n\r\n") == selectors.select("apps", b"A: b\r\n\r\n") == ()


def test_direct_routes_give_mail_for_one_domain_different_priorities() -> None:
    table = RouteTable([replace(URGENT, via=("mx",)), replace(DEFAULT, via=("mx",))])
    new = build_new("mx:example.org")
    claim = Claim(replace(new.entry, written_by=Origin(selected=("urgent",))), new.deliveries[0], 0)
    (part,) = Classifier(table, "relay.test").plan(claim).groups
    assert (part.class_id, part.priority) == ("mx:example.org", HIGH)
    assert Classifier(table, "relay.test").plan(replace(claim, entry=new.entry)) is None


async def test_a_new_priority_applies_to_stored_mail(tmp_path: Path) -> None:
    store = await open_local(tmp_path)
    await store.put(build_new(lane=7), claim=False)
    classifier = Classifier(RouteTable([replace(DEFAULT, priority=LOW)]), "relay.test")
    assert await store.regroup([classifier.plan(claim) for claim in await store.list()]) == 1
    assert [(claim.delivery.priority, claim.delivery.lane) for claim in await store.claim(5, AT)] == [(LOW, 7)]
    await store.close()


@pytest.mark.parametrize(("earlier_release", "found"), [(False, (HIGH, 7)), (True, (NORMAL, 0))])
async def test_an_export_file_carries_priorities_unless_it_is_older(
    tmp_path: Path, earlier_release: bool, found: tuple[Priority, int]
) -> None:
    source, target, file = await open_local(tmp_path / "a"), await open_local(tmp_path / "b"), tmp_path / "mail"
    await source.put(build_new(priority=HIGH, lane=7), claim=False)
    await export_mail(source, file, AT)
    head, item, tail = map(json.loads, file.read_text().splitlines())
    if earlier_release:
        del item["delivery"][0]["priority"], item["delivery"][0]["lane"]
    file.write_text("".join(f"{json.dumps(line)}\n" for line in (head, item, tail)))
    await import_mail(target, file, AT)
    assert [(claim.delivery.priority, claim.delivery.lane) for claim in await target.claim(5, AT)] == [found]
    await source.close()
    await target.close()


def test_a_peer_gets_the_priority_and_the_selected_routes_with_mail() -> None:
    words = build_parameters(TRANSFER)
    assert words[-2:] == ["XPRIORITY=high", "XROUTE=urgent"]
    assert parse_transfer(dict(word.split("=") for word in words)) == TRANSFER


@pytest.mark.parametrize("parameter", [{"XPRIORITY": "highest"}, {"XROUTE": "a,,b"}, {"XROUTE": "a" * 64}])
def test_a_malformed_priority_or_route_is_refused(parameter: dict[str, str]) -> None:
    with pytest.raises(TransferFault):
        parse_transfer({"XTOKEN": TRANSFER.token, **parameter})


def test_a_frame_carries_the_priority() -> None:
    frame = build_frame(message().envelope, TRANSFER, b"\r\n")[LENGTH_BYTES:]
    assert parse_frame(frame)[1] == TRANSFER


def test_only_the_exits_of_urgent_routes_keep_a_reserve_of_their_quotas() -> None:
    settings = Settings(
        node=NodeSettings(name="mx1"),
        smart_host=tuple(SmartHostSettings(name=name, host="192.0.2.1") for name in "ab"),
        route=(RouteSettings(name="urgent", via=("a",), priority="high"), RouteSettings(via=("a", "b"))),
    )
    assert [item.urgent_reserve for item in build_exits(settings)] == [0.1, 0.0]
    assert [rule.priority for rule in build_table(settings).rules] == [HIGH, None]


@pytest.mark.parametrize("written", ["Precedence", "Precedence:", ": bulk", "X Priority: 1", "X-*: 1", "A: b\nC: d"])
def test_a_condition_on_the_header_that_can_match_nothing_is_refused(written: str) -> None:
    with pytest.raises(ValueError, match="not a condition on a header field"):
        parse_header_condition(written)


@pytest.mark.parametrize(
    ("sink", "route"),
    [
        (HeaderChecks(remove=["Precedence"]), "bulk"),
        (HeaderChecks(tables="regexp:{ {/^Precedence:/ IGNORE} }"), "bulk"),
        (HeaderChecks(tables="regexp:{ {/^Precedence:/ REPLACE Precedence: first-class} }"), "default"),
    ],
)
async def test_a_field_selects_its_route_although_a_sink_removes_it(
    tmp_path: Path, sink: HeaderChecks, route: str
) -> None:
    hooks = SessionHooks(SinkChain([ConfiguredSink("checks", sink)]))
    edited = await hooks.data(submitted(field=b"Subject: hello\r\nPrecedence: bulk"), None)
    assert b"bulk" not in edited.data.header
    assert (await queued_as(tmp_path, TABLE, edited)).class_id == route
