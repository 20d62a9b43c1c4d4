"""Databases: each test that asks for one runs with SQLite and with a real PostgreSQL."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.conftest import find_command
from tests.support.servers.postgresql import PostgreSQL, postgresql
from tests.unit.smtp_edge.features.builtin_sinks.places import Place, make_postgresql, make_sqlite


@pytest.fixture(scope="session")
def server() -> Iterator[PostgreSQL]:
    """One for all tests of a process."""
    if find_command("initdb") is None:
        pytest.skip("needs initdb")
    with postgresql() as running:
        yield running


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.peer("initdb"))])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Place:
    """An empty database."""
    return make_sqlite(tmp_path) if request.param == "sqlite" else make_postgresql(request.getfixturevalue("server"))


@pytest.fixture
def other_place(place: Place, tmp_path: Path) -> Place:
    """Another one of the same kind."""
    return make_sqlite(tmp_path) if place.server is None else make_postgresql(place.server)
