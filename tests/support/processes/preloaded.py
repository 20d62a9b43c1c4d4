"""Imports what relays and commands need, in the process of which `tests.support.processes.forked` makes its forks."""

import gc
from importlib import import_module

from smtp_edge.cli import cli

import_module("smtp_edge.cli.preloaded")
gc.disable()
for name in cli.commands:
    cli.commands[name]
gc.freeze()
gc.enable()
