"""The record of waiting beside the text of earlier releases, which may change a row at any time."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from router.waiting import WaitReason
from smtp_edge.core.queue.sql.schema.rows import DeliveryRow
from smtp_edge.core.queue.sql.schema.wait_rows import WAIT_NAMES, decode_wait, encode_wait
from smtp_edge.core.queue.wait import AFTER_RESTORE, BY_OPERATOR, FROM_OLD_COPY, NO_WAIT, Hold, Holder, Stuck, Wait
from smtp_edge.core.queue.wait_text import parse_text, write_text
from tests.unit.smtp_edge.core.queue.builders import FULL_WAIT, NOTE

NOTE_TEXT = (
    ' [about content at dot, "böse = 100%"; 5yz; stays at host:a; for its content 0123abcd;'
    f" refused by host:a since {NOTE.since:%Y-%m-%dT%H:%M:%S}.000Z; in a run]"
)
STOP, LIMIT = Hold(Holder.STOP, "user:ann"), Hold(Holder.LIMIT, "client:192.0.2.1")
STORABLE = st.characters(codec="utf-8", exclude_characters="\0")
FAILED = WaitReason.ATTEMPT_FAILED
TEXTS = {
    "451 4.7.1 greylisted": Wait(WaitReason.DEFERRED, "451 4.7.1 greylisted"),
    "421 closing": Wait(FAILED, "421 closing"),
    f"554 a virus{NOTE_TEXT}": Wait(FAILED, "554 a virus", refusal=NOTE),
    "hold: no path": Wait(WaitReason.NO_PATH, "hold: no path"),
    "hold: refused: host:a said: no; it may go to relays that have had it before": Wait(
        WaitReason.EXITS_REFUSE, "hold: refused: host:a said: no", may_return=True
    ),
    "waits for an exit that can take it: 553 no": Wait(FAILED, "553 no", needs_exit=True),
    "internal error 2 of 4: see the log": Wait(FAILED, "see the log", own_failures=2),
    "sink x failed (failure 3 of 10)": Wait(FAILED, "sink x failed", route_failures=3),
    "451 4.3.0 no (delivery failure 4 of 10)": Wait(WaitReason.DEFERRED, "451 4.3.0 no", sink_failures=4),
    "the sender user:ann is stopped": Wait(holds=(STOP,)),
    "the sender client:192.0.2.1 was above its limit": Wait(holds=(LIMIT,)),
    "taken over from a copy that may be out of date": Wait(holds=(FROM_OLD_COPY,)),
    "sink x failed, in 10 attempts": Wait(holds=(Hold(Holder.FAILURES, words="sink x failed, in 10 attempts"),)),
    f"450 later{NOTE_TEXT}": Wait(WaitReason.DEFERRED, "450 later", (BY_OPERATOR,), NOTE),
    f"the sender user:ann is stopped; also an operator holds it; also it is held after a restore{NOTE_TEXT}": Wait(
        holds=(STOP, BY_OPERATOR, AFTER_RESTORE), refusal=NOTE
    ),
}


def build_row(wait: Wait, state: str, class_id: str = "default", **changed: str) -> DeliveryRow:
    """Return the row that this release writes, after an earlier one has `changed` some columns."""
    columns = dict(zip(WAIT_NAMES, encode_wait(wait), strict=True)) | changed
    usual = {"last_hop": "", "in_doubt_hop": "", "delay_notified": False, "transfer_token": "", "recipients": "[]"}
    return DeliveryRow("Q", 0, class_id, 0, state, 1, "", 1, None, **usual, **columns)


@pytest.mark.parametrize(("text", "wait"), TEXTS.items())
def test_each_text_of_an_earlier_release_is_read_and_written_again(text: str, wait: Wait) -> None:
    assert parse_text(text, "default", held=bool(wait.holds)) == wait
    assert write_text(wait) == text


def test_the_code_of_a_sinks_refusal_is_read_only_for_refused_recipients() -> None:
    wait = Wait(WaitReason.REFUSED_HERE, "no such user", status="5.1.1")
    assert (write_text(wait), parse_text("5.1.1 no such user", "refused:", held=False)) == ("5.1.1 no such user", wait)
    assert parse_text("5.1.1 no such user", "default", held=False).status == ""


def test_a_stop_is_written_so_that_an_earlier_release_resumes_it() -> None:
    assert write_text(replace(FULL_WAIT, holds=(STOP,))) == "the sender user:ann is stopped"


def test_a_stop_by_an_earlier_release_erases_nothing() -> None:
    before = replace(FULL_WAIT, holds=())
    assert decode_wait(build_row(before, "held", last_reply=str(STOP))) == before.hold([STOP])


def test_an_attempt_by_an_earlier_release_keeps_the_refusal_and_the_chosen_class() -> None:
    wait = decode_wait(build_row(replace(FULL_WAIT, status=""), "deferred", last_reply="450 later"))
    assert wait == Wait(WaitReason.DEFERRED, "450 later", refusal=NOTE, chosen_class="default")


def test_the_state_decides_about_holds_if_an_earlier_release_has_changed_only_that() -> None:
    assert decode_wait(build_row(FULL_WAIT, "queued")).holds == ()
    assert decode_wait(build_row(NO_WAIT, "held")).holds == (BY_OPERATOR,)


@pytest.mark.parametrize("reply", [*TEXTS, "451 x; also the sender user:ann is stopped"])
def test_no_reply_is_taken_for_a_note_a_count_or_a_hold(reply: str) -> None:
    wait = Wait(FAILED, reply, holds=(BY_OPERATOR,))
    assert decode_wait(build_row(wait, "held")) == wait
    assert wait.stuck is Stuck.NOT


@given(st.text(STORABLE, max_size=900), st.text(STORABLE, max_size=50), st.booleans())
def test_any_words_are_stored_as_they_are_and_any_text_can_be_read(reply: str, words: str, held: bool) -> None:
    wait = replace(FULL_WAIT, reply=reply, holds=(Hold(Holder.SINK, words=words),) if held else ())
    assert decode_wait(build_row(wait, "held" if held else "deferred")) == wait
    assert bool(parse_text(reply, "default", held=held).holds) is held


def test_mail_that_is_held_after_a_restore_is_stuck_in_whichever_queue_it_is() -> None:
    assert Wait(holds=(BY_OPERATOR, AFTER_RESTORE)).stuck is Stuck.RESTORED
