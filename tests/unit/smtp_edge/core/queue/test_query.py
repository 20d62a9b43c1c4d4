"""What typed patterns find, that the index never hides a match, and what is counted for reports."""

from dataclasses import replace
from datetime import timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from smtp_edge.base.monitoring.histogram import DELAY_BOUNDS_S
from smtp_edge.base.smtp.headers.subject import find_subject
from smtp_edge.core.queue.cut_through import CutThroughResult
from smtp_edge.core.queue.entry import Claim, DeliveryState, RecipientOutcome
from smtp_edge.core.queue.search.query import (
    Field,
    Query,
    Searchable,
    build_condition,
    build_word_condition,
    split_words,
)
from smtp_edge.core.queue.statistics import tally
from smtp_edge.core.queue.statistics.tally import Counts, Tally
from smtp_edge.envelope import Origin, Original, Recipient
from tests.bench.fuzzers.search_fuzz import one_input
from tests.unit.smtp_edge.core.queue.builders import AT, build_end, build_new

SENDERS = ("Ann@Example.org", "joann@example.org", "ann@mx.example.org", "bob@notexample.org", "", "a@bücher.example")


@pytest.mark.parametrize(
    ("typed", "numbers"),
    [
        ("ann@example.org", [0]),
        (" Ann Lee <ANN@example.org.> ", [0]),
        ('"ann"@example.org', [0]),
        ("example.org", [0, 1]),
        ("@example.org", [0, 1]),
        ("*@example.org", [0, 1]),
        (".example.org", [2]),
        ("*.example.org", [2]),
        ("ann@", [0, 2]),
        ("ann", [0, 2]),
        ("*ann@*.org", [0, 1, 2]),
        ("b?b*", [3]),
        ("<>", [4]),
        ("xn--bcher-kva.example", [5]),
        ("*@BÜCHER.example", [5]),
        ("[a]nn@%", []),
        ("ann@example.org,", [0]),
        ("ann@example.org,bob@notexample.org", [0, 3]),
        ('"Lee, Ann" <ann@example.org>; Bob <bob@notexample.org>;', [0, 3]),
    ],
)
def test_an_address_is_found_as_people_type_it(typed: str, numbers: list[int]) -> None:
    query = Query((build_condition(Field.SENDER, [typed]),))
    assert [number for number, sender in enumerate(SENDERS) if query.matches(Searchable(sender))] == numbers


@pytest.mark.parametrize(("word", "found"), [("2026.1@mg.example", True), ("cannot", True), ("ann", False)])
def test_a_word_matches_a_whole_word_of_a_reply(word: str, found: bool) -> None:
    mail = Searchable("s@a.example", replies=("250 cannot fail: queued as <2026.1@mg.example>.",))
    assert Query((build_word_condition(word),)).matches(mail) is found


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("Ann Lee <ann@x.test>", True),
        ("Message-ID: <1@a.example>", True),
        ("250 2.0.0 Ok: queued as 10bURay217nnSOgz", True),
        ("ann@x.test, s@a.example", True),
        ("from:s@a.example to:x.test", True),
        ("from:ann@x.test", False),
        ("ann@x.test nobody", False),
    ],
)
def test_a_pasted_line_finds_the_mail_that_it_names(line: str, found: bool) -> None:
    mail = Searchable("s@a.example", [["ann@x.test"]], message_id="<1@a.example>", queue_ids=("10bURay217nnSOgz",))
    assert Query(tuple(map(build_word_condition, split_words(line)))).matches(mail) is found


@pytest.mark.slow
@settings(max_examples=60)
@given(st.lists(st.sampled_from([*'aA@.*?"<>[ \\\nßİü1:', "xn--", "=?utf-8?q?", "?=", "ago", "dec"]), max_size=12))
def test_any_text_is_a_pattern_and_the_index_hides_no_match(pieces: list[str]) -> None:
    one_input("".join(pieces).encode())


@pytest.mark.parametrize(
    ("header", "subject"),
    [
        (b"X-Subject: no\r\nsubject:  two\r\n\tlines \r\nTo: a\r\n\r\n", "two lines"),
        (b"Subject: =?iso-8859-1?q?Gr=FC?=\r\n =?UTF-8?B?w59l?= \xc3\xa4\r\n\r\n", "Grüße ä"),
        (b"Subject: =?nonsense?q?x?= \x1b[2J\r\n\r\n", "x ?[2J"),
        (b"Subject: " + b"x" * 60_000, "x" * 200),
        (b"\r\n", ""),
    ],
    ids=range(5),
)
def test_a_subject_becomes_one_short_line_of_text(header: bytes, subject: str) -> None:
    assert find_subject(header) == subject


def summarise(counted: Tally) -> Counts:
    (quarter,) = counted.quarters.values()
    return quarter.summarise()


def test_a_message_that_crosses_relays_is_accepted_once_and_delivered_once() -> None:
    counted, from_peer = Tally(), build_new(addresses=("Ann@example.net", "ann@example.net"))
    from_client = replace(from_peer, entry=replace(from_peer.entry, trace=()))
    for new, hop in ((from_client, "peer:b"), (from_peer, "peer:c"), (from_peer, "host:a")):
        end = build_end(Claim(new.entry, new.deliveries[0], 1), hop=hop)
        counted.add_cut_through([CutThroughResult(new, end, AT + timedelta(seconds=2))])
    counts = summarise(counted)
    assert counts.volumes == {"accepted": 1, "accepted_bytes": 48, "delivered": 2}
    assert counts.delays == {DELAY_BOUNDS_S.index(3.0): 2}
    assert (counts.rankings["recipients"], counts.rankings["sender_domains"]) == (
        {"ann@example.net": 2},
        {"sender.example": 1},
    )


def test_providers_and_overflow_are_counted_in_fields_that_earlier_releases_ignore() -> None:
    counted, new = Tally(), build_new(addresses=("a@example.net", "b@example.net"))
    claim = Claim(new.entry, new.deliveries[0], 1)
    for hop in ("peer:b", "host:cheap", "host:dear", "mx:a.example", "mx:b.example"):
        counted.add_cut_through([CutThroughResult(new, build_end(claim, hop=hop), AT)])
    for state in (DeliveryState.RELAYED, DeliveryState.DEFERRED):
        counted.add_settled(claim, build_end(claim, state, hop="host:dear", overflow=True), AT)
    counted.add_cut_through([CutThroughResult(new, build_end(claim, hop="host:dear", overflow=True), AT)])
    counts = summarise(counted)
    assert (counts.providers, counts.overflow) == ({"cheap": 2, "dear": 6, "mx": 4}, {"dear": 4})
    assert {"providers", "overflow"}.isdisjoint([*counts.rankings, *counts.volumes])


@pytest.mark.parametrize(
    ("changes", "count"),
    [
        ({}, 1),
        ({"written_by": Origin.of_client("", "", True)}, 0),
        ({"generation": 1}, 0),
        ({"parent_id": "Q1", "original": Original("spam@example.com", ())}, 0),
    ],
)
def test_only_the_bounces_that_no_stranger_can_cause_are_kept_for_a_senders_run(changes, count) -> None:
    counted, new = Tally(), build_new()
    claim = Claim(replace(new.entry, **changes), new.deliveries[0], 1)
    counted.add_settled(claim, build_end(claim, DeliveryState.FAILED, hop="host:a"), AT)
    assert len(summarise(counted).bounces) == count


def test_each_recipient_counts_with_its_own_reason() -> None:
    counted, new = Tally(), build_new()
    claim = Claim(new.entry, new.deliveries[0], 1)
    fates = tuple(
        RecipientOutcome(DeliveryState(state), reply, (Recipient("r@example.net"),))
        for state, reply in (
            ("relayed", "250 ok"),
            ("failed", "550 5.1.1 <a@example.net> is unknown, id 17x"),
            ("failed", "550 5.1.1 <b@example.net> is unknown, id 18y"),
            ("deferred", "451 later [about unknown at rcpt, code 451; 4yz]"),
        )
    )
    counted.add_settled(claim, build_end(claim, DeliveryState.DEFERRED, hop="host:a", fates=fates), AT)
    counts = summarise(counted)
    assert counts.volumes == {"delivered": 1, "bounced": 2, "deferred": 1}
    assert counts.rankings["bounce_reasons"] == {"550 5.1.1 ... is unknown, id ...": 2}
    assert counts.rankings["deferral_reasons"] == {"a said: 451 later": 1}


def test_rare_addresses_are_dropped_but_their_domains_are_counted() -> None:
    quarter = tally.Quarter(0, 0)
    for number in range(3 * tally.NAMES_MAX):
        quarter.rank("recipients", [f"r{number}@example.net", "often@example.org"])
    rankings = quarter.summarise().rankings
    assert len(quarter._rankings["recipients"]) <= tally.NAMES_MAX
    assert next(iter(rankings["recipients"].items())) == ("often@example.org", 12_000)
    assert rankings["recipient_domains"] == {"example.net": 12_000, "example.org": 12_000}
