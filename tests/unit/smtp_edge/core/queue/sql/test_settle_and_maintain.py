"""The statements that end, change and prune deliveries, run one by one instead of as the sets that stores prefer."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import datetime, timedelta

import pytest
from structlog.testing import capture_logs

from smtp_edge.core.queue.entry import Claim, ClassGroup, DeliveryState, OperatorDecision, Reclassification, to_us
from smtp_edge.core.queue.sql.schema.totals import TotalsChanges
from smtp_edge.core.queue.sql.writing import insert, maintain
from smtp_edge.core.queue.sql.writing.settle import finish_if_done, log_stale, settle
from smtp_edge.core.queue.sqlite.migrations import migrate
from tests.unit.smtp_edge.core.queue.builders import AT, build_end, build_new

OWN = "this process"
LATER = AT + timedelta(minutes=1)
CLAIMED = DeliveryState.CLAIMED
DEFERRED = DeliveryState.DEFERRED
QUEUED = DeliveryState.QUEUED


class Queue:
    def __init__(self, connection: sqlite3.Connection) -> None:
        self.connection = connection

    def put(self, *class_ids: str) -> tuple[Claim, ...]:
        new = build_new(*class_ids)
        return tuple(insert.put(self.connection, TotalsChanges(), new, accept_token="", incarnation=OWN, at=AT).claims)

    def settle(self, claim: Claim, state: DeliveryState, at: datetime = AT, **fields: object) -> None:
        settle(self.connection, TotalsChanges(), build_end(claim, state, **fields), OWN, at)

    def read(self, columns: str, table: str = "delivery") -> list[tuple[object, ...]]:
        return self.connection.execute(f"SELECT {columns} FROM {table}").fetchall()

    def change(self, assignment: str) -> None:
        self.connection.execute(f"UPDATE delivery SET {assignment}")


@pytest.fixture
def queue() -> Iterator[Queue]:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        migrate(connection, "the test's queue")
        yield Queue(connection)


@pytest.mark.parametrize(
    ("state", "given", "due_us"),
    [
        (DEFERRED, LATER, to_us(LATER)),
        (DEFERRED, None, to_us(AT)),
        (DeliveryState.HELD, None, None),
        (DeliveryState.FAILED, LATER, None),
    ],
)
def test_a_deferred_delivery_is_always_due_at_some_time_and_a_final_one_never(queue: Queue, state, given, due_us):
    (claim,) = queue.put()
    queue.settle(claim, state, next_attempt_at=given, hop="host:a")
    assert queue.read("state, due_at, last_hop, attempts") == [(state.value, due_us, "host:a", 1)]


@pytest.mark.parametrize(("after_us", "state"), [(-1, "queued"), (0, "queued"), (1, "deferred")])
def test_a_delivery_that_is_given_back_is_counted_in_the_state_that_it_gets(queue: Queue, after_us: int, state: str):
    (claim,) = queue.put()
    queue.change(f"due_at = {to_us(AT) + after_us}")
    totals = TotalsChanges()
    settle(queue.connection, totals, build_end(claim, QUEUED), OWN, AT)
    expected = TotalsChanges()
    expected.add("default", to_us(AT), "claimed", state)
    assert (queue.read("state"), totals) == ([(state,)], expected)


@pytest.mark.parametrize(("class_id", "stored"), [("", "a policy"), ("b", "a policy"), ("a", ""), ("c", "")])
def test_a_policy_is_replaced_only_with_the_class(queue: Queue, class_id: str, stored: str) -> None:
    (claim,) = queue.put("b")
    queue.change("policy = 'a policy'")
    queue.settle(claim, DEFERRED, class_id=class_id)
    assert queue.read("class_id, policy") == [(class_id or "b", stored)]


def test_mail_data_is_deleted_with_the_last_delivery_and_only_once(queue: Queue) -> None:
    first, second = queue.put("a", "b")
    queue.settle(first, DeliveryState.RELAYED)
    assert (queue.read("count(*)", "body"), queue.read("finished_at", "entry")) == ([(1,)], [(None,)])
    queue.settle(second, DeliveryState.FAILED)
    finish_if_done(queue.connection, TotalsChanges(), first.entry.queue_id, LATER)
    assert (queue.read("count(*)", "body"), queue.read("finished_at", "entry")) == ([(0,)], [(to_us(AT),)])


@pytest.mark.parametrize(
    ("state", "fields", "level"),
    [
        (DeliveryState.RELAYED, {}, "warning"),
        (DEFERRED, {"in_doubt_hop": "host:a"}, "warning"),
        (DEFERRED, {"recipients": ()}, "warning"),
        (DEFERRED, {}, "debug"),
    ],
)
def test_an_outcome_that_comes_too_late_is_a_warning_if_mail_may_have_left(queue: Queue, state, fields, level) -> None:
    with capture_logs() as lines:
        log_stale(build_end(*queue.put(), state, **fields))
    assert [line["log_level"] for line in lines] == [level]


CHANGES = [
    "token = token + 1",
    "token = token - 1",
    "state = 'held'",
    "claimed_by = 'a'",
    "claimed_by = 'z'",
    "copy = 1",
]
"""Each alone shows that a claim is not the one for which something was planned."""


@pytest.mark.parametrize("change", CHANGES)
def test_an_order_does_not_remove_a_delivery_that_has_changed(queue: Queue, change: str) -> None:
    order = OperatorDecision(CLAIMED, build_end(*queue.put(), DeliveryState.FAILED))
    queue.change(change)
    assert maintain.apply(queue.connection, TotalsChanges(), [order], OWN, AT) == [False]
    assert queue.read("count(*)", "body") == [(1,)]


def test_an_order_is_carried_out_once_even_if_it_leaves_the_state_as_it_is(queue: Queue) -> None:
    (claim,) = queue.put()
    queue.settle(claim, DEFERRED)
    order = OperatorDecision(DEFERRED, build_end(claim, DEFERRED))
    assert maintain.apply(queue.connection, TotalsChanges(), [order, order], OWN, AT) == [True, False]


@pytest.mark.parametrize("change", [*CHANGES, "recipients = 'damaged'"])
def test_a_claim_that_has_changed_gets_no_new_class(queue: Queue, change: str) -> None:
    (claim,) = queue.put()
    recipients = claim.delivery.recipients
    item = Reclassification(*claim.key, claim.token, recipients, (ClassGroup("new", recipients, "token"),))
    queue.change(change)
    assert maintain.regroup(queue.connection, TotalsChanges(), [item], OWN, AT) == 0
    unknown = replace(item, queue_id="unknown")
    assert maintain.regroup(queue.connection, TotalsChanges(), [unknown], OWN, AT) == 0


@pytest.mark.parametrize(("before_s", "excess", "left"), [(1, 0, 3), (1, 1, 3), (0, 1, 3), (0, 2, 2), (3, 1, 1)])
def test_history_is_pruned_by_age_or_by_number(queue: Queue, before_s: int, excess: int, left: int) -> None:
    for second in range(4):
        queue.settle(*queue.put(), DeliveryState.RELAYED, AT + timedelta(seconds=second))
    queue.put()
    before = AT + timedelta(seconds=before_s)
    count, _, from_us = maintain.prune(queue.connection, TotalsChanges(), before, excess, 10, AT, 0)
    assert (count, queue.read("count(*)", "entry")) == (4 - left, [(left + 1,)])
    assert from_us == to_us(AT + timedelta(seconds=3 if excess else 0))
