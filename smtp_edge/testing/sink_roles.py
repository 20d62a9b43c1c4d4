"""Tells whether a sink may decide which provider gets a message, so that a test without it proves less."""

from __future__ import annotations

import ast
import contextlib
from collections.abc import Sequence
from pathlib import Path

from smtp_edge.sinks.engine.bindings import BUILT_IN

ROUTING_SINKS = ("aliases", "lists", "rewrite", "srs", "transport")
"""The built-in sinks that choose hops, or that exist to change the addresses by which routes are chosen."""
HEADER_SINKS = ("authres", "exec", "header_checks", "milter", "mtahooks", "restrictions")
"""The built-in sinks that can add a header field for a route to match."""
ROUTING_EVENTS = frozenset({"route", "expand"})


def may_route(use: str, import_paths: Sequence[str], *, routes_read_headers: bool) -> bool:
    """Return True unless the sink with this `use` is known to leave routing alone."""
    if use in BUILT_IN:
        return use in ROUTING_SINKS or (routes_read_headers and use in HEADER_SINKS)
    definition = _find_class(use, import_paths)
    if definition is None or list(map(ast.unparse, definition.bases)) != ["Sink"]:
        return True
    methods = {node.name for node in ast.walk(definition) if isinstance(node, ast.AsyncFunctionDef)}
    return bool(methods & ROUTING_EVENTS) or (routes_read_headers and "data" in methods)


def _find_class(use: str, import_paths: Sequence[str]) -> ast.ClassDef | None:
    """Return the source of `module:Class`, or None. An import would run code that the test has not allowed."""
    module, _, name = use.partition(":")
    for folder in import_paths:
        with contextlib.suppress(OSError, SyntaxError, ValueError):
            source = ast.parse(Path(folder, f"{module.replace('.', '/')}.py").read_bytes())
            return next((node for node in source.body if isinstance(node, ast.ClassDef) and node.name == name), None)
    return None
