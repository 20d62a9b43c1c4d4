"""One fork_server for all tests of the folder."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.faults.fork_server import ForkServer


@pytest.fixture(scope="session")
def fork_server() -> Iterator[ForkServer]:
    with tempfile.TemporaryDirectory(prefix="sm-") as folder, ForkServer(Path(folder)) as fork_server:
        yield fork_server
