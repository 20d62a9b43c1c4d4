"""Lines of tables as people and spreadsheets write them are understood, or named as mistakes."""

import asyncio
import contextlib
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.auth.senders import SenderMap
from smtp_edge.base.runtime.watched_files import FileOwner
from smtp_edge.base.tables.file import watch_table
from smtp_edge.config.files import tables
from smtp_edge.config.files.tables import TableError, load_table
from smtp_edge.features.builtin_sinks.aliases.sink import AliasTable
from smtp_edge.features.builtin_sinks.recipients.sink import RecipientList
from smtp_edge.features.builtin_sinks.rewrite import RewriteTable


@pytest.mark.parametrize(
    "text",
    [
        "ann@a.example,",
        '"ann@a.example"',
        "ann@a.example;Ann",
        '"Smith, Ann","ann@a.example","42"',
        "Ann\tann@a.example",
        "Ann Smith <ann@a.example>",
        "bob@a.example, ann@a.example",
        "bob@a.example ,ann@a.example",
        "ann@a.example OK",
        "ann@a.example\n  OK",
        "ann@a.example eve@a.example, x@b.example",
        "  bob@a.example\n  ann@a.example",
        "ann@a.example # eve@a.example",
        "# title\n;;\nann@a.example;;",
        "a*@a.example",
        "ann@\nbob@a.example",
    ],
)
def test_a_line_of_recipients_is_understood(text: str) -> None:
    valid = RecipientList(text)
    assert [valid.contains(name) for name in ("ann@a.example", "eve@a.example", "eve@b.example")] == [True, False, True]


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("email,name", "it has no address"),
        ("ann.smith", "'ann.smith' is not an address"),
        ("Ann,ann@a.example,boss@b.example", "it has several addresses"),
        ("ann@a.example:", "is not a pattern"),
        ("\u201cann@a.example\u201d", "is not a pattern"),
        ("ann@a..example", "is not a pattern"),
    ],
)
def test_a_line_of_recipients_that_cannot_match_is_named(line: str, reason: str) -> None:
    with pytest.raises(TableError, match=f"line 2: .*{reason}"):
        RecipientList(f"bob@a.example\n{line}\n")


@pytest.mark.parametrize(
    "text",
    [
        "sue: a@a.example b@a.example",
        "sue: b*@a.example",
        "sue: b@a.example\nsue: a@a.example",
        "sue: a@a.example, b@a.example # or eve@a.example",
        "sue: a@a.example, # first\n  b@a.example",
        "ann: eve@a.example\n  sue: <b@a.example>;",
    ],
)
def test_a_line_of_senders_is_understood(text: str) -> None:
    senders = SenderMap(text)
    assert (senders.permits("sue", "b@a.example"), senders.permits("sue", "eve@a.example")) == (True, False)


@pytest.mark.parametrize("pattern", ["@*.a.example", "*.a.example", ".a.example", "*@m.a.example", "<x@m.a.example>"])
def test_every_file_takes_the_same_patterns(pattern: str) -> None:
    address = "x@m.a.example"
    assert SenderMap(f"sue: {pattern}").permits("sue", address)
    assert RecipientList(f"{pattern} OK\ny@m.a.example").contains(address)
    assert RewriteTable(f"{pattern},new@b.example").replace(address) == "new@b.example"
    assert AliasTable(f"{pattern}: new@b.example").resolve(address) == ("new@b.example",)


@given(st.text('ab@.*"\\<>:,; \t\n#ü', max_size=30))
def test_any_text_is_a_table_or_a_table_error(text: str) -> None:
    for parse in (SenderMap, RecipientList, RewriteTable, AliasTable):
        with contextlib.suppress(TableError):
            assert parse(text) is not None


def test_a_file_past_the_limit_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "FILE_BYTES_MAX", 1 << 20)
    (tmp_path / "valid").write_bytes(b"\n" * ((1 << 20) + 1))
    with pytest.raises(TableError, match="valid is larger than 1 MiB"):
        load_table(tmp_path / "valid", RecipientList)


async def test_a_change_is_not_lost_with_the_caller_that_noticed_it(tmp_path: Path) -> None:
    (tmp_path / "valid").write_text("ann@a.example\n")
    file = watch_table(FileOwner(), str(tmp_path / "valid"), RecipientList)
    (tmp_path / "valid").write_text("ann@a.example\nbob@a.example\n")
    first = asyncio.create_task(file.current())
    await asyncio.sleep(0)
    first.cancel()
    assert (await file.current()).contains("bob@a.example")
