"""The warnings about old libraries name what will not work."""

import pytest

from smtp_edge.config.settings import NodeSettings, QueueSettings, Settings
from smtp_edge.setup.old_libraries import warn_of_old_libraries

SETTINGS = Settings(NodeSettings(name="a"), queue=QueueSettings(store="postgresql://db.example.org/mail"))


@pytest.mark.parametrize(
    ("version", "effects"),
    [
        ((3, 34, 0), []),
        ((3, 32, 3), ["no fault is known, but it is not tested"]),
        ((3, 26, 0), ["these will not work: `find`, `report` and feedback"]),
        ((3, 24, 0), ["these will not work: second copies; `find`, `report` and feedback"]),
    ],
)
def test_an_old_sqlite_is_named_with_its_effects(
    version: tuple[int, ...], effects: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlite3.sqlite_version_info", version)
    assert [text.partition("needs 3.34; ")[2] for text in warn_of_old_libraries(SETTINGS)] == effects


@pytest.mark.parametrize(("version", "count"), [("3.2.9", 1), ("3.2.13", 0), ("3.3.0.dev1", 0)])
def test_a_psycopg_without_deadlines_is_named(version: str, count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("psycopg.__version__", version)
    assert ["install 3.2.13" in text for text in warn_of_old_libraries(SETTINGS)] == [True] * count
