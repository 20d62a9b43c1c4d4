"""Relays agree about canaries in whatever order they hear each other."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gossip.wire.sharding import CANARIES_BYTES_MAX
from smtp_edge.config.sections.canary import HOSTS_MAX
from smtp_edge.features.canary.record import (
    Arrival,
    Blame,
    Canary,
    CanaryReport,
    CanaryVerdict,
    HostRecord,
    parse_report,
)

numbers = st.integers(0, 20)
canaries = st.builds(Canary, numbers, st.integers(0, 2))
records = st.builds(
    HostRecord,
    canaries,
    st.sets(numbers, max_size=12).map(sorted).map(tuple),
    st.none() | st.builds(Arrival, canaries, numbers, st.sampled_from(["", "r1"]), st.booleans()),
    numbers,
    numbers,
    st.none()
    | st.builds(
        CanaryVerdict,
        st.integers(0, 1),
        st.just(Canary()),
        numbers,
        st.dictionaries(st.sampled_from("ab"), numbers),
        found_bits=numbers,
    ),
    st.sets(numbers, max_size=2).map(sorted).map(tuple),
    numbers,
    numbers,
    numbers,
)


@pytest.mark.slow
@given(records, records, records)
def test_merging_depends_on_neither_order_nor_repetition(one, two, three):
    assert one.merge(two) == two.merge(one)
    assert one.merge(two).merge(three) == one.merge(two.merge(three))
    assert one.merge(one) == one


@pytest.mark.slow
@given(records)
def test_a_report_survives_its_encoding(record):
    report = CanaryReport({"a": record}, "key", ("a",), True)
    assert parse_report(report.encode()) == report


@pytest.mark.slow
@given(records, st.integers(0, 80), st.text('[]{},:"-0129eaflsnu', max_size=6))
def test_a_damaged_report_raises_only_value_error(record, at, text):
    encoded = CanaryReport({"a": record}).encode()
    with contextlib.suppress(ValueError):
        parse_report(encoded[:at] + text + encoded[at + 2 :])


def test_a_report_of_a_later_release_with_further_fields_is_read():
    report = parse_report('[{"a":[[3,5,"new"],[],null,0,0,null,[],0,0,0,null,0,0,0,"new"]},"key",[],false,[],[],"new"]')
    assert report.hosts["a"].sent.number == 3


def test_a_replayed_canary_is_no_news_even_if_its_number_was_forgotten():
    record = HostRecord()
    for number in (*range(1, 20), 21):
        record = record.with_arrival(Arrival(Canary(number), 10))
    assert [number for number in range(1, 23) if record.is_news(Canary(number))] == [20, 22]


def test_the_report_on_the_most_hosts_fits_into_gossip():
    canary = Canary(5_000_000, 1_800_000_000_000)
    verdict = CanaryVerdict(
        canary.number, canary, canary.sent_ms, {f"{node:08}": 100_000 for node in range(6)}, found_bits=2**40
    )
    record = HostRecord(canary, (canary.number,) * 12, Arrival(canary, 99_000, "0" * 32), canary.number, 9999, verdict)
    record = replace(
        record, punctual=record.arrived[:2], late_after=5_000_000, forgiven=5_000_000, used_after=5_000_000
    )
    names = [f"{number:024}" for number in range(HOSTS_MAX)]
    assert len(CanaryReport(dict.fromkeys(names, record), "0" * 64, tuple(names)).encode()) < CANARIES_BYTES_MAX


def test_a_host_that_has_returned_in_release_0_8_is_punctual():
    report = parse_report('[{"a":[[14,9],[13,14],[[14,9],500,"",false],10,2,[10,[1,1],7,{},[0,0]]]}]')
    assert report.hosts["a"].with_conclusions(300, 10).punctuality == "punctual"


def test_a_refusal_keeps_a_host_from_being_idle_until_it_accepts_a_canary():
    record = HostRecord(Canary(5)).with_arrival(Arrival(Canary(4), 1))
    refused = record.with_refusal(Canary(5), Blame.ALL_MAIL, "554 " + "paused " * 99)
    assert parse_report(CanaryReport({"a": refused}).encode()).hosts["a"] == refused
    assert (record.is_idle, refused.is_idle, record.merge(refused).is_idle) == (True, False, False)
    assert refused.merge(refused.with_acceptance(6)).open_refusal is None


def test_other_mail_between_refusals_shows_that_only_canaries_are_refused():
    refused = HostRecord(Canary(5), used_after=4).with_refusal(Canary(5), Blame.ALL_MAIL, "554")
    assert refused.with_refusal(Canary(6), Blame.ALL_MAIL, "554").refusal.blame is Blame.ALL_MAIL
    used = refused.merge(HostRecord(used_after=5))
    assert used.with_refusal(Canary(6), Blame.ALL_MAIL, "554").refusal.blame is Blame.CANARY


def test_only_canaries_in_a_row_count_as_junk():
    record = HostRecord()
    counts = []
    for number, is_junk in enumerate([True, False, True, True], 1):
        record = record.with_arrival(Arrival(Canary(number), 1, is_junk=is_junk))
        counts.append(record.junk_count)
    assert counts == [1, 0, 1, 2]
