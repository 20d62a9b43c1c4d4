"""Coverage-guided fuzzing of the requests that a client without a certificate can send to the certificate authority.

    python3 deploy/run.py bench authority_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench authority_fuzz --replay FILE

tests/bench/lab/fuzzing.py describes a run.
"""

import asyncio
import functools
import tempfile
import time
from pathlib import Path
from typing import Any

from tests.bench.lab.fuzzing import Target, main

LOOP_S_MAX = 0.05
"""The processor time that a request may take on the event loop."""


@functools.cache
def prepare() -> tuple[asyncio.AbstractEventLoop, Any]:
    """Return an event loop, and an authority with an open invitation."""
    from tests.support.parts.served_authority import Serving, invitation

    with tempfile.TemporaryDirectory() as folder:  # a stranger makes it read and write nothing
        return asyncio.new_event_loop(), Serving(Path(folder), invitation()).service


def one_input(data: bytes) -> None:
    """Check that a request is quickly refused, with an error that the service expects, or only tests the connection."""
    from smtp_edge.setup.enrollment.authority_service import CHECKED, RefusedError, _parse

    loop, service = prepare()
    began = time.thread_time()
    try:
        answer = loop.run_until_complete(service._answer(_parse(data), None, "192.0.2.1"))
    except RefusedError, ValueError, RecursionError:
        answer = None
    assert answer in (None, CHECKED), "a stranger was answered"
    assert time.thread_time() - began < LOOP_S_MAX


def seeds(folder: Path) -> int:
    """Write the first inputs into a folder, and return their number."""
    from smtp_edge.setup.enrollment.authority_service import REQUEST_BYTES_MAX

    join = b'{"request": "join", "proof": "\\u00e4\\ud800", "payload": %s}'
    payloads = (b'"{\\"name\\": \\"a\\"}"', b"[%s0]" % (b"[]," * (REQUEST_BYTES_MAX // 4)), b"9" * 4000, b"[" * 900)
    inputs = [b'{"request": "renew"}', *(join % payload for payload in payloads)]
    for number, content in enumerate(inputs):
        (folder / f"request-{number}").write_bytes(content)
    return len(inputs)


TARGET = Target(
    name="authority_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=("smtp_edge.setup.enrollment",),
    modules=("smtp_edge.setup.enrollment.authority_service",),
    bytes_max=128 * 1024,
    holds="a stranger gets nothing, and no request takes 50 ms",
    words=('"request"', '"join"', '"renew"', '"payload"', '"proof"', "null", "\\ud800"),
)

if __name__ == "__main__":
    main(TARGET, __doc__)
