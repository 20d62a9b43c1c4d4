"""What is told, what the answers come to, and answers that do not fit."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from smtp_edge.features.builtin_sinks.milter import dialogue as dialogue_module
from smtp_edge.features.builtin_sinks.milter.dialogue import CHANGED_BYTES_MAX, CHANGES_MAX, Dialogue
from smtp_edge.features.builtin_sinks.milter.wire import (
    OFFERED,
    AddHeader,
    AddRecipient,
    Answer,
    ChangeHeader,
    MilterAction,
    MilterCommand,
    MilterError,
    MilterStage,
    MilterStep,
    Options,
    Plain,
    QuarantineMessage,
    ReplaceBody,
    ReplyCode,
)
from smtp_edge.reply import Reply
from smtp_edge.sinks.api import Discard, Disconnect, Reject, TempFail, Verdict

STEPS = [
    command
    for command in MilterCommand
    if command not in (MilterCommand.OPTIONS, MilterCommand.MACROS, MilterCommand.ABORT, MilterCommand.QUIT)
]
OPTIONAL = [command for command in STEPS if command is not MilterCommand.END]


def agreed(steps: int = 0, actions: int = OFFERED, **options: object) -> Dialogue:
    dialogue = Dialogue(OFFERED)
    dialogue.agree(Options(6, MilterAction(actions), MilterStep(steps), **options))  # type: ignore[arg-type]
    return dialogue


def test_every_step_is_sent_and_answered_unless_the_filter_opts_out() -> None:
    eager, lazy, mute = agreed(), agreed(0x27F), agreed(0xDF080)
    assert [command for command in STEPS if eager.wants(command) and eager.answers(command)] == STEPS
    assert [command for command in STEPS if lazy.wants(command)] == [MilterCommand.END]
    assert [command for command in STEPS if mute.answers(command)] == [MilterCommand.END]
    assert all(mute.wants(command) for command in STEPS)


def test_macros_are_the_usual_ones_or_those_that_the_filter_asks_for() -> None:
    known = {"i": "7", "auth_type": "PLAIN", "mail_addr": "a@b", "cipher": ""}
    assert agreed().build(MilterCommand.RCPT, b"x\0", known) == b"\0\0\0\x06DRi\x007\0\0\0\0\x03Rx\0"
    assert agreed().build(MilterCommand.HELO, b"x\0", known) == b"\0\0\0\x03Hx\0", "what nobody knows is not sent"
    assert agreed().build(MilterCommand.BODY, b"x", known) == b"\0\0\0\x02Bx"
    picky = agreed(macros=((MilterStage.MAIL, ("mail_addr", "nobody_knows")), (MilterStage.RCPT, ())))
    assert picky.build(MilterCommand.MAIL, b"", known) == b"\0\0\0\x12DM{mail_addr}\0a@b\0\0\0\0\x01M"
    assert picky.build(MilterCommand.RCPT, b"", known) == b"\0\0\0\x01R"


@pytest.mark.parametrize(
    ("answer", "verdict"),
    [
        (Plain.ACCEPT, None),
        (Plain.REJECT, Reject("Command rejected", 550, "5.7.1")),
        (Plain.TEMPFAIL, TempFail("Service unavailable - try again later", 451, "4.7.1")),
        (Plain.DISCARD, Discard()),
        (Plain.SHUTDOWN, Disconnect("Server closing connection")),
        (Plain.CONN_FAIL, Disconnect("Server closing connection")),
        (ReplyCode(Reply(554, "no\nnever", "5.7.2")), Reject("no never", 554, "5.7.2")),
        (ReplyCode(Reply(452, "")), TempFail("refused by a filter", 452, "4.7.1")),
        (ReplyCode(Reply(421, "bye", "4.3.2")), Disconnect("bye")),
        (ReplyCode(Reply(550, "x" * 5000)), Reject("x" * 400, 550, "5.7.1")),
    ],
)
@pytest.mark.parametrize("command", [MilterCommand.MAIL, MilterCommand.BODY, MilterCommand.END])
def test_a_final_verdict_ends_the_dialogue(command: MilterCommand, answer: Answer, verdict: Verdict | None) -> None:
    dialogue = agreed()
    assert dialogue.take_answer(command, answer)
    assert dialogue.ended
    assert dialogue.verdict == verdict
    assert not dialogue.wants(MilterCommand.END)


def test_after_skip_only_the_end_of_the_body_is_sent() -> None:
    dialogue = agreed()
    assert dialogue.take_answer(MilterCommand.BODY, Plain.SKIP)
    assert not dialogue.wants(MilterCommand.BODY)
    assert dialogue.wants(MilterCommand.END)


def test_changes_are_collected_until_the_last_answer() -> None:
    dialogue = agreed()
    changes = [AddHeader(b"A", b"b"), ChangeHeader(1, b"C", b""), QuarantineMessage(b"x")]
    assert [dialogue.take_answer(MilterCommand.END, answer) for answer in (*changes, Plain.PROGRESS)] == [False] * 4
    assert not dialogue.ended
    assert dialogue.take_answer(MilterCommand.END, Plain.CONTINUE)
    assert dialogue.ended
    assert dialogue.changes == changes


def test_changes_of_a_message_that_is_refused_are_forgotten() -> None:
    dialogue = agreed()
    dialogue.take_answer(MilterCommand.END, AddHeader(b"A", b"b"))
    dialogue.take_answer(MilterCommand.END, Plain.REJECT)
    assert dialogue.changes == []


@pytest.mark.parametrize(
    ("command", "answer", "words"),
    [
        (MilterCommand.BODY, ReplaceBody(b"x"), "before the end of the message: ReplaceBody"),
        (MilterCommand.BODY, AddHeader(b"A", b"b"), "before the end of the message: AddHeader"),
        (MilterCommand.HELO, Plain.SKIP, "SKIP"),
        (MilterCommand.HELO, Plain.DISCARD, "discarded"),
        (MilterCommand.MAIL, Options(6, MilterAction(0), MilterStep(0)), "options"),
    ],
)
def test_an_answer_that_makes_no_sense_is_a_fault(command: MilterCommand, answer: Answer, words: str) -> None:
    with pytest.raises(MilterError, match=words):
        agreed(0, 0xFFFF).take_answer(command, answer)


def test_a_new_body_is_counted_and_has_an_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialogue_module, "NEW_BODY_BYTES_MAX", 5)
    dialogue = agreed()
    assert dialogue.new_body_bytes is None
    for chunk, size in ((b"", 0), (b"abc", 3), (b"de", 5)):
        assert not dialogue.take_answer(MilterCommand.END, ReplaceBody(chunk))
        assert dialogue.new_body_bytes == size
    assert dialogue.changes == []
    with pytest.raises(MilterError, match="new body of more than"):
        dialogue.take_answer(MilterCommand.END, ReplaceBody(b"f"))
    refused = agreed()
    refused.take_answer(MilterCommand.END, ReplaceBody(b"x"))
    refused.take_answer(MilterCommand.END, Plain.REJECT)
    assert refused.new_body_bytes is None


def test_a_filter_may_do_only_what_it_asked_for() -> None:
    with pytest.raises(MilterError, match="not agreed on: ReplaceBody"):
        agreed(0, MilterAction.ADD_HEADERS).take_answer(MilterCommand.END, ReplaceBody(b"x"))
    with pytest.raises(MilterError, match="not agreed on: AddRecipient"):
        agreed(0, MilterAction.ADD_HEADERS).take_answer(MilterCommand.END, AddRecipient(b"<x@y.test>"))


@pytest.mark.parametrize("change", [AddHeader(b"A", b"b"), QuarantineMessage(b"x" * (CHANGED_BYTES_MAX // 4))])
def test_changes_without_end_are_a_fault(change: Answer) -> None:
    dialogue = agreed()
    for _ in range(CHANGES_MAX if isinstance(change, AddHeader) else 4):
        dialogue.take_answer(MilterCommand.END, change)
    with pytest.raises(MilterError, match="more than"):
        dialogue.take_answer(MilterCommand.END, change)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (Options(7, MilterAction(0), MilterStep(0)), "version 7"),
        (Options(1, MilterAction(0), MilterStep(0)), "version 1"),
        (Plain.CONTINUE, "no options"),
    ],
)
def test_a_filter_of_another_protocol_is_of_no_use(options: Answer, words: str) -> None:
    with pytest.raises(MilterError, match=words):
        Dialogue(OFFERED).agree(options)


ANSWERS = st.sampled_from(
    [*Plain, ReplyCode(Reply(550, "x")), AddHeader(b"a", b"b"), QuarantineMessage(b"x"), ReplaceBody(b"z")]
)


@given(st.integers(0, 0xFFFFFFFF), st.lists(st.tuples(st.sampled_from(STEPS), ANSWERS), max_size=40))
@example(0, [(MilterCommand.END, AddHeader(b"a", b"b")), (MilterCommand.CONNECT, Plain.DISCARD)])
def test_any_answers_end_it_or_are_one_error(steps: int, said: list[tuple[MilterCommand, Answer]]) -> None:
    dialogue = agreed(steps)
    try:
        for command, answer in said:
            if dialogue.wants(command) and dialogue.take_answer(command, answer) and command is MilterCommand.END:
                assert dialogue.ended
    except MilterError:
        pass
    assert dialogue.verdict is None or dialogue.changes == []
