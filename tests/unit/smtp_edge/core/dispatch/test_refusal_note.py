"""How the note on a refusal travels with a message to another relay."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from router.reading import About, Reading, Stage
from smtp_edge.base.smtp.peer_extension import build_parameters, parse_transfer
from smtp_edge.base.smtp.peer_stream import LENGTH_BYTES, build_frame, parse_frame
from smtp_edge.core.dispatch.refusal_note import RefusalNote, add_note, pass_on_note, read_note, receive_note
from smtp_edge.envelope import Envelope, Recipient, Transfer

AT = datetime(2026, 1, 1, tzinfo=UTC)
NOTE = RefusalNote(
    Reading(About.CONTENT, Stage.DOT, True, '"böse = 100%"'), "host:a", ("host:a",), AT, True, "0123abcd"
)
TRANSFER = Transfer(f"{'a' * 32}/Q1/0", refusal=pass_on_note(add_note("550 no", NOTE), early=False))


def test_the_note_arrives_by_mail_and_by_frame_and_is_dated_to_its_arrival() -> None:
    words = build_parameters(TRANSFER, "STATE REFUSAL")
    assert parse_transfer(dict(word.split("=") for word in " ".join(words).split())) == TRANSFER
    assert build_parameters(TRANSFER, "STATE") == words[:-1]
    envelope = Envelope("sue@example.net", (Recipient("ann@example.org"),))
    assert parse_frame(build_frame(envelope, TRANSFER, b"x")[LENGTH_BYTES:]) == (envelope, TRANSFER, b"x")
    later = AT + timedelta(hours=1)
    assert read_note(receive_note(TRANSFER.refusal, later)) == replace(NOTE, since=later)


def test_due_mail_that_was_released_from_its_exit_takes_no_note_along() -> None:
    last_reply = add_note("550 no", RefusalNote(replace(NOTE.reading, about=About.UNKNOWN), "host:a"))
    assert pass_on_note(last_reply, early=True)
    assert not pass_on_note(last_reply, early=False)


@pytest.mark.parametrize("text", ["nonsense", str(NOTE).replace("=", "\r\n"), str(NOTE).replace("=", "x" * 1000)])
def test_an_invalid_note_is_ignored(text: str) -> None:
    assert receive_note(text, AT) == ""
