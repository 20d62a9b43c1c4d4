"""What searches and reports do on every database. A backend's test class inherits `FindingContract`."""

import itertools
import json
from dataclasses import replace
from datetime import timedelta
from unittest.mock import ANY

import pytest
from msgspec import structs

from smtp_edge.admin.responses.records import convert_mail, narrow_recipients
from smtp_edge.core.queue.entry import DeliveryState, HistoryNote, NewEntry
from smtp_edge.core.queue.queue_ids import QueueIds
from smtp_edge.core.queue.search.query import (
    AttemptFilter,
    Field,
    Query,
    Status,
    build_condition,
    build_rough_query,
    build_word_condition,
)
from smtp_edge.core.queue.search.searched_recipients import SearchedRecipients
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.sql.finding import finder, index, messages, refusals
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.sql.writing.changes import Call
from smtp_edge.core.queue.statistics.outage_log import Sight, Summary, Topic
from smtp_edge.core.queue.statistics.outage_terms import Kind
from smtp_edge.envelope import Client, Envelope, MailData, Original, Recipient, RefusedMail
from smtp_edge.reply import Reply
from tests.unit.smtp_edge.core.queue.builders import AT, build_end, build_new, build_note
from tests.unit.smtp_edge.core.queue.store_contract import MakeStore

EARLIER = AT - timedelta(minutes=30)
_NUMBERS = itertools.count()
"""Keeps ids unique among tests, whose queues in PostgreSQL share a table."""
NOW_S = int(AT.timestamp())


def build_mail(sender: str, recipient: str = "r@example.net", *, second: float, header: bytes = b"\r\n") -> NewEntry:
    """Return a client's message that arrived so many seconds after `EARLIER`."""
    queue_id = QueueIds(f"node {next(_NUMBERS)}").new(EARLIER + timedelta(seconds=second))
    new = build_new(addresses=(recipient,), queue_id=queue_id, data=MailData(len(header), header, header=header))
    return replace(new, entry=replace(new.entry, envelope=Envelope(sender, (Recipient(recipient),)), trace=()))


def build_refused(address: str, recipient: str = "r@example.net") -> RefusedMail:
    return RefusedMail(Client(address, helo="pc"), "rcpt", "s@spam.test", (recipient,), Reply(550, "Unknown", "5.1.1"))


async def finish(store: DatabaseStore, new: NewEntry, state: str = "relayed", reply: str = "250 ok") -> str:
    (claim,) = (await store.put(new)).claims
    await store.settle([build_end(claim, DeliveryState(state), hop="host:a", reply=reply)])
    return new.entry.queue_id


async def find_all(store: DatabaseStore, query: Query, limit: int = 100) -> list[str]:
    """Return the ids on all pages of a search."""
    found, before = [], ""
    while True:
        page = await store.finder.search(query, before, limit)
        assert len(page.found) <= limit
        found += [item.queue_id for item in page.found]
        if not page.before:
            return found
        assert not before or page.before < before
        before = page.before


def by(field: Field, *texts: str) -> Query:
    return Query((build_condition(field, texts),))


class FindingContract:
    """Needs the fixtures `store` and `make_store` of `StoreContract`."""

    @pytest.fixture
    def small_blocks(self, monkeypatch: pytest.MonkeyPatch) -> None:
        for module in (index, messages, refusals):
            monkeypatch.setattr(module, "BLOCK_ENTRIES", 3)
        monkeypatch.setattr(index, "STEP_BLOCKS", 2)
        monkeypatch.setattr(refusals, "STEP_ROWS", 4)

    async def test_rewritten_mail_is_found_by_the_addresses_that_its_client_gave(self, store: DatabaseStore) -> None:
        new = build_mail("noreply@example.org", "new@example.net", second=0)
        original = Original("shop@web1.internal", (("old@example.net", ("new@example.net",)),))
        queue_id = await finish(store, replace(new, entry=replace(new.entry, original=original)))
        for query in (by(Field.SENDER, "shop@"), by(Field.RECIPIENT, "old@"), by(Field.RECIPIENT, "new@")):
            assert await find_all(store, query) == [queue_id]
        (found,) = (await store.finder.search(query, "", 1)).found
        record = convert_mail(found, "relay", {}, with_events=False)
        narrow_recipients(record, SearchedRecipients.read(["old@"], []).select_stored(found.facts), 10, only_named=True)
        assert [list(outcome.recipients) for outcome in record.outcomes] == [["new@example.net"]]

    @pytest.mark.slow
    @pytest.mark.usefixtures("small_blocks")
    async def test_the_index_and_short_pages_change_no_result(
        self, store: DatabaseStore, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        store.configure(structs.replace(store._settings, history_subjects=True))
        ids = []
        for number in range(20):
            header = f"Message-ID: <M{number}@x>\r\nSubject: =?utf-8?q?Gr=C3=BC=C3=9Fe?= {number}!\r\n\r\n".encode()
            new = build_mail(f"s{number % 7}@a.example", f"r{number}@Bücher.example", second=number, header=header)
            ids.append(await finish(store, new, "failed" if number == 4 else "relayed", f"250 as P_{number}%, ok"))
        expected = [
            (Query(), range(20)),
            (by(Field.SENDER, "S3@a.example"), [3, 10, 17]),
            (by(Field.RECIPIENT, "r1?@xn--bcher-kva.example"), range(10, 20)),
            (by(Field.MESSAGE_ID, "m5@x", "<M12@x>"), [5, 12]),
            (by(Field.SUBJECT, "GRÜßE 1!"), [1]),
            (by(Field.REPLY, "p_13%"), [13]),
            (Query((build_word_condition("P_1%"),)), [1]),
            (Query((build_word_condition(ids[8]),)), [8]),
            (Query((build_word_condition("s2"), build_word_condition("r9"))), [9]),
            (Query(statuses=frozenset({Status.BOUNCED})), [4]),
            (Query(since_at=EARLIER + timedelta(seconds=5), until_at=EARLIER + timedelta(seconds=8)), [5, 6, 7]),
            (by(Field.SENDER, "nobody@a.example"), []),
        ]
        for blocks, search_s, limit in ((0, 60, 100), (6, 60, 2), (0, 0, 100)):
            assert await store.finder.extend_index(blocks and 100) == blocks
            monkeypatch.setattr(finder, "SEARCH_S", search_s)
            for query, numbers in expected:
                assert await find_all(store, query, limit) == [ids[number] for number in reversed(numbers)], query

    @pytest.mark.usefixtures("small_blocks")
    async def test_the_index_spares_blocks_without_a_match(self, store: DatabaseStore) -> None:
        ids = [await finish(store, build_mail(f"s{number}@a.example", second=number)) for number in range(7)]
        await store.finder.extend_index(10)
        query, span = by(Field.SENDER, "s1@a.example"), index.Span("", ids[6])
        spans, _ = await store._ask(lambda connection: index.list_candidates(connection, query, span))
        assert spans == [index.Span("", ids[3])]

    @pytest.mark.usefixtures("small_blocks")
    async def test_mail_that_is_added_among_indexed_mail_is_found(self, store: DatabaseStore) -> None:
        for number in range(7):
            await finish(store, build_mail("s@a.example", second=number))
        await store.finder.extend_index(10)
        late = await finish(store, build_mail("late@a.example", second=1.5))
        assert await find_all(store, by(Field.SENDER, "late@")) == [late]
        await store.prune(AT)
        assert await find_all(store, by(Field.SENDER, "late@")) == [late]
        assert await store._ask(lambda connection: index.list_outdated(connection, "")) == ([], ANY)

    @pytest.mark.usefixtures("small_blocks")
    async def test_mail_that_is_taken_over_into_a_checked_block_is_found(self, store: DatabaseStore) -> None:
        waiting = build_mail("adopted@a.example", second=0)
        await store.put(waiting, claim=False)
        (message,) = await store.read_messages(waiting.entry.queue_id[:-1], 1)
        for number in range(1, 7):
            await finish(store, build_mail("s@a.example", second=number))
        await store.finder.extend_index(10)
        await store.prune(AT)
        queue_id = build_mail("", second=4.5).entry.queue_id
        copy = json.loads(json.dumps(message).replace(waiting.entry.queue_id, queue_id))
        assert await store.add_message(copy, build_note("adopted"))
        assert await find_all(store, by(Field.SENDER, "adopted@")) == [queue_id, waiting.entry.queue_id]

    @pytest.mark.usefixtures("small_blocks")
    async def test_a_change_of_status_after_indexing_is_found(self, store: DatabaseStore) -> None:
        claims = [(await store.put(build_mail("s@a.example", second=number))).claims[0] for number in range(7)]
        await store.finder.extend_index(10)
        held, failed = claims[1], claims[4]
        await store.settle([build_end(held, DeliveryState.HELD, reply="451 first")])
        await store.settle([build_end(failed, DeliveryState.FAILED, reply="550 second")])
        for claim, status, word in ((held, Status.HELD, "first"), (failed, Status.BOUNCED, "second")):
            assert await find_all(store, Query(statuses=frozenset({status}))) == [claim.entry.queue_id]
            assert await find_all(store, by(Field.REPLY, word)) == [claim.entry.queue_id]
        assert await find_all(store, Query((build_word_condition("second"),))) == [failed.entry.queue_id]

    @pytest.mark.usefixtures("small_blocks")
    async def test_a_recipient_that_ends_before_its_indexed_message_is_found(self, store: DatabaseStore) -> None:
        queue_id = build_mail("", second=0).entry.queue_id
        new = build_new("one", "two", addresses=("a@example.net", "b@example.net"), queue_id=queue_id)
        claim, _ = (await store.put(new)).claims
        for number in range(1, 4):
            await finish(store, build_mail("s@a.example", second=number))
        assert await store.finder.extend_index(10) == 1
        await store.settle([build_end(claim, DeliveryState.FAILED, reply="550 early")])
        for query in (Query(statuses=frozenset({Status.BOUNCED})), Query((build_word_condition("early"),))):
            assert await find_all(store, query) == [queue_id]

    async def test_entries_with_delivery_events_are_found_only_by_id_and_are_not_counted(
        self, store: DatabaseStore
    ) -> None:
        new = build_mail("", second=0)
        queue_id = await finish(store, replace(new, entry=replace(new.entry, has_events=True)))
        assert (await find_all(store, Query()), store.tally.quarters) == ([], {})
        assert await find_all(store, Query(names=(queue_id,))) == [queue_id]

    @pytest.mark.usefixtures("small_blocks")
    async def test_pruned_mail_leaves_no_words_behind(self, store: DatabaseStore) -> None:
        await store.put(build_mail("waits@a.example", second=0))
        for number in range(1, 7):
            await finish(store, build_mail("gone@a.example", second=number))
        store.finder.record_refusal(build_refused("192.0.2.1"))
        await store.finder.extend_index(10)
        await store.finder.save()
        await store.prune(AT + timedelta(days=30))
        left = "SELECT senders FROM search_index UNION SELECT words FROM refusal UNION SELECT document FROM tally"
        assert await store._ask(lambda connection: connection.execute(left).fetchall()) == [("\nwaits@a.example\n",)]

    @pytest.mark.usefixtures("small_blocks")
    async def test_refusals_are_found_among_messages(self, store: DatabaseStore) -> None:
        older = await finish(store, build_mail("s@a.example", "ann@example.net", second=0))
        for number in range(9):
            store.finder.record_refusal(
                build_refused("192.0.2.1", "ann@example.net" if number % 4 == 0 else "\0\udcff")
            )
        found = await find_all(store, by(Field.RECIPIENT, "ann@"), limit=2)
        assert (len(found), found[-1]) == (4, older)
        assert len(await find_all(store, Query((build_word_condition("unknown"),)))) == 9
        assert await find_all(store, Query(names=(found[0],))) == found[:1]

    @pytest.mark.slow
    async def test_a_flood_of_refusals_takes_bounded_room_and_is_counted_whole(self, store: DatabaseStore) -> None:
        store.configure(structs.replace(store._settings, refusals_max=150))
        store.finder.record_refusal(build_refused("192.0.2.1"))
        for _ in range(2000):
            store.finder.record_refusal(build_refused("192.0.2.66"))
        assert len(await find_all(store, by(Field.CLIENT, "192.0.2.66"))) == 100
        assert len(await find_all(store, by(Field.CLIENT, "192.0.2.1"))) == 1
        for number in range(2000):
            store.finder.record_refusal(build_refused(f"2001:db8::{number}"))
        assert len(await find_all(store, Query())) == 150
        ((_, counts),) = [item async for item in store.finder.read_counts(NOW_S, NOW_S + 900)]
        assert counts.volumes == {"refused": 4001}

    async def test_the_outage_log_is_stored_and_pruned_with_the_counts(self, store: DatabaseStore) -> None:
        reason = 'a reply with \0, \x1e, ü and "quotes"'
        store.finder.outage_log.record({Topic("host:a", Kind.FAILURE): Sight("down", reason)}, NOW_S)
        await store.finder.save()
        store.finder.outage_log.pages.clear()
        (page,) = await store.finder.read_outage_log(Summary, NOW_S, NOW_S + 900)
        assert [spell.reasons for spell in page.spells] == [{"down": reason}]
        assert [item async for item in store.finder.read_counts(NOW_S, NOW_S + 900)] == []
        await store.prune(AT + timedelta(days=30))
        assert await store.finder.read_outage_log(Summary, NOW_S, NOW_S + 900) == []

    async def test_subjects_are_not_kept_by_default(self, store: DatabaseStore) -> None:
        await finish(store, build_mail("s@a.example", second=0, header=b"Subject: secret\r\n\r\n"))
        (document,) = await store._ask(lambda connection: connection.execute("SELECT document FROM entry").fetchone())
        assert "secret" not in document

    async def test_a_message_that_replaces_another_is_found_by_its_subject(self, store: DatabaseStore) -> None:
        store.configure(structs.replace(store._settings, history_subjects=True))
        (claim,) = (await store.put(build_mail("s@a.example", second=0))).claims
        targets = build_mail("s@a.example", second=1, header=b"Subject: to the alias\r\n\r\n")
        await store.settle([build_end(claim, reports=(targets,))])
        page = await store.finder.search(by(Field.SUBJECT, "alias"), "", 10)
        assert [item.queue_id for item in page.found] == [targets.entry.queue_id]

    @pytest.mark.usefixtures("small_blocks")
    @pytest.mark.parametrize("indexed", [False, True])
    async def test_mail_is_found_by_its_attempts(self, store: DatabaseStore, indexed: bool) -> None:
        histories = {
            "quick": [(1, "relayed", "host:B")],
            "slow": [(20, "relayed", "host:B")],
            "moved on": [(2, "attempt", "host:B"), (30, "relayed", "host:a")],
            "direct": [(40, "relayed", "mx:example.net")],
            "passed": [(50, "attempt", "peer:b"), (50, "relayed", "peer:b")],
            "other": [(1, "relayed", "host:a")],
            "held": [(5, "held", "host:B")],
        }
        names = {}
        for second, (name, history) in enumerate(histories.items()):
            (claim,) = (await store.put(build_mail("s@a.example", second=second))).claims
            notes = tuple(HistoryNote(AT + timedelta(seconds=after_s), *what) for after_s, *what in history)
            await store.settle([build_end(claim, hop=notes[-1].hop, notes=notes)])
            names[claim.entry.queue_id] = name
        await store.finder.extend_index(10 * indexed)
        store.finder.record_refusal(build_refused("192.0.2.1"))
        for wanted, expected in (
            (AttemptFilter(("b",)), ["moved on", "slow", "quick"]),
            (AttemptFilter(("b",), failed=True), ["moved on"]),
            (AttemptFilter(("b", "mx"), slower_s=2), ["direct", "slow"]),
            (AttemptFilter(slower_s=25), ["direct", "moved on"]),
            (AttemptFilter(("b",), AT + timedelta(seconds=2), AT + timedelta(seconds=20)), ["moved on"]),
        ):
            assert [names[queue_id] for queue_id in await find_all(store, Query(attempt=wanted), 2)] == expected

    async def test_the_periods_in_which_members_ran_are_kept_as_long_as_mail(self, store: DatabaseStore) -> None:
        async def note(after_s: int, *running: str) -> list[tuple[str, int, int]]:
            store.finder._clock = lambda: AT + timedelta(seconds=after_s)
            await store.finder.note_running("A", {name.upper(): name for name in running})
            rows = await store.finder.read_presences()
            return sorted((name, since_s - NOW_S, until_s - NOW_S) for _, name, since_s, until_s in rows)

        await note(0, "a", "b")
        assert await note(100, "a", "b") == [("a", 0, 0), ("b", 0, 0)]
        assert await note(200, "a") == [("a", 0, 200), ("b", 0, 200)]
        await note(500, "a")
        assert await note(900, "a", "b") == [("a", 0, 900), ("b", 0, 200), ("b", 900, 900)]
        later_s = 8 * 86400 + 500
        assert await note(later_s, "a") == [("a", 500, 900), ("a", later_s, later_s), ("b", 900, 900)]

    async def test_the_queue_of_an_earlier_release_opens_and_counts_as_complete(self, make_store: MakeStore) -> None:
        store = await make_store()
        await finish(store, build_mail("s@a.example", second=0))
        await store._commit(Call(lambda connection, _: connection.execute("DROP TABLE presence")))
        await store.close()
        store = await make_store()
        await store.finder.note_running("A", {"A": "a", "B": "b"})
        assert await store.finder.read_presences() == [("A", "a", NOW_S - 8 * 86400, NOW_S), ("B", "b", NOW_S, NOW_S)]

    async def test_counts_outlive_a_restart_and_add_up(self, make_store: MakeStore) -> None:
        for second in range(2):
            store = await make_store()
            assert isinstance(store, DatabaseStore)
            store.finder.has_run = True
            await finish(store, build_mail("s@a.example", second=second))
            await store.finder.save()
            await finish(store, build_mail("s@a.example", second=second + 0.5))
            accepted = [counts.volumes["accepted"] async for _, counts in store.finder.read_counts(NOW_S, NOW_S + 900)]
            await store.close()
        assert accepted == [2, 2]

    @pytest.mark.usefixtures("small_blocks")
    async def test_the_index_spares_the_queue_view_most_mail_and_hides_none(self, store: DatabaseStore) -> None:
        store.configure(structs.replace(store._settings, entries_max=100))
        news: dict[float, NewEntry] = {}
        for second in (*range(20), 7.5):
            if second == 7.5:  # this one is added to a block that is indexed already, as by a takeover
                await store.finder.extend_index(100)
            addresses = ("rare@a.example", "r@Bücher.example") if second in (1, 7.5, 19) else ("s@a.example",)
            news[second] = build_mail(*addresses, second=second)
            await store.put(news[second], claim=False)
        for selection in (
            Selection(senders=("Rare@a.example",)),
            Selection(domains=("xn--bcher-kva.example",)),
            Selection(recipients=("@bücher.example",), senders=("@a.example", "<>")),
        ):
            spans = [span async for span in store.finder.list_spans(build_rough_query(selection), "")]
            read = [at for first, end in spans for at, new in news.items() if first <= new.entry.queue_id < end]
            assert read == [0, 1, 2, 6, 7, 8, 7.5, 18, 19]

    async def test_the_queue_view_goes_on_over_steps_without_a_match(
        self, store: DatabaseStore, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("smtp_edge.core.queue.sql.search.PAGE_ROWS", 2)
        news = [build_mail(f"s{number % 3}@a.example", second=number) for number in range(7)]
        for new in news:
            await store.put(new, claim=False)
        page = await store.find(Selection(senders=("s0@a.example",)), 10)
        assert ([claim.entry.queue_id for claim in page.found], page.after) == (
            [new.entry.queue_id for new in news[::3]],
            None,
        )
