"""Coverage-guided fuzzing of the reader of replies, of operators' phrases, and of the note that a delivery keeps.

    python3 deploy/run.py bench reply_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench reply_fuzz --replay FILE

An input is a phrase on the first line and a reply on the others. tests/bench/lab/fuzzing.py describes a run.
"""

from pathlib import Path

from tests.bench.lab.fuzzing import Target, main

SEEDS = (
    "rate * exceeded|reached\n450 4.7.1 rate of 10 per minute exceeded, try again in 30 seconds",
    "block~\n554-5.7.1 [192.0.2.1] <ann@example.org> is blocked\n554 5.7.1 see https://example.org/why",
    "no\n550 no [about content at dot, x; 5yz; stays at host:a; refused by host:a since 2026-01-01T00:00:00.000Z]",
)


def one_input(data: bytes) -> None:
    """Check that any text is read without an exception, and that a reply cannot forge or break a note."""
    from router.reading import Stage
    from smtp_edge.base.replies.parsing import parse_refusal
    from smtp_edge.base.replies.reader import ReplyContext, ReplyReader
    from smtp_edge.config.sections.replies import ReplySettings, parse_phrase
    from smtp_edge.core.queue.wait import RefusalNote, Wait
    from smtp_edge.core.queue.wait_text import parse_note, parse_text, write_text

    phrase, _, text = data.decode("utf-8", "replace").partition("\n")
    parse_text(text, "default", held=bool(len(data) % 2))
    try:
        reader, reply = ReplyReader([ReplySettings("rate", (parse_phrase(phrase),))]), parse_refusal(text)
    except ValueError:
        return
    reading = reader.read(
        reply, list(Stage)[len(data) % len(Stage)], ReplyContext(addresses=["a@example.org"], header=data[:40])
    )
    assert parse_note(write_text(Wait(reply=str(reply)))) is None
    note = parse_note(write_text(Wait(reply=str(reply), refusal=RefusalNote(reading))))
    assert note is not None
    assert (note.reading.about, note.stay_at) == (reading.about, "")


def seeds(folder: Path) -> int:
    """Write the first inputs into a folder, and return their number."""
    for number, text in enumerate(SEEDS):
        (folder / f"reply-{number}").write_text(text)
    return len(SEEDS)


TARGET = Target(
    name="reply_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=("smtp_edge.base.replies", "smtp_edge.core.send.readings", "smtp_edge.core.queue.wait_text"),
    modules=("smtp_edge.core.send.readings", "smtp_edge.core.queue.wait_text"),
    bytes_max=1500,
    holds="every reply gets a reading, and none can forge the note of its delivery",
)

if __name__ == "__main__":
    main(TARGET, __doc__)
