"""Importing this module imports all that a node needs. Only the process that tests fork their nodes from does that."""

import contextlib
import gc
from importlib import import_module

from smtp_edge.cli.operate.run import import_structlog

gc.disable()
import_structlog()
import_module("smtp_edge.daemon.process")
import_module("smtp_edge.daemon.supervisor")
import_module("smtp_edge.testing.fixture.world")
import_module("smtp_edge.testing.forks")
with contextlib.suppress(ImportError):  # uvloop is optional
    import_module("uvloop")
gc.freeze()
gc.enable()
