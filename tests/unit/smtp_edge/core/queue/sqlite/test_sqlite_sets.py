"""Changes that SQLite makes as a set have the effect that they have one by one."""

import sqlite3
from collections import Counter
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st
from structlog.testing import capture_logs

from smtp_edge.core.queue.entry import DeliveryState, Settlement, claim_fresh
from smtp_edge.core.queue.sql.schema.rows import ADDITIONS, SCHEMA
from smtp_edge.core.queue.sql.writing.changes import Put, Settle
from smtp_edge.core.queue.sql.writing.group_commit import Job
from smtp_edge.core.queue.sqlite.bulk_sql import apply_sets
from tests.unit.smtp_edge.core.queue.builders import AT, build_end, build_new, build_note

NEWS = [build_new(), build_new("a", "b"), build_new(addresses=("ü@example.org",)), build_new(queue_id="1234")]
PUTS = st.tuples(
    *(
        st.builds(Put, st.just(new), st.sampled_from(["", "t"]), st.sampled_from(["me", "me", "", "old"]), st.just(AT))
        for new in NEWS
    )
)
ENDS = st.builds(
    replace,
    st.sampled_from([build_end(claim) for new in NEWS for claim in claim_fresh(new)]),
    token=st.sampled_from([1, 1, 2]),
    state=st.sampled_from([DeliveryState.RELAYED, DeliveryState.FAILED, DeliveryState.DEFERRED, DeliveryState.HELD]),
    next_attempt_at=st.sampled_from([None, AT + timedelta(hours=1)]),
    hop=st.sampled_from(["", "host:a"]),
    reply=st.sampled_from(["", "250", '451 "é" \\ \0 \udc80 📨']),
    attempted=st.booleans(),
    in_doubt_hop=st.sampled_from(["", "peer:b"]),
    delay_notified=st.booleans(),
    notes=st.sampled_from([(), (build_note("attempt"), build_note("relayed"))]),
)


def connect():
    connection = sqlite3.connect(":memory:")
    connection.executescript(";".join((SCHEMA, *ADDITIONS.values())))
    return closing(connection)


def commit(connection, changes, sets=apply_sets):
    batch = [Job(change, None) for change in changes]
    done = sets(connection, batch)
    return [done.get(job) or job.apply(connection) for job in batch]


def find_effect(batches, sets):
    with connect() as connection:
        results = [result for batch in batches for result in commit(connection, batch, sets)]
        return (
            Counter(connection.iterdump()),
            [(item.result, Counter(item.totals.deliveries)) for item in results],
            [sum(getattr(item.totals, name) for item in results) for name in ("entries", "finished", "bytes_stored")],
        )


@pytest.mark.slow
@given(PUTS, st.lists(ENDS, min_size=2, unique_by=lambda end: (end.queue_id, end.copy)), st.integers(1, 3))
def test_a_set_has_the_effect_of_its_changes(puts, ends, size):
    ends = [replace(end, reports=(build_new(),) * (number % 2)) for number, end in enumerate(ends)]
    by = "me" * (len(ends) % 2)
    settles = [Settle(ends[start : start + size], "me", AT, by) for start in range(0, len(ends), size)]
    batches = [puts[:size], puts[size:], settles + settles[:1]]
    with patch("smtp_edge.core.queue.sqlite.bulk_sql.COUNT_MIN", 1):
        assert find_effect(batches, apply_sets) == find_effect(batches, lambda *_: {})


def test_the_work_of_a_set_grows_neither_with_the_queue_nor_by_a_statement_for_each_message():
    def count_work(waiting):
        with connect() as connection:
            commit(connection, [Put(build_new(), f"old{number}", "me", AT) for number in range(waiting)])
            statements, steps = [], []
            connection.set_trace_callback(statements.append)
            connection.set_progress_handler(lambda: steps.append(1), 10)
            stored = commit(connection, [Put(build_new(), f"new{number}", "me", AT) for number in range(16)])
            ends = [build_end(item.result.claims[0], reports=(build_new(),)) for item in stored]
            commit(connection, [Settle([end], "me", AT, "me") for end in ends])
            return len(statements), len(steps)

    (statements, few), (_, many) = count_work(10), count_work(1000)
    assert statements < 16
    assert many < few * 1.1


@pytest.mark.parametrize(("fields", "level"), [({}, "debug"), ({"in_doubt_hop": "host:a"}, "warning")])
def test_a_late_settlement_is_a_warning_if_the_message_may_arrive_twice(fields, level):
    with connect() as connection, capture_logs() as logs:
        commit(connection, [Settle([Settlement("gone", 0, 1, DeliveryState.DEFERRED, **fields)], "me", AT)])
    assert [line["log_level"] for line in logs] == [level]
