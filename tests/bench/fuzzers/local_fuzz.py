"""Coverage-guided fuzzing of what `sendmail`, the drop folder, restrictions, header checks and SRS parse.

    python3 deploy/run.py bench local_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench local_fuzz --replay FILE

How a run goes, and what becomes of findings: tests/bench/lab/fuzzing.py.
"""

import contextlib
import io
import time
from pathlib import Path

from tests.bench.lab.fuzzing import Target, main

INPUT_S_MAX = 1.0
"""The processor time that one input may take."""
SEEDS = (
    b'From a\nTo: "A, B" <a@x> (c), team: root;\nBcc: b@[IPv6:::1]\n\n50%\r100%\n',
    b"EHLO x\r\nMAIL FROM:<a>\r\nRCPT TO:<b@x>\r\nDATA\r\n..a\r\n.\r\nQUIT\r\n",
    b'{"name": "n", "sender": "", "recipients": ["a"], "notify": "", "ret": "", "envid": ""}',
    b"-tif a@x -Nnever -Va=b -- root",
    b"warn_if_reject reject_rbl_client list.test=127.0.0.[2..4;9], permit",
    b"SRS0=abcd=AB=example.net=ann@fwd.test",
    b"--b\r\nContent-Type: message/rfc822\r\n\r\nContent-Type: multipart/digest; boundary=c\r\n\r\n--c\r\n\r\n--b--",
)


def one_input(data: bytes) -> None:
    """Check that each parser takes any bytes quickly, and raises only its own error."""
    from smtp_edge.base.smtp.drop_folder import NotMail, parse_envelope
    from smtp_edge.cli.mail.local_message import Failure, check_address, prepare_message
    from smtp_edge.cli.mail.local_session import LocalSession
    from smtp_edge.cli.mail.sendmail import parse_arguments
    from smtp_edge.features.builtin_sinks.header_checks import PartScanner, TooComplex
    from smtp_edge.features.builtin_sinks.restrictions.lists import parse_result
    from smtp_edge.features.builtin_sinks.srs import Scheme
    from smtp_edge.sinks.message.mime import MediaType

    began, text = time.process_time(), data.decode("utf-8", "replace")
    content, recipients = b"", list[str]()
    with contextlib.suppress(Failure):
        content, recipients = prepare_message(data, "root", text, "host")
    assert content.count(b"\r") == content.count(b"\n") == content.count(b"\r\n")
    for address in recipients:
        with contextlib.suppress(Failure):
            check_address(address, "host")
    with contextlib.suppress(Failure):
        parse_arguments(text.split())
    with contextlib.suppress(Failure):
        LocalSession(io.BytesIO(data), io.BytesIO(), "", lambda _envelope, _content: None).serve()
    with contextlib.suppress(NotMail):
        parse_envelope(data, "n")
    with contextlib.suppress(ValueError):
        parse_result(text, ())
    with contextlib.suppress(TooComplex):
        scanner = PartScanner(MediaType("multipart/mixed", {"boundary": "b"}))
        list(scanner.feed(data))
        list(scanner.feed(None))
    Scheme("fwd.test", (b"secret",)).reverse(text, 1)
    assert time.process_time() - began < INPUT_S_MAX


def seeds(folder: Path) -> int:
    """Write one small input for each parser."""
    for number, data in enumerate(SEEDS):
        (folder / f"local-{number}").write_bytes(data)
    return len(SEEDS)


TARGET = Target(
    name="local_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=("smtp_edge.features.builtin_sinks", "smtp_edge.cli.mail", "smtp_edge.base.smtp"),
    modules=(
        "smtp_edge.features.builtin_sinks.header_checks",
        "smtp_edge.features.builtin_sinks.restrictions.lists",
        "smtp_edge.features.builtin_sinks.srs",
        "smtp_edge.cli.mail.local_session",
        "smtp_edge.cli.mail.sendmail",
    ),
    bytes_max=4000,
    holds=f"every input is parsed or refused with the parser's own error, and none takes {INPUT_S_MAX:g} s",
    words=("Resent-To:", "Bcc:", "\r\n.\r\n", "SRS1=", "--b\r\n", '\\"', "<@a,@b:"),
)

if __name__ == "__main__":
    main(TARGET, __doc__)
