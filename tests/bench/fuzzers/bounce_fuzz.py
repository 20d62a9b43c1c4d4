"""Coverage-guided fuzzing of the generation of bounces.

    python3 deploy/run.py bench bounce_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench bounce_fuzz --replay FILE

An input is the next hop's reply, the ENVID, the ORCPT and the message, separated by bars. tests/bench/lab/fuzzing.py
describes the run and its findings.
"""

import email
from datetime import UTC, datetime, timedelta
from pathlib import Path

from tests.bench.fuzzers.conversion_fuzz import MESSAGES, WORDS, stretch
from tests.bench.lab.fuzzing import Target, main

AT = datetime(2026, 3, 2, tzinfo=UTC)


def one_input(data: bytes) -> None:
    """Check that the bounce is a well-formed report that every server accepts, with and without the whole message."""
    from smtp_edge.base.smtp.dot_stuffing import DotStuffing, is_stuffed, unstuff
    from smtp_edge.base.smtp.mime.conversion import Capabilities
    from smtp_edge.core.dispatch.dsn import Reporter, build_dsn
    from smtp_edge.core.queue.entry import QueueEntry, RecipientAction, RecipientResult
    from smtp_edge.envelope import HEADER_KEPT_MAX, Envelope, MailData, Recipient
    from smtp_edge.reply import Reply

    *texts, message = [*stretch(data).split(b"|", 3), b"", b"", b""][:4]
    reply, envid, orcpt = (text.decode("utf-8", "replace") for text in texts)
    stuffed = DotStuffing().feed(message + b"\r\n")
    header = b"".join(stuffed.partition(b"\r\n\r\n")[:2])[:HEADER_KEPT_MAX]
    utf8 = len(data) % 4 == 0
    recipient = Recipient("bört@exit.example", orcpt=orcpt)
    envelope = Envelope(f"{'ä' if utf8 else 'a'}@a.example", (recipient,), smtputf8=True, ret="FULL", envid=envid)
    entry = QueueEntry("0ABCdefGHI12", AT, AT, envelope, MailData(len(stuffed), stuffed, header=header))
    reporter = Reporter("relay.example", "a" * 32, lambda _: "0ABCdefGHI99", timedelta(days=5))
    result = RecipientResult(recipient, RecipientAction.FAILED, Reply(550, reply, "5.1.1"), "mx[192.0.2.1]:25")
    bounce = build_dsn(reporter, entry, [result], (), at=AT)
    assert bounce is not None
    assert bounce.complete is not None
    for form in (bounce, bounce.complete()):
        content = form.entry.data.inline or b""
        assert is_stuffed(content), content
        assert Capabilities(eight_bit=utf8).take(unstuff(content)), content
        status = email.message_from_bytes(unstuff(content)).get_payload(1)
        assert status.get_content_type().endswith("delivery-status"), content


def seeds(folder: Path) -> int:
    """Write the first inputs, and return their number."""
    for number, message in enumerate(MESSAGES):
        text = "no such\nüser ~|id+2B1|utf-8;b\\x{F6}rt@a+40|" + message.replace("\n", "\r\n")
        (folder / f"bounce-{number}").write_bytes(text.encode())
    return len(MESSAGES)


TARGET = Target(
    name="bounce_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=("smtp_edge.core.dispatch.dsn", "smtp_edge.base.smtp"),
    modules=("smtp_edge.core.dispatch.dsn",),
    bytes_max=4000,
    holds="every bounce is a report that any server accepts, and is built without an exception and in time",
    words=(*WORDS, "+0D+0A", "rfc822;", "utf-8;"),
    input_s_max=2,
)

if __name__ == "__main__":
    main(TARGET, __doc__)
