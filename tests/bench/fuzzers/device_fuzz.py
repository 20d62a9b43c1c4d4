"""Coverage-guided fuzzing of the sessions of trusted old devices: the lenient grammar and the repair of their mail.

    python3 deploy/run.py bench device_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench device_fuzz --replay FILE

This is `session_fuzz` with a client that is always such a device. The corpus begins with the generated sessions that
are compared with Postfix. How a run goes, and what becomes of findings: tests/bench/lab/fuzzing.py.
"""

from dataclasses import replace
from pathlib import Path

from tests.bench.fuzzers import session_fuzz
from tests.bench.lab.fuzzing import main

SEEDS_COUNT = 200
WORDS = ("<", ">", '"', "(", ")", "\\", "@", ":", ";", ",", "\t", "\r\r\n", "\n.\n", "Bcc:", "From ", "\xef\xbb\xbf")


def one_input(data: bytes) -> None:
    """Play the input as the session of a device. Its first byte chooses the other settings."""
    from tests.support.parts.session_harness import DEVICE, PEER

    if data:
        session_fuzz.one_input(bytes([data[0] & ~PEER | DEVICE]) + data[1:])


def seeds(folder: Path) -> int:
    """Write generated sessions."""
    from tests.support.processes.odd_sessions import generate

    for number in range(SEEDS_COUNT):
        session = generate(1, number)
        (folder / f"device-{number}").write_bytes(b"".join([b"\0", *session.commands, session.data]))
    return SEEDS_COUNT


TARGET = replace(
    session_fuzz.TARGET,
    name="device_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=("smtp_edge.core.receive", "smtp_edge.base.smtp"),
    words=(*session_fuzz.WORDS, *WORDS),
)

if __name__ == "__main__":
    main(TARGET, __doc__)
