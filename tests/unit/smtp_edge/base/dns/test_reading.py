"""A response is read as dnspython's own message objects read it."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.dns.answer import MxRecord
from tests.unit.smtp_edge.base.dns.oracle import SOA, build, compare

NAMES = st.sampled_from(["a.test.", "A.Test.", "b.test.", "c.b.test.", "test.", "."])
DATA = st.one_of(
    NAMES.map("IN CNAME {}".format),
    NAMES.map("IN MX 10 {}".format),
    st.sampled_from(["IN A 192.0.2.1", "IN A 192.0.2.2", 'IN TXT "a" "b"', 'CH TXT "c"', "IN NS ns.test."]),
    st.just("IN SOA ns.test. host.test. 1 2 3 4 50"),
)
RECORDS = st.lists(st.builds("{} {} {}".format, NAMES, st.sampled_from([0, 30, 600, 2**31]), DATA), max_size=5)


RESPONSES = st.builds(
    build,
    RECORDS,
    RECORDS,
    kind=st.sampled_from(["MX", "A", "TXT", "CNAME"]),
    code=st.sampled_from(["NOERROR", "NOERROR", "NXDOMAIN", "SERVFAIL", "BADVERS"]),
    flags=st.sampled_from(["QR RA", "QR RA AD", "QR AA", "QR"]),
)


@given(RESPONSES)
def test_a_response_is_read_as_dnspython_reads_it(wire: bytes) -> None:
    compare(wire)


@given(RESPONSES, st.integers(0, 150), st.binary(max_size=3))
def test_so_is_a_damaged_one(wire: bytes, place: int, damage: bytes) -> None:
    compare(wire[:place] + damage + wire[place + len(damage) :])


def test_only_the_records_at_the_end_of_the_aliases_count_and_each_counts_once() -> None:
    answer = [
        "b.test. 600 IN MX 10 mx.test.",
        "other.test. 5 IN MX 10 stranger.test.",
        "A.Test. 30 IN CNAME b.test.",
        "b.test. 600 IN MX 10 mx.test.",
    ]
    reading = compare(build(answer))
    assert (str(reading.canonical), reading.records, reading.ttl_s) == ("b.test.", (MxRecord(10, "mx.test."),), 30)


def test_a_record_of_another_class_is_no_answer() -> None:
    reading = compare(build(['a.test. 60 CH TXT "other"', 'a.test. 60 IN TXT "wanted"'], kind="TXT"))
    assert reading.records == ("wanted",)


@pytest.mark.parametrize(
    ("wire", "ttl_s"),
    [
        pytest.param(build(["a.test. 600 IN MX 1 b.test.", "a.test. 60 IN MX 2 c.test."]), 60, id="the shortest"),
        pytest.param(build([f"a.test. {2**31} IN MX 1 b.test."]), 0, id="beyond 31 bits"),
        pytest.param(build([], [SOA]), 50, id="the minimum of the SOA"),
        pytest.param(build([], [SOA.replace("600", "20")]), 20, id="the TTL of the SOA"),
        pytest.param(build([], [f"other.{SOA}"]), 300, id="the SOA of another zone"),
    ],
)
def test_how_long_an_answer_holds(wire: bytes, ttl_s: int) -> None:
    assert compare(wire).ttl_s == ttl_s


@pytest.mark.parametrize(
    "wire",
    [
        pytest.param(build(["a.test. 9 IN CNAME b.test.", "b.test. 9 IN CNAME a.test."]), id="a loop of aliases"),
        pytest.param(build(["a.test. 9 IN MX 1 b.test."], code="NXDOMAIN"), id="records of a denied name"),
        pytest.param(build([], [SOA], code="BADVERS"), id="an error that only EDNS shows"),
    ],
)
def test_an_unusable_response_is_no_denial(wire: bytes) -> None:
    assert compare(wire) is None
