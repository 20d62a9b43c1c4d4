"""Coverage-guided fuzzing of the parsers of HTTP submissions.

    python3 deploy/run.py bench http_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench http_fuzz --replay FILE

An input is used both as JSON and as a raw message. tests/bench/lab/fuzzing.py describes a run.
"""

import email
import io
from pathlib import Path

from tests.bench.lab.fuzzing import Target, main

SEEDS = (
    b'From: Me <me@example.org>\nTo: "Doe, Ann" <ann@example.net>\nBcc: eve@example.com,\n bob@example.com\n\nhi\n',
    b'{"from": "Me <me@example.org>", "to": ["Ann <ann@example.net>"], "bcc": ["eve@example.com"], "subject": "Bcc: x",'
    b' "text": "a", "html": "b", "headers": {"Reply-To": "Bcc: a@b"},'
    b' "attachments": [{"name": "a.txt", "type": "text/plain", "content": "YQ=="}]}',
)


def one_input(data: bytes) -> None:
    """Check that a body is refused, or gives a header in which another parser finds the same fields and no Bcc."""
    from smtp_edge.features.http.drafts import parse_json, parse_raw
    from smtp_edge.features.http.problems import Problem
    from smtp_edge.sinks.message.fields import join_header

    for parse in (lambda file: parse_json(file, 4096), lambda file: parse_raw(file, None, (), 4096)):
        try:
            draft = parse(io.BytesIO(data))
        except Problem:
            continue
        draft.complete("1", "relay.test")
        names = [field.name for field in draft.fields]
        assert "bcc" not in map(str.lower, names)
        if all(field.raw.startswith(field.name.encode() + b":") for field in draft.fields):  # `email` needs this form
            assert email.message_from_bytes(join_header(tuple(draft.fields))).keys() == names


def seeds(folder: Path) -> int:
    """Write the first inputs into a folder, and return their number."""
    for number, seed in enumerate(SEEDS):
        (folder / str(number)).write_bytes(seed)
    return len(SEEDS)


TARGET = Target(
    name="http_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=("smtp_edge.features.http.drafts",),
    modules=("smtp_edge.features.http.drafts",),
    bytes_max=1000,
    holds="a body is refused, or gives a header without Bcc and without injected fields",
)

if __name__ == "__main__":
    main(TARGET, __doc__)
