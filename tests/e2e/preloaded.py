"""Imports what relays and commands need, in the process of which `tests.e2e.forked` makes its forks."""

import gc
from importlib import import_module

from smtp_edge.cli import cli
from smtp_edge.cli.operate.run import _import_structlog

gc.disable()
_import_structlog()
for name in (
    "smtp_edge.daemon.process",
    "smtp_edge.daemon.supervisor",
    "smtp_edge.tools.demo.cluster",
    "smtp_edge.base.runtime.fast_loop",
):
    import_module(name)
for name in cli.commands:
    cli.commands[name]
gc.freeze()
gc.enable()
