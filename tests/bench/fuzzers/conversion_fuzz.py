"""Coverage-guided fuzzing of the conversion of messages for hosts without 8BITMIME or SMTPUTF8.

    python3 deploy/run.py bench conversion_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench conversion_fuzz --replay FILE

An input is a message. tests/bench/lab/fuzzing.py describes the run and its findings.
"""

from pathlib import Path

from tests.bench.lab.fuzzing import Target, main

MESSAGES = (
    'From: "Jü, X" <a@straße.example> (ö (b))\nTo: G: a@b, "c d"@e;\nSubject: é =?utf-8?q?a?=\n\ngrün\n.\n',
    "References: <ü@a><b@c>\nContent-Type: text/plain; name*0=ü; name*1*=%41 (c)\nX: ~\n\n~\n",
    "Content-Type: multipart/digest; boundary=b\n\nü\n--b\n\nSubject: ü\n\nü\n--b\nContent-Type: a/b\n\n\0\n--b--\nü\n",
    "Content-Type: message/global\n\nTo: ü@a\nContent-Transfer-Encoding: quoted-printable\n\nü=0A=\n",
    "Content-Type: message/delivery-status\n\nA: ü\n\nB: ~\n",
    "From a\nContent-Transfer-Encoding: base64\n\n~\n",
)
WORDS = (
    *("\r\n", "\r\n ", "\r\n\r\n", "\r\n--b\r\n", "--b--", "=?utf-8?b?", "?=", "; boundary=", "*0*=", "''", "\xc3\xbc"),
    *("Content-Type: ", "multipart/mixed", "multipart/signed", "message/rfc822", "Content-Transfer-Encoding: "),
    *("base64", "quoted-printable", "To: ", "Received: ", "Content-Disposition: "),
)


def stretch(data: bytes) -> bytes:
    """Replace the first few tildes with long words, so that short inputs reach the limits on the length of lines."""
    return data.replace(b"~", b"x" * 990, 4)


def one_input(data: bytes) -> None:
    """Check that a message is either refused, or fits the host after one conversion."""
    from smtp_edge.base.smtp.mime.conversion import SEVEN_BIT, Capabilities, convert_message
    from smtp_edge.base.smtp.mime.header_encoding import CannotConvert

    content = stretch(data) + b"\r\n"
    for server in (SEVEN_BIT, Capabilities(eight_bit=True, line_bytes_max=0)):
        try:
            converted = convert_message(content, server).content
        except CannotConvert:
            continue
        assert server.take(converted), converted
        assert converted.endswith(b"\r\n"), converted
        assert converted == content or not SEVEN_BIT.take(content), converted


def seeds(folder: Path) -> int:
    """Write the first inputs, and return their number."""
    for number, message in enumerate(MESSAGES):
        (folder / f"message-{number}").write_bytes(message.replace("\n", "\r\n").encode())
    return len(MESSAGES)


TARGET = Target(
    name="conversion_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=("smtp_edge.base.smtp",),
    modules=("smtp_edge.base.smtp.mime.conversion",),
    bytes_max=4000,
    holds="every message fits the host after conversion or is refused, without another exception and in time",
    words=WORDS,
    input_s_max=2,
)

if __name__ == "__main__":
    main(TARGET, __doc__)
