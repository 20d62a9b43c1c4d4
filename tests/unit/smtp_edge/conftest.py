"""A served view on a unix socket; the folder's name is short, as a socket's path ends at 107 bytes."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from smtp_edge.admin.calls import forwarder
from tests.unit.smtp_edge.admin.views import FakeView, Served, make_identity


@pytest.fixture
def folder() -> Iterator[Path]:
    path = Path(tempfile.mkdtemp(prefix="sm-"))
    yield path
    shutil.rmtree(path, ignore_errors=True)


@pytest.fixture
def served(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Served]:
    monkeypatch.setattr(forwarder, "HEARD_WAIT_S", 0)  # the view's members never answer, and no gossip will say more
    served = Served(FakeView(folder, make_identity(folder)), "unix:admin.sock")
    yield served
    served.close()
