"""Coverage-guided fuzzing of the table reader, the pattern language, and the files that are built on them.

    python3 deploy/run.py bench table_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench table_fuzz --replay FILE

How a run goes, and what becomes of findings: tests/bench/lab/fuzzing.py.
"""

import contextlib
import time
from pathlib import Path

from tests.bench.lab.fuzzing import Target, main

INPUT_S_MAX = 1.0
"""The processor time that one input may take."""
SEEDS = (
    'ann@example.org OK\n"Smith, Bob","bob@bücher.example";7\n@example.net\n.example.com # all\n',
    'sue: sue@example.org, @xn--bcher-kva.example\n  "s u"@example.org\nrobot: *\n',
    "root@web1.internal noreply@example.org\n@*.internal\n  @example.org\nb*@[IPv6:::1],x@example.org\n",
    'sales: ann, "Bob" <bob@example.net> (boss)\n@example.net: \\root\n*: qa@example.org\n',
    "if !/^owner-/i\n/^([[:alpha:]]+)-(a|b){1,2}@/ ${1}@example.org\nendif\n",
    "if 10.0.0.0/8\n!10.1.0.0/16 OK\nendif\n[2001:db8::]/32 REJECT\n",
    "# chat\r\njson://chat.test/secret  # team\r\n\r\nhttps://hooks.test/a?b=c#d\r\n",
)


def one_input(data: bytes) -> None:
    """Check that any bytes are a table or a named mistake, and that looking up their words ends quickly."""
    from router.addresses import canonical_address
    from smtp_edge.auth.senders import SenderMap
    from smtp_edge.base.tables.cidr import CidrRules
    from smtp_edge.base.tables.regexp import RegexpRules
    from smtp_edge.base.tables.text import Keys
    from smtp_edge.config.files.tables import TableError
    from smtp_edge.config.text_files import TextFileError, decode_text
    from smtp_edge.features.builtin_sinks.aliases.sink import AliasTable
    from smtp_edge.features.builtin_sinks.recipients.sink import RecipientList
    from smtp_edge.features.builtin_sinks.rewrite import RewriteTable
    from smtp_edge.features.notify.urls import parse_urls

    began = time.process_time()
    try:
        text = decode_text(data)
    except TextFileError:
        return
    words = text.split()[:5]
    for word in words:
        canonical_address(word)
    for build, look_up in (
        (lambda: RecipientList(text, "+"), RecipientList.contains),
        (lambda: SenderMap(text), lambda table, word: table.permits("sue", word)),
        (lambda: RewriteTable(text), RewriteTable.replace),
        (lambda: AliasTable(text, ["example.org"], "+"), AliasTable.resolve),
        (lambda: Keys(text, "hash"), Keys.get),
        (lambda: CidrRules(text), CidrRules.get),
        (lambda: RegexpRules(text, "regexp"), lambda table, word: table.get_each([word], 0.05)),
        (lambda: RegexpRules(text, "pcre"), lambda table, word: table.get_each([word], 0.05)),
    ):
        with contextlib.suppress(TableError, TimeoutError):
            table = build()
            for word in words:
                look_up(table, word)
    with contextlib.suppress(TextFileError):
        for url in parse_urls(text):
            assert parse_urls(url) == {url: 1}
    assert time.process_time() - began < INPUT_S_MAX


def seeds(folder: Path) -> int:
    """Write one small file of each kind."""
    for number, text in enumerate(SEEDS):
        (folder / f"table-{number}").write_text(text, "utf-8")
    return len(SEEDS)


TARGET = Target(
    name="table_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=(
        "router.addresses",
        "router.patterns",
        "smtp_edge.config",
        "smtp_edge.features.builtin_sinks",
        "smtp_edge.features.notify.urls",
        "smtp_edge.auth",
        "smtp_edge.base.tables",
    ),
    modules=(
        "smtp_edge.features.builtin_sinks.aliases.sink",
        "smtp_edge.features.builtin_sinks.recipients.sink",
        "smtp_edge.features.builtin_sinks.rewrite",
        "smtp_edge.features.notify.urls",
        "smtp_edge.auth.senders",
        "smtp_edge.base.tables.cidr",
        "smtp_edge.base.tables.regexp",
    ),
    bytes_max=4000,
    holds=f"every input is a table or a named mistake, and none takes {INPUT_S_MAX:g} s",
    words=("@", "*.", "xn--", '""', "<>", "\n ", "[IPv6:", "postmaster"),
)

if __name__ == "__main__":
    main(TARGET, __doc__)
