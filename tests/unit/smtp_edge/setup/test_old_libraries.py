"""Libraries that are too old are named."""

import pytest

from smtp_edge.config.settings import NodeSettings, QueueSettings, Settings
from smtp_edge.setup.old_libraries import find_sqlite_fault, warn_of_old_libraries

SETTINGS = Settings(NodeSettings(name="a"), queue=QueueSettings(store="postgresql://db.example.org/mail"))


@pytest.mark.parametrize(
    ("version", "fault"),
    [((3, 34, 0), ""), ((3, 33, 9), "this Python has SQLite 3.33.9, and smtpmesh needs 3.34 or newer")],
)
def test_an_old_sqlite_is_a_fault(version: tuple[int, ...], fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sqlite3.sqlite_version_info", version)
    assert find_sqlite_fault() == fault


@pytest.mark.parametrize(("version", "count"), [("3.2.9", 1), ("3.2.13", 0), ("3.3.0.dev1", 0)])
def test_a_psycopg_without_deadlines_is_named(version: str, count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("psycopg.__version__", version)
    assert ["install 3.2.13" in text for text in warn_of_old_libraries(SETTINGS)] == [True] * count
