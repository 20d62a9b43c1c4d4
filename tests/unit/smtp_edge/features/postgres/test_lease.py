"""The decisions of `PostgresLease`, one round at a time, with a clock that the test sets.

The lease's SQL runs on SQLite, with one attached database for each schema. `test_takeover.py` has the real server.
"""

import sqlite3
from types import SimpleNamespace

import pytest

from smtp_edge.features.postgres.heartbeats import BEAT_S, DEAD_S, SURE_S

lease_module = pytest.importorskip("smtp_edge.features.postgres.lease")


class Database:
    """Two relays: `own` runs the lease under test, and the test plays `other`."""

    def __init__(self):
        self.sqlite = sqlite3.connect(":memory:", isolation_level=None)
        self.sqlite.executescript("""
            ATTACH ':memory:' AS _smtpmesh;
            ATTACH ':memory:' AS other;
            CREATE TABLE _smtpmesh.relay (name, counter);
            CREATE TABLE _smtpmesh.takeover (name, heir, messages);
            CREATE TABLE writer (incarnation, ended_by);
            CREATE TABLE other.writer (incarnation, ended_by);
            INSERT INTO _smtpmesh.relay VALUES ('own', 1), ('other', 1);
            INSERT INTO writer VALUES ('this process', '');
            INSERT INTO other.writer VALUES ('that process', '');
        """)
        self.sessions = [4711]
        """The server processes that hold the lock of `other`."""
        self.sqlite.create_function("to_regclass", 1, str)
        self.sqlite.create_function("pg_terminate_backend", 1, self.sessions.remove)

    def execute(self, statement, values=()):
        return None if statement.startswith("SET ") else self.sqlite.execute(statement, values)

    def demand_session(self, schema):
        assert schema == "own"

    def beat(self):
        self.execute("UPDATE _smtpmesh.relay SET counter = counter + 1 WHERE name = 'other'")

    def other_ended_by(self):
        return self.execute("SELECT ended_by FROM other.writer").fetchone()[0]


class Watch:
    def __init__(self, monkeypatch):
        self.now, self.database, self.dead = 100.0, Database(), []
        monkeypatch.setattr(lease_module, "time", SimpleNamespace(monotonic=lambda: self.now))
        monkeypatch.setattr(lease_module, "find_sessions", lambda connection, _: list(connection.sessions))
        self.lease = lease_module.PostgresLease(
            lambda: self.database,
            name="own",
            incarnation="this process",
            on_dead=self.dead.append,
            on_error=pytest.fail,
            has_failed=lambda: False,
        )
        self.lease._look()

    def run(self, duration_s, before_each=lambda: None):
        for _ in range(round(duration_s / BEAT_S)):
            self.now += BEAT_S
            before_each()
            self.lease._look()


@pytest.fixture
def watch(monkeypatch):
    watch = Watch(monkeypatch)
    yield watch
    watch.database.sqlite.close()


def test_a_relay_that_raises_its_counter_stays_alive(watch):
    watch.run(10 * DEAD_S, watch.database.beat)
    assert (watch.dead, watch.database.other_ended_by()) == ([], "")


def test_a_frozen_relay_is_declared_dead_when_its_counter_has_stood_still_long_enough(watch):
    watch.run(DEAD_S - BEAT_S)
    assert watch.dead == []
    watch.run(BEAT_S)
    assert (watch.dead, watch.database.other_ended_by(), watch.database.sessions) == (["other"], "own", [])


def test_a_relay_that_only_gossip_has_lost_stays_alive(watch):
    watch.lease.suspect("other")
    watch.run(DEAD_S - BEAT_S)
    assert (watch.dead, watch.database.other_ended_by()) == ([], "")


def test_a_relay_that_only_the_database_has_lost_gets_time_to_reconnect(watch):
    watch.database.sessions.clear()
    watch.run(DEAD_S - BEAT_S)
    assert watch.dead == []


def test_a_relay_that_both_have_lost_is_declared_dead_at_once(watch):
    watch.database.sessions.clear()
    watch.lease.suspect("other")
    watch.run(BEAT_S)
    assert watch.dead == ["other"]


def test_a_relay_that_has_just_come_back_is_not_fenced(watch):
    watch.database.beat()
    watch.lease._declare_dead(watch.database, "other")
    assert (watch.database.other_ended_by(), watch.database.sessions) == ("", [4711])


@pytest.mark.parametrize("change", ["ended_by = 'other'", "incarnation = 'a later process'"])
def test_a_relay_that_has_lost_its_queue_cannot_renew_its_lease(watch, change):
    watch.run(2 * SURE_S, watch.database.beat)
    assert watch.lease.is_sure()
    watch.database.execute(f"UPDATE main.writer SET {change}")
    watch.run(SURE_S, watch.database.beat)
    assert not watch.lease.is_sure()


def test_the_lease_ends_before_others_can_declare_the_relay_dead(watch):
    watch.now += DEAD_S - BEAT_S
    assert not watch.lease.is_sure()


def test_the_mail_of_a_dead_relay_is_looked_for_again_but_not_in_every_round(watch):
    watch.run(DEAD_S + lease_module.AGAIN_S)
    assert watch.dead == ["other", "other"]


def test_a_slow_answer_of_the_database_does_not_lengthen_the_lease(watch, monkeypatch):
    """Others count from the moment at which the counter changed, which may be right after it was sent."""
    execute = watch.database.execute

    def execute_slowly(statement, values=()):
        watch.now += SURE_S if statement == lease_module.RAISE else 0
        return execute(statement, values)

    monkeypatch.setattr(watch.database, "execute", execute_slowly)
    watch.run(BEAT_S)
    assert not watch.lease.is_sure()


def test_an_old_suspicion_of_gossip_does_not_hasten_a_later_death(watch):
    watch.lease.suspect("other")
    watch.run(2 * DEAD_S, watch.database.beat)
    watch.database.sessions.clear()
    watch.run(2 * BEAT_S)
    assert watch.dead == []


def test_after_a_lost_connection_the_others_get_time_to_reconnect(watch):
    watch.lease._patience_s = lease_module.RECONNECT_S
    watch.run(lease_module.RECONNECT_S - BEAT_S)
    assert watch.dead == []
    watch.run(BEAT_S)
    assert watch.dead == ["other"]
