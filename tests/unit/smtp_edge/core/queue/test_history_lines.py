"""Each kind of history line is read as it was written, and as earlier releases have stored it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from router.decision import Credit, OutcomeKind
from router.reading import About, Reading, Stage
from smtp_edge.base.smtp.peer_extension import describe_credit
from smtp_edge.core.queue.history_events import (
    AdoptionDetail,
    AttemptDetail,
    ExpansionDetail,
    HistoryEvent,
    NoticeDetail,
    RecipientsDetail,
    read_taken,
    strip_credit,
    write_taken,
)


def some(items, least=1):
    return st.lists(st.sampled_from(items), min_size=least, max_size=4).map(tuple)


ADDRESSES = some(["ann@x.test", '"a, b"@x.test', '"a: b"@x.test', r'"a\" and 2 more: "@x.test', "ü@[IPv6:::1]", "root"])
TEXTS = some(["550 ", ": ", ", ", '"', "(", ")", " and 3 more", " to 2 recipients: ", "no"], least=0).map("".join)
COUNTS = st.integers(0, 10_000)
READINGS = st.just("") | st.builds(Reading, st.sampled_from(About), st.just(Stage.RCPT), st.just(True), TEXTS).map(str)
LINES = st.one_of(
    st.builds(AttemptDetail, st.sampled_from(OutcomeKind), TEXTS),
    st.builds(RecipientsDetail, COUNTS, ADDRESSES, COUNTS, TEXTS, READINGS),
    st.builds(NoticeDetail, st.just("Q1"), some(["failed", "delayed", "relayed"])),
    st.builds(ExpansionDetail, TEXTS, COUNTS, some(["Q1", "10bURay217nnSOgz"], least=0)),
    st.builds(AdoptionDetail, st.sampled_from(["mx1", "relay-a.2"]), st.booleans()),
)
STORED = {
    "timeout a:25 5.000s": AttemptDetail("timeout", "a:25 5.000s"),
    "delivery 2 to a@x, b@x and 3 more: 550 no (about recipient: status 5.1.1)": RecipientsDetail(
        2, ("a@x", "b@x"), 3, "550 no", "about recipient: status 5.1.1"
    ),
    "DSN Q2 failed relayed": NoticeDetail("Q2", ("failed", "relayed")),
    "by lists to 2 recipients: Q1 Q2": ExpansionDetail("by lists", 2, ("Q1", "Q2")),
    "by lists to 0 recipients: nothing is sent on": ExpansionDetail("by lists", 0, ()),
    "from mx1, and held: the copy may be out of date": AdoptionDetail("mx1", is_held=True),
}


@given(LINES)
def test_a_line_is_read_as_it_was_written(line):
    assert type(line).read(str(line)) == line


@given(ADDRESSES)
def test_accepted_recipients_are_read_as_they_were_written(addresses):
    assert tuple(read_taken(write_taken(addresses))) == addresses


@pytest.mark.parametrize(("text", "line"), STORED.items())
def test_the_stored_text_is_that_of_earlier_releases(text, line):
    assert type(line).read(text) == line
    assert str(line) == text


def test_an_event_of_another_release_is_kept():
    assert f"{HistoryEvent('novel')}" == "novel"


def test_a_peers_credit_is_left_out():
    assert strip_credit(f"250 Ok{describe_credit('default', Credit(3, 1, 0, 0.042))}; next") == "250 Ok; next"
