"""Coverage-guided fuzzing of what searches read: typed patterns, typed dates, and the subjects of messages.

    python3 deploy/run.py bench search_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench search_fuzz --replay FILE

How a run goes, and what becomes of findings: tests/bench/lab/fuzzing.py.
"""

import contextlib
from datetime import UTC, datetime
from pathlib import Path

from tests.bench.lab.fuzzing import Target, main

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
SEEDS = ("*@Bücher.example\nAnn@xn--bcher-kva.example", "yesterday 9:30pm +01:00", "1h 30m ago", "=?utf-8?b?w59l?= x")


def one_input(data: bytes) -> None:
    """Check that any text is a period or a named mistake, and that a pattern's needle is in all that it matches.

    The first line is the pattern, and the last line is the text that it is tried on.
    """
    from smtp_edge.admin.client.times import parse_period
    from smtp_edge.base.smtp.headers.subject import find_subject
    from smtp_edge.core.queue.search.query import Field, Query, Searchable, build_word_condition, list_values
    from smtp_edge.core.queue.sql.finding.tables import join_words

    lines, subject = data.decode(errors="replace").split("\n"), find_subject(b"Subject: " + data)
    assert "\n" not in subject.encode().decode()
    with contextlib.suppress(ValueError):
        period = parse_period(lines[0], NOW)
        assert period.start <= period.end
    mail = Searchable(lines[-1], [[lines[-1]]], lines[-1], lines[-1], subject)
    for pattern in build_word_condition(lines[0]):
        if pattern.field is not Field.REPLY and Query(((pattern,),)).matches(mail):
            assert pattern.needle in join_words(list_values(pattern.field, [mail]))


def seeds(folder: Path) -> int:
    """Write one small input of each kind."""
    for number, text in enumerate(SEEDS):
        (folder / f"search-{number}").write_text(text, "utf-8")
    return len(SEEDS)


MODULES = ("smtp_edge.admin.client.times", "smtp_edge.core.queue.search.query", "smtp_edge.base.smtp.headers.subject")
TARGET = Target(
    name="search_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=MODULES,
    modules=MODULES,
    bytes_max=200,
    holds="every input is a pattern, a period or a named mistake, and the index hides no match",
    words=("@", "*.", "xn--", "<>", "ago", "monday", "dec ", "pm", "=?utf-8?q?", "?="),
)

if __name__ == "__main__":
    main(TARGET, __doc__)
