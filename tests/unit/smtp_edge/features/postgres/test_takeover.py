"""Relays with queues in one PostgreSQL database: the mail of a dead one, and one that comes back."""

import asyncio
import itertools
import uuid
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from msgspec import structs

from gossip.linkstate import WaitingMail
from router.policy import PolicyRefusal, RoutePolicy
from router.priority import Priority
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.queue.entry import Claim, DeliveryState, HistoryNote, NewEntry, plan_state
from smtp_edge.core.queue.ownership import OwnershipObserver
from smtp_edge.core.queue.sql import read as sql_read
from smtp_edge.core.queue.sql.export import export_mail, import_mail
from smtp_edge.core.queue.sql.schema.totals import Totals
from smtp_edge.core.queue.sql.schema.wait_rows import decode_policy
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.sql.writing.requests import build_token
from smtp_edge.core.queue.wait import NO_WAIT
from smtp_edge.envelope import MailData
from smtp_edge.features.postgres.heartbeats import DEAD_S, GAP_S, Heartbeats
from tests.support.servers.postgresql import PostgreSQL, postgresql
from tests.unit.smtp_edge.core.queue.builders import AT, build_deferral, build_end, build_new
from tests.unit.smtp_edge.core.queue.custody_contract import build_transfer
from tests.unit.smtp_edge.core.queue.sqlite.stores import spooled
from tests.unit.smtp_edge.features.postgres.claiming import claim_all
from tests.unit.smtp_edge.simulation.rules_and_ways import Way, play
from tests.waiting import LIMIT_S, until

pytest.importorskip("psycopg")
_numbers = itertools.count(1)


class TestHeartbeats:
    def test_a_counter_that_stands_still_is_noticed(self) -> None:
        beats, stands = Heartbeats(), {}
        for tick in range(10):
            stands = beats.look({"a": tick, "b": min(tick, 3)}, tick, tick + 0.1)
        assert stands == {"a": 0.0, "b": pytest.approx(9 - 3.1)}

    def test_a_pause_of_the_observer_does_not_count_as_silence_of_others(self) -> None:
        beats = Heartbeats()
        beats.look({"a": 1}, 0, 0)
        assert beats.look({"a": 1}, GAP_S + DEAD_S, GAP_S + DEAD_S) == {"a": 0.0}


# -- with a server -----------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def server() -> Iterator[PostgreSQL]:
    with postgresql() as running:
        yield running


class Observer(OwnershipObserver):
    """Remembers what it hears."""

    def __init__(self) -> None:
        self.taken: dict[str, int] = {}
        self.failures: dict[str, str] = {}
        self.lost: Callable[[Claim], bool] | None = None

    def taken_over(self, relay: str, count: int, *, done: bool) -> None:
        if done:
            self.taken[relay] = count

    def refuse_mail(self, class_id: str, policy: str | None) -> PolicyRefusal | None:
        return decode_policy(policy or "").refuse_relay(())

    def failed(self, relay: str, reason: str) -> None:
        self.failures[relay] = reason

    def regained(self, left: int, lost: Callable[[Claim], bool]) -> None:
        self.lost = lost


Start = Callable[[str], Awaitable[DatabaseStore]]


@pytest.fixture
async def start(server: PostgreSQL, tmp_path: Path) -> Iterator[Start]:  # type: ignore[misc]
    """Starts relays that share a database of their own."""
    from smtp_edge.features.postgres.store import PostgresStore

    database, started = f"mail{next(_numbers)}", []
    server.query(f"CREATE DATABASE {database}")

    async def begin(name: str) -> DatabaseStore:
        settings = QueueSettings(store=server.url(database), store_password_file=server.password_file)
        store = PostgresStore(
            tmp_path / name, settings, name=name, incarnation=uuid.uuid4().hex, clock=lambda: AT, observer=Observer()
        )
        await store.open()
        started.append(store)
        return store

    yield begin
    for store in started:
        await store.close()


def count_rows(server: PostgreSQL, store: DatabaseStore, name: str) -> Totals:
    """The totals, as the tables have them."""
    from smtp_edge.features.postgres.connection import connect

    connection, totals = connect(store._settings.store, server.password_file, name), Totals()
    totals.begin(sql_read.count_everything(connection))
    connection.close()
    return totals


@pytest.mark.peer("initdb")
async def test_a_relay_leaves_mail_whose_policy_excludes_it_and_says_so(start: Start, monkeypatch) -> None:
    monkeypatch.setattr("smtp_edge.features.postgres.takeover.STEP_COUNT", 2)
    monkeypatch.setattr("smtp_edge.features.postgres.lease.AGAIN_S", 0.5)
    dead, heir = await start("mx1"), await start("mx2")
    for tags in (("eu",), ("eu",), (), ("eu",), ()):
        new = build_new()
        await dead.put(replace(new, deliveries=(new.deliveries[0].but(policy=RoutePolicy(tags)),)), claim=False)
    await dead.close()
    await until(lambda: "mx1" in heir.on_ownership.failures)
    assert heir.entries_count == 2
    assert [mail.count for mail in heir.find_left_mail()["mx1"]] == [3]
    await heir.close()  # its next try would end the session of a starting mx1, which only a whole node opens again
    assert (await (await start("mx1")).summary()).classes[0].count == 3


@pytest.mark.peer("initdb")
async def test_a_draining_relay_counts_the_held_mail_of_a_dead_one(start: Start) -> None:
    dead, other = await start("mx1"), await start("mx2")
    other.on_ownership.wants_mail = lambda: False
    sent, held = (await dead.put(build_new("a", "b"))).claims
    await dead.settle([build_end(sent), plan_state(held, DeliveryState.HELD, HistoryNote(AT, "held"), NO_WAIT)])
    await dead.close()
    other.suspect("mx1")
    await until(lambda: other.find_left_mail() == {"mx1": (WaitingMail("b", 1, int(AT.timestamp())),)})


@pytest.mark.peer("initdb")
async def test_a_dead_relay_that_had_sent_all_its_mail_counts_as_empty_until_it_returns(start: Start) -> None:
    dead, heir = await start("mx1"), await start("mx2")
    await dead.settle([build_end(claim) for claim in (await dead.put(build_new())).claims])
    await dead.close()
    heir.suspect("mx1")
    await until(lambda: heir.find_left_mail() == {"mx1": ()})
    await start("mx1")
    await until(lambda: heir.find_left_mail() == {})


@pytest.mark.peer("initdb")
async def test_a_relay_knows_the_key_of_a_request_whose_message_was_taken_over(start: Start) -> None:
    dead, heir, new = await start("mx1"), await start("mx2"), build_new()
    await dead.put(new, accept_token=build_token("ab", "cd"), claim=False)
    await dead.close()
    await until(lambda: heir.entries_count == 1)
    back = await start("mx1")
    assert (await back.find_request("ab")).queue_id == new.entry.queue_id
    assert await back.find_request("ac") is None


@pytest.mark.peer("initdb")
async def test_mail_of_a_stopped_relay_is_shared_by_the_others(
    server: PostgreSQL, start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smtp_edge.features.postgres.takeover.STEP_COUNT", 5)
    dead, *others = [await start(name) for name in ("mx1", "mx2", "mx3")]
    stored = [(await dead.put(build_new("a", "b"))).claims for _ in range(60)]
    large = build_new(data=await spooled(tmp_path / "mx1", 700_000))
    content = large.entry.data.path.read_bytes()
    await dead.put(large, claim=False)
    await dead.settle([build_end(stored[0][0]), build_deferral(stored[0][1], 10)])
    for store in others:
        store._settings = structs.replace(store._settings, entries_max=40)
    await dead.close()
    await until(lambda: sum(store.entries_count for store in others) == 61)
    claims = await claim_all(others, 2 * 59 + 1, AT)
    assert len(claims) == 2 * 59 + 1, "one delivery is over, and one is not due"
    for store, claim in claims:
        if claim.entry.queue_id == large.entry.queue_id:
            assert claim.entry.data.path.read_bytes() == content
            assert (await history_of(store, claim)) == "from mx1"
    store, claim = claims[0]
    assert await history_of(store, claim) == "from mx1, which may have sent it"
    await until(lambda: others[0].heirs() == {"mx1": {"mx2": others[0].entries_count, "mx3": others[1].entries_count}})
    assert others[0].find_left_mail() == {"mx1": ()}
    for name, store in zip(("mx2", "mx3"), others, strict=True):
        assert await store.summary() == count_rows(server, store, name).summary()


@pytest.mark.peer("initdb")
async def test_mail_that_the_heir_once_exported_is_taken_over(server: PostgreSQL, start: Start, tmp_path: Path) -> None:
    dead, heir = await start("mx1"), await start("mx2")
    await heir.put(build_new(), claim=False)
    await export_mail(heir, tmp_path / "mail", AT)
    assert await import_mail(dead, tmp_path / "mail", AT) == (1, 0)
    assert await import_mail(heir, tmp_path / "mail", AT) == (0, 1), "the database has it already"
    await dead.put(build_new(data=MailData(200_000, bytes(200_000))), claim=False)
    await dead.close()
    await until(lambda: heir.entries_count == 2)
    assert heir._totals.large_bytes == 200_000
    assert await heir.summary() == count_rows(server, heir, "mx2").summary()
    assert len(await heir.claim(10, AT)) == 2


@pytest.mark.peer("initdb")
async def test_priorities_are_taken_over_and_so_are_tables_without_them(start: Start) -> None:
    new, old, upgraded, heir = [await start(name) for name in ("mx1", "mx2", "mx3", "mx4")]
    for store in (new, old, upgraded, heir):
        store.on_ownership.wants_mail = lambda: False
    for store in (new, old, upgraded):
        await store.put(build_new(priority=Priority.HIGH, lane=0xFFFFFFFF), claim=False)
        await store.close()
    for name in ("mx2", "mx3"):
        earlier = f"ALTER TABLE {name}.delivery DROP priority, DROP lane; DROP INDEX {name}.delivery_held"
        await heir._ask(lambda connection, earlier=earlier: connection.execute(earlier))
    upgraded = await start("mx3")
    upgraded.on_ownership.wants_mail = lambda: False
    assert [claim.delivery.priority for claim in await upgraded.claim(10, AT)] == [Priority.NORMAL]
    heir.on_ownership.wants_mail = lambda: True
    await until(lambda: heir.entries_count == 2)
    taken = [(claim.delivery.priority, claim.delivery.lane) for claim in await heir.claim(10, AT)]
    assert taken == [(Priority.HIGH, 0xFFFFFFFF), (Priority.NORMAL, 0)]


@pytest.mark.peer("initdb")
async def test_a_hold_covers_the_relays_that_are_not_running(start: Start) -> None:
    stopped, running, first = [await start(name) for name in ("mx1", "mx2", "mx3")]
    running.on_ownership.wants_mail = first.on_ownership.wants_mail = lambda: False
    await stopped.put(build_new("a", "b"))
    await running.put(build_new(), claim=False)
    await stopped.close()
    await until_unlocked(first, "mx1")
    assert await first.hold_stopped_relays(HistoryNote(AT, "held")) == 2
    assert len(await running.claim(10, AT)) == 1
    again = await start("mx1")
    assert await again.claim(10, AT) == []
    assert (await again.summary()).held == 2


@pytest.mark.peer("initdb")
async def test_a_takeover_that_fails_is_reported(start: Start) -> None:
    dead, heir = await start("mx1"), await start("mx2")
    await dead.put(build_new(), claim=False)
    await heir._ask(lambda connection: connection.execute("ALTER TABLE note ADD CHECK (event != 'adopted')"))
    await dead.close()
    await until(lambda: "mx1" in heir.on_ownership.failures)
    assert heir.on_ownership.failures["mx1"].startswith("the mail of mx1 cannot be taken over: ")


@pytest.mark.peer("initdb")
async def test_the_lease_outlives_a_bug_and_reports_it(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    store = await start("mx1")
    with monkeypatch.context() as patch:
        patch.setattr(Heartbeats, "look", lambda *_: 1 / 0)
        await until(lambda: "the lease" in str(store.on_ownership.failures))
    confirmed_at = store._lease._confirmed_at
    await until(lambda: store._lease._confirmed_at > confirmed_at)


async def until_unlocked(store: DatabaseStore, name: str) -> None:
    """Wait until the server has ended the sessions of a relay."""
    from smtp_edge.features.postgres.connection import find_sessions

    async with asyncio.timeout(LIMIT_S):
        while await store._ask(lambda connection: find_sessions(connection, name)):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def history_of(store: DatabaseStore, claim: Claim) -> str:
    """Detail of the line about the takeover."""
    history = await store.history(claim.entry.queue_id)
    assert history is not None
    (detail,) = [note.detail for note in history.notes if note.event == "adopted"]
    return detail


@pytest.mark.peer("initdb")
async def test_a_relay_that_was_cut_off_sends_nothing_and_keeps_what_is_left(
    server: PostgreSQL, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smtp_edge.features.postgres.takeover.STEP_COUNT", 5)
    cut, other = await start("mx1"), await start("mx2")
    claims = [(await cut.put(build_new())).claims[0] for _ in range(10)]
    assert cut.may_attempt(claims[0].entry.queue_id)
    assert cut.owns(claims[0].entry.queue_id)
    cut._lease.stop()  # its counter stands still, as if the network were down
    other._settings = structs.replace(other._settings, entries_max=5)
    await until(lambda: other.entries_count == 5)
    assert not cut.may_attempt(claims[9].entry.queue_id)
    assert not cut.owns(claims[9].entry.queue_id)
    await cut.settle([build_end(claim) for claim in (claims[0], claims[9])])
    assert isinstance(cut.on_ownership, Observer)
    assert cut.on_ownership.lost is not None
    assert [cut.on_ownership.lost(claim) for claim in claims] == [True] * 5 + [False] * 5
    assert (cut.entries_count, other.entries_count) == (4, 5)
    assert await cut.summary() == count_rows(server, cut, "mx1").summary()
    assert await cut.find_elsewhere(claims[0].entry.queue_id) == "mx2"


@pytest.mark.peer("initdb")
async def test_mail_that_the_dead_relay_had_transferred_is_not_sent_again(start: Start) -> None:
    dead, peer, heir = [await start(name) for name in ("mx1", "mx2", "mx3")]
    sent, unsent = build_new(), build_new()
    for new in (sent, unsent):
        await dead.put(new)
    received = build_new()
    received = replace(received, entry=replace(received.entry, trace=(*sent.entry.trace, "mx1")))
    await peer.put(received, accept_token=sent.deliveries[0].transfer_token)
    peer._settings = structs.replace(peer._settings, entries_max=0)
    await dead.close()
    heir.suspect("mx1")
    await until(lambda: heir.on_ownership.taken == {"mx1": 2})  # type: ignore[attr-defined]
    assert [claim.entry.queue_id for claim in await heir.claim(10, AT)] == [unsent.entry.queue_id]
    history = await heir.history(sent.entry.queue_id)
    assert history is not None
    assert history.notes[-1].detail == f"mx2 has it as {received.entry.queue_id}"


@pytest.mark.peer("initdb")
async def test_an_heir_that_had_passed_the_mail_on_answers_for_the_later_transfer(start: Start) -> None:
    dead, heir = [await start(name) for name in ("mx1", "mx2")]
    later = build_transfer(3)
    await heir.put(build_transfer(1), accept_token="t")
    await dead.put(later, accept_token="t")
    await dead.close()
    heir.suspect("mx1")
    await until(lambda: heir.on_ownership.taken == {"mx1": 1})  # type: ignore[attr-defined]
    assert await heir.find_accepted(build_transfer(3), "t") == later.entry.queue_id


@pytest.mark.peer("initdb")
async def test_while_the_database_does_not_answer_no_attempt_begins(server: PostgreSQL, start: Start) -> None:
    store = await start("mx1")
    (claim,) = (await store.put(build_new())).claims
    server.pause()
    try:
        await until(lambda: not store.may_attempt(claim.entry.queue_id))
        passing = store.begin(build_new())
        assert passing is None or store.may_attempt(passing.new.entry.queue_id)
    finally:
        server.resume()
    await until(lambda: store.may_attempt(claim.entry.queue_id))


@pytest.mark.release
@pytest.mark.peer("initdb")
async def test_a_relay_whose_writer_has_failed_does_not_keep_its_mail(start: Start) -> None:
    broken, other = await start("mx1"), await start("mx2")
    await broken.put(build_new())
    broken._writer.recover = lambda: 1 / 0
    await until(lambda: other.entries_count == 1)


@pytest.fixture
def stored_with_rules() -> list[Claim]:
    return play(Way.TAKEOVER).stored


@pytest.mark.peer("initdb")
async def test_a_takeover_keeps_each_restriction_and_origin(stored_with_rules: list[Claim], start: Start):
    def read_rules(claims: list[Claim]) -> dict[object, object]:
        return {claim.key: (claim.delivery.restriction, claim.entry.written_by) for claim in claims}

    dead, heir = await start("mx1"), await start("mx2")
    heir.on_ownership.refuse_mail = lambda *_: None
    for claim in stored_with_rules:
        await dead.put(NewEntry(claim.entry, (claim.delivery,)), claim=False)
    await dead.close()
    await until(lambda: heir.entries_count == len(stored_with_rules))
    assert read_rules(list(await heir.list())) == read_rules(stored_with_rules)
