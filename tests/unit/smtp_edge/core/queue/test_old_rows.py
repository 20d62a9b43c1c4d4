"""A row of history has the same facts whether it was stored with them, or by a release that knows only sentences."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from router.decision import Credit
from router.reading import About, Reading, Stage
from router.value import replace
from router.waiting import WaitReason
from smtp_edge.base.smtp.peer_extension import describe_credit
from smtp_edge.core.queue.entry import EPOCH_AT, DeliveryState, Ending, EndKind, HistoryNote, NoteFacts, QueuedDelivery
from smtp_edge.core.queue.history_events import (
    AdoptionDetail,
    ExpansionDetail,
    HistoryEvent,
    NoticeDetail,
    RecipientsDetail,
    strip_credit,
)
from smtp_edge.core.queue.notes import note_adoption, note_expansion, note_notice, note_recipients, note_taken
from smtp_edge.core.queue.sql.schema.note_rows import build_note_row, decode_history
from smtp_edge.core.queue.wait import Wait


def some(items, least=1):
    return st.lists(st.sampled_from(items), min_size=least, max_size=4).map(tuple)


ADDRESSES = some(["ann@x.test", '"a, b"@x.test', '"a: b"@x.test', r'"a\" and 2 more: "@x.test', "ü@[IPv6:::1]", "root"])
TEXTS = some(["550 ", ": ", ", ", '"', "(", ")", " and 3 more", " to 2 recipients: ", "no"], least=0).map("".join)
COUNTS = st.integers(0, 10_000)
READINGS = st.just("") | st.builds(Reading, st.sampled_from(About), st.just(Stage.RCPT), st.just(True), TEXTS).map(str)
AT = st.just(EPOCH_AT)
NOTES = st.one_of(
    st.builds(
        note_recipients,
        AT,
        st.just(HistoryEvent.FAILED),
        st.just("host:a"),
        st.builds(RecipientsDetail, COUNTS, ADDRESSES, COUNTS, TEXTS, READINGS),
    ),
    st.builds(note_taken, AT, st.just("host:a"), TEXTS, ADDRESSES),
    st.builds(
        note_notice, AT, st.builds(NoticeDetail, st.just("Q1"), some(["failed", "delayed", "relayed"])), st.just(())
    ),
    st.builds(note_expansion, AT, st.builds(ExpansionDetail, TEXTS, COUNTS, some(["Q1", "10bURay217nnSOgz"], least=0))),
    st.builds(note_adoption, AT, st.builds(AdoptionDetail, st.sampled_from(["mx1", "relay-a.2"]), st.booleans())),
)
STORED = [
    (
        "attempt",
        "timeout a:25; the sink adds: x (about host)",
        NoteFacts(outcome="timeout", reading="about host", remark="x"),
    ),
    ("attempt", "internal error: x", NoteFacts()),
    (
        "deferred",
        "delivery 2 to a@x, b@x and 3 more: 450 no (about recipient)",
        NoteFacts(2, ("a@x", "b@x"), 3, reading="about recipient"),
    ),
    ("bounced", "DSN Q2 failed relayed", NoteFacts(notice=NoticeDetail("Q2", ("failed", "relayed")))),
    ("bounced", "by sue: DSN Q2 failed", NoteFacts()),
    ("expanded", "by lists to 2 recipients: Q1 Q2", NoteFacts(children=("Q1", "Q2"))),
    ("expanded", "by lists to 0 recipients: nothing is sent on", NoteFacts()),
    ("adopted", "from mx1, and held: the copy may be out of date", NoteFacts(former_owner="mx1")),
    ("complained", "a@x", NoteFacts(recipients=("a@x",))),
]


@given(NOTES)
def test_a_row_keeps_its_facts_also_in_a_queue_without_their_column(note):
    _, *columns, facts = build_note_row("Q0", note, note.facts.copy)
    assert decode_history((), [(*columns, facts), (*columns, None)]) == ((), (note, note))


@pytest.mark.parametrize(("event", "detail", "facts"), STORED)
def test_the_sentences_of_earlier_releases_are_read(event, detail, facts):
    _, (note,) = decode_history((), [(0, event, "", "", detail, None)])
    assert note.facts == facts


def test_the_sentence_of_a_new_row_is_not_read():
    note = HistoryNote(EPOCH_AT, HistoryEvent.FAILED, detail="delivery 0 to ann@x.test: 550 no")
    _, (stored,) = decode_history((), [build_note_row("Q0", note, 4)[1:]])
    assert stored == replace(note, facts=NoteFacts(copy=4))


def test_an_old_delivery_gets_a_time_only_from_a_row_that_fits_no_other():
    def end(copy, state, reply, reason=WaitReason.ANSWERED):
        return QueuedDelivery("Q0", copy, "default", (), state, last_hop="host:a", wait=Wait(reason, reply))

    deliveries = [
        end(0, DeliveryState.RELAYED, "250 ok"),
        end(1, DeliveryState.RELAYED, "250 ok"),
        end(2, DeliveryState.FAILED, "550 no"),
        end(3, DeliveryState.FAILED, "removed by sue", WaitReason.ENDED),
    ]
    rows = [("relayed", "host:a", "250 ok", "")] * 2 + [
        ("attempt", "host:a", "550 no", ""),
        ("removed", "", "", "by sue"),
    ]
    ended, _ = decode_history(deliveries, [(0, *row, None) for row in rows])
    assert [delivery.ending for delivery in ended] == [
        Ending(EndKind.DELIVERED, None),
        Ending(EndKind.DELIVERED, None),
        Ending(EndKind.BOUNCED, EPOCH_AT),
        Ending(EndKind.REMOVED, EPOCH_AT, "by sue"),
    ]


def test_an_event_of_another_release_is_kept():
    assert f"{HistoryEvent('novel')}" == "novel"


def test_a_peers_credit_is_left_out():
    assert strip_credit(f"250 Ok{describe_credit('default', Credit(3, 1, 0, 0.042))}; next") == "250 Ok; next"
