"""gRPC ignores an option that it does not know, so each name in the source is looked up in gRPC's library."""

import re
from importlib import import_module
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.slow
def test_grpc_knows_every_option_that_is_set() -> None:
    library = Path(str(import_module("grpc._cython.cygrpc").__file__)).read_bytes()
    sources = [path.read_bytes() for package in ("gossip", "smtp_edge") for path in (ROOT / package).rglob("*.py")]
    names = {name for source in sources for name in re.findall(rb'"(grpc\.[\w.]+)"', source)}
    assert b"grpc.keepalive_time_ms" in names
    assert [name for name in names if name + b"\0" not in library] == []
