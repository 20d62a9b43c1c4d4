"""Replication from table to table: triggers note each change, messages carry them, the applier applies each once."""

import asyncio
import dataclasses
import random
from collections.abc import Sequence
from pathlib import Path

import pytest

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.config.values.section import parse_section
from smtp_edge.features.builtin_sinks.replication import replicate
from smtp_edge.features.builtin_sinks.replication.applier import APPLIED, CONFLICTS_MAX, NOT_YET, REPEATED, Applier
from smtp_edge.features.builtin_sinks.replication.replicate import Replicate
from smtp_edge.features.builtin_sinks.replication.table_changes import build_message
from smtp_edge.sinks.api import Mail, Quarantine
from smtp_edge.sinks.testing import FakeNode
from tests.unit.smtp_edge.features.builtin_sinks.deliveries import build_delivery
from tests.unit.smtp_edge.features.builtin_sinks.places import SECRET_FILE, TABLES, Place, make_postgresql
from tests.unit.smtp_edge.features.builtin_sinks.replication.change_mail import SECRET
from tests.waiting import until

TO, SENDER = "apply@b.replication", "admin@a.replication"
READ = "SELECT id, name, price, good, more FROM parts ORDER BY id"


class FailingNode(FakeNode):
    """Cannot store the next `failures` messages."""

    failures = 0

    async def submit(self, mail: Mail) -> str:
        if self.failures:
            self.failures -= 1
            raise StoreError("the disk is full")
        return await super().submit(mail)


def sender_of(place: Place, **settings: object) -> Replicate:
    given = {"database": place.address, "password_file": place.password_file, "tables": TABLES}
    more = {"to": TO, "sender": SENDER, "poll_s": 0.01}
    sink = Replicate(**({"secret_file": SECRET_FILE} | given | more | settings))  # type: ignore[arg-type]
    sink.node = FailingNode(Path(), hostname="relay.test")
    return sink


async def send_all(sink: Replicate, place: Place) -> list[Mail]:
    """Run it until everything is marked as sent."""
    if sink._task is None:
        await sink.start()
    await until(
        lambda: sink._installed and not place.query("SELECT 1 FROM smtpmesh_outbox WHERE sent_at IS NULL LIMIT 1")
    )
    node = sink.node
    assert isinstance(node, FailingNode)
    return node.submitted


def change(place: Place, seed: int, count: int) -> None:
    """Inserts, updates, moves of keys and deletes by chance, all in one place."""
    rng = random.Random(seed)
    true = "true" if place.server is not None else "1"
    for number in range(count):
        key = rng.randrange(12)
        made = [
            f"DELETE FROM parts WHERE id = {key}",
            f"UPDATE parts SET id = {key + 100} WHERE id = {key} AND NOT EXISTS "
            f"(SELECT 1 FROM parts WHERE id = {key + 100})",
            f"INSERT INTO parts (id, name, price, good) VALUES ({key}, 'n{number}', {rng.random()!r}, {true}) "
            f"ON CONFLICT (id) DO UPDATE SET name = excluded.name, price = excluded.price",
        ]
        place.query(made[min(rng.randrange(5), 2)])


@pytest.mark.slow
async def test_a_table_comes_out_equal_whatever_order_and_repeats_its_messages_have(
    place: Place, other_place: Place
) -> None:
    sink = sender_of(place, batch_max=3)
    await sink._database.install(list(sink._tables.values()))
    change(place, 7, 60)
    place.query("""INSERT INTO parts (id, name, more) VALUES (50, 'o''clock', '{"a": [1, "x"]}')""")
    sent = await send_all(sink, place)
    await sink.stop()
    assert len(sent) > 10
    assert {mail.sender for mail in sent} == {SENDER}
    assert {recipient.address for mail in sent for recipient in mail.recipients} == {TO}
    applier = other_place.applier()
    order = [*range(len(sent)), *range(len(sent))]
    random.Random(8).shuffle(order)
    answers = []
    for number in order:
        delivery = await build_delivery(sent[number].content, TO, key=f"node/Q{number}/0")
        answers += await applier.deliver(delivery)
    await applier.stop()
    assert answers.count(APPLIED) == answers.count(REPEATED) == len(sent)
    assert place.query(READ)
    assert other_place.query(READ) == place.query(READ)


async def replay(sent: list[Mail], other: Place, order: Sequence[int]) -> None:
    """Deliver messages in this order; those that have to wait come again at the end, as from a queue."""
    applier = other.applier()
    waiting, attempts = list(order), 0
    while waiting:
        number = waiting.pop(0)
        (answer,) = await applier.deliver(await build_delivery(sent[number].content, TO, key=f"node/Q{number}/0"))
        assert answer in (APPLIED, NOT_YET)
        if answer == NOT_YET:
            waiting.append(number)
        attempts += 1
        assert attempts < 100
    await applier.stop()


@pytest.mark.parametrize("batch_max", [1, 100])
@pytest.mark.parametrize("seed", [1, 2, 3])
async def test_unique_values_that_move_between_rows_arrive(
    place: Place, other_place: Place, batch_max: int, seed: int
) -> None:
    sink = sender_of(place, batch_max=batch_max)
    await sink._database.install(list(sink._tables.values()))
    place.query("INSERT INTO badges VALUES (1, 'a'), (2, 'b'), (3, 'c')")
    await send_all(sink, place)
    for statement in (
        "UPDATE badges SET code = NULL WHERE id = 1",
        "UPDATE badges SET code = 'a' WHERE id = 2",
        "UPDATE badges SET code = 'b' WHERE id = 1",
        "DELETE FROM badges WHERE id = 3",
        "INSERT INTO badges VALUES (4, 'c')",
    ):
        place.query(statement)
    sent = await send_all(sink, place)
    await until(lambda: not place.query("SELECT 1 FROM smtpmesh_outbox WHERE sent_at IS NULL"))
    await sink.stop()
    order = list(range(len(sent)))
    random.Random(seed).shuffle(order)
    await replay(sent, other_place, order)
    assert place.query("SELECT * FROM badges ORDER BY id") == [("1", "b"), ("2", "a"), ("4", "c")]
    assert other_place.query("SELECT * FROM badges ORDER BY id") == [("1", "b"), ("2", "a"), ("4", "c")]


async def test_rows_that_go_without_a_delete_go_elsewhere_too(place: Place, other_place: Place) -> None:
    sink = sender_of(place)
    await sink._database.install(list(sink._tables.values()))
    place.query("INSERT INTO badges VALUES (1, 'a'), (2, 'b'), (3, 'c')")
    if place.server is not None:
        place.query("TRUNCATE badges")
        place.query("INSERT INTO badges VALUES (9, 'a')")
    else:
        place.query("INSERT OR REPLACE INTO badges VALUES (9, 'a')")
        place.query("UPDATE OR REPLACE badges SET code = 'c' WHERE id = 2")
        place.query("INSERT OR IGNORE INTO badges VALUES (10, 'c')")
    sent = await send_all(sink, place)
    await sink.stop()
    await replay(sent, other_place, range(len(sent)))
    left = [("9", "a")] if place.server is not None else [("2", "c"), ("9", "a")]
    assert place.query("SELECT * FROM badges ORDER BY id") == left
    assert other_place.query("SELECT * FROM badges ORDER BY id") == left


async def test_a_value_that_another_row_keeps_is_named_in_the_end(place: Place) -> None:
    place.query("INSERT INTO badges VALUES (1, 'a')")
    applier = place.applier()
    change = '{"table": "badges", "key": 2, "op": "upsert", "version": 1, "row": {"code": "a"}}'
    delivery = await build_delivery(build_message([change], {}, SECRET), TO)
    assert await applier.deliver(delivery) == [NOT_YET]
    (answer,) = await applier.deliver(dataclasses.replace(delivery, attempts=CONFLICTS_MAX))
    assert isinstance(answer, Quarantine)
    assert "badges" in answer.reason
    await applier.stop()


async def test_pending_changes_are_sent_and_marked_with_their_message(place: Place) -> None:
    sink = sender_of(place)
    await send_all(sink, place)
    place.query("INSERT INTO kinds VALUES ('steel')")
    node = sink.node
    assert isinstance(node, FailingNode)
    await until(lambda: place.query("SELECT 1 FROM smtpmesh_outbox WHERE queue_id = 'Q1'"))
    await sink.stop()
    assert len(node.submitted) == 1
    assert b"\r\nSubject: changes 1 to 1\r\n" in node.submitted[0].content
    assert b"\r\nAuto-Submitted: auto-generated\r\n" in node.submitted[0].content


async def test_changes_that_the_queue_refuses_stay_unmarked_and_are_sent_later(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicate, "RETRY_S", 0.01)
    sink = sender_of(place)
    await sink._database.install(list(sink._tables.values()))
    place.query("INSERT INTO kinds VALUES ('steel')")
    node = sink.node
    assert isinstance(node, FailingNode)
    node.failures = 3
    assert len(await send_all(sink, place)) == 1
    await sink.stop()


async def test_a_change_that_was_sent_but_not_marked_is_sent_again_and_applied_once(
    place: Place, other_place: Place
) -> None:
    sink = sender_of(place)
    await sink._database.install(list(sink._tables.values()))
    place.query("INSERT INTO kinds VALUES ('steel')")
    sent = await send_all(sink, place)
    place.query("UPDATE smtpmesh_outbox SET sent_at = NULL")  # as a crash before the mark leaves it
    await until(lambda: len(sent) == 2)
    await sink.stop()
    applier = other_place.applier()
    for number, mail in enumerate(sent):
        assert await applier.deliver(await build_delivery(mail.content, TO, key=f"node/Q{number}/0")) == [APPLIED]
    await applier.stop()
    assert other_place.query("SELECT sum(changes), sum(stale) FROM smtpmesh_applied") == [("1", "1")]


async def test_a_database_that_is_not_there_yet_is_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicate, "RETRY_S", 0.01)
    missing = Place(f"sqlite:{tmp_path / 'later.db'}", "")
    sink = sender_of(missing)
    await sink.start()
    await asyncio.sleep(0.05)
    assert sink._task is not None
    assert not sink._task.done()
    await sink.stop()


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"to": "nobody"}, "to = 'nobody' is not an address"),
        ({"sender": "a b@c"}, "sender = 'a b@c' is not an address"),
        ({"batch_max": 0}, "batch_max must be 1 to 1000"),
        ({"poll_s": 0}, "poll_s must be a number"),
        ({"secret_file": "/dev/null"}, "the secret in /dev/null has 0 bytes"),
    ],
)
def test_a_setting_that_means_nothing_is_named(settings: dict[str, object], reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        sender_of(Place("sqlite:/nowhere/x.db", ""), **settings)


def test_applier_and_sender_are_made_by_their_names() -> None:
    from smtp_edge.config.settings import SinkSettings
    from smtp_edge.sinks.engine.loading import load_sinks

    common = {"database": "sqlite:/nowhere/x.db", "tables": TABLES, "secret_file": SECRET_FILE}
    sections = [
        parse_section(SinkSettings, {"use": "applier", "with": common}),
        parse_section(SinkSettings, {"use": "replicate", "with": common | {"to": TO, "sender": SENDER}}),
    ]
    assert [type(configured.sink) for configured in load_sinks(sections)] == [Applier, Replicate]


async def copy_changes(source, target, schema, columns, statements, batch_max=100):
    """Run statements in new tables of integers, and check that each message applies at once and the copy is equal."""
    tables = {name: {"key": "id", "columns": dict.fromkeys(columns, "integer")} for name in schema}
    for name, definition in schema.items():
        for place in (source, target):
            place.query(f"CREATE TABLE {name} ({definition})")
    sink = sender_of(source, tables=tables, batch_max=batch_max)
    applier = target.applier(tables=tables)
    await sink._send_next()
    try:
        for group in statements:
            for statement in group.split(";"):
                source.query(statement)
            while await sink._send_next():
                delivery = await build_delivery(sink.node.submitted[-1].content, key=str(len(sink.node.submitted)))
                assert await applier.deliver(delivery) == [APPLIED]
            for query in (f"SELECT * FROM {name} ORDER BY id" for name in schema):
                assert target.query(query) == source.query(query)
    finally:
        await sink.stop()
        await applier.stop()


async def test_generated_keys_and_columns_are_copied(place, other_place):
    identity = "integer GENERATED ALWAYS AS IDENTITY" if place.server else "integer"
    schema = {"t": f"id {identity} PRIMARY KEY, a integer, b integer GENERATED ALWAYS AS (a * 2) STORED, c {identity}"}
    statements = ["INSERT INTO t (a) VALUES (1), (2); DELETE FROM t WHERE a = 1", "UPDATE t SET a = 7"]
    await copy_changes(place, other_place, schema, ["id", "a", "b", "c"], statements)


async def test_rows_that_refer_to_each_other_come_and_go_in_one_message(place, other_place):
    schema = {"t": "id integer PRIMARY KEY, up integer REFERENCES t"}
    statements = ["INSERT INTO t VALUES (1, NULL), (2, 1); UPDATE t SET up = 2 WHERE id = 1", "DELETE FROM t"]
    await copy_changes(place, other_place, schema, ["id", "up"], statements)


@pytest.mark.peer("initdb")
@pytest.mark.parametrize("truncate", ["TRUNCATE a CASCADE", "TRUNCATE b, a, c"])
async def test_related_tables_are_truncated_over_many_messages(server, truncate):
    parents = {"a": "a", "b": "a", "c": "b"}
    schema = {name: f"id integer PRIMARY KEY, up integer REFERENCES {parent}" for name, parent in parents.items()}
    fill = ";".join(f"INSERT INTO {name} VALUES (1, 1), (2, 1), (3, 2)" for name in schema)
    places = make_postgresql(server), make_postgresql(server)
    await copy_changes(*places, schema, ["id", "up"], [fill, f"{truncate}; {fill}", truncate], batch_max=2)
