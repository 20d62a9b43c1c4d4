"""Tells whether a sink may decide which provider gets a message, so that a test without it proves less."""

import ast
import contextlib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from smtp_edge.config.files.code_files import find_code_file
from smtp_edge.config.settings import Settings
from smtp_edge.sinks.engine.loading import BUILT_IN

ROUTING_SINKS = ("aliases", "lists", "rewrite", "srs", "transport")
"""The built-in sinks that choose hops, or that exist to change the addresses by which routes are chosen."""
HEADER_SINKS = ("authres", "exec", "header_checks", "milter", "mtahooks", "restrictions")
"""The built-in sinks that can add a header field for a route to match."""
SENDER_SINKS = ("milter", "mtahooks")
"""The built-in sinks whose server can change the sender."""
ROUTING_EVENTS = frozenset({"route", "expand"})
ENVELOPE_EDITS = frozenset({"set_sender", "add_recipient", "remove_recipient"})
"""The methods of `Message` that change the addresses by which routes are chosen."""


@dataclass(frozen=True, slots=True)
class RouteInputs:
    """The parts of a message on which its route depends in a configuration."""

    headers: bool = False
    sender: bool = False
    recipients: bool = False

    @classmethod
    def find(cls, settings: Settings) -> RouteInputs:
        tables = [sink.with_ for sink in settings.sink if sink.use == "transport"]
        has_sender_table = any(table.get("sender_tables") for table in tables)
        return cls(
            headers=any(route.headers for route in settings.route),
            sender=has_sender_table or any(route.senders for route in settings.route),
            recipients=bool(tables) or len({(route.domains, route.recipients) for route in settings.route}) > 1,
        )


def may_route(use: str, import_paths: Sequence[str], inputs: RouteInputs) -> bool:
    """Return True unless the sink with this `use` is known to leave routing alone."""
    if use in BUILT_IN:
        by_header = inputs.headers and use in HEADER_SINKS
        by_sender = inputs.sender and use in SENDER_SINKS
        return use in ROUTING_SINKS or by_header or by_sender
    definition = _find_class(use, import_paths)
    if definition is None or list(map(ast.unparse, definition.bases)) != ["Sink"]:
        return True
    methods = {node.name: node for node in ast.walk(definition) if isinstance(node, ast.AsyncFunctionDef)}
    if methods.keys() & ROUTING_EVENTS:
        return True
    if "data" not in methods:
        return False
    if inputs.headers or any(map(_edits_envelope, _list_attribute_nodes(definition))):
        return True
    return (inputs.sender or inputs.recipients) and _passes_message_on(methods["data"])


def list_attributes(use: str, import_paths: Sequence[str]) -> set[str]:
    """Return the names of the attributes that the class of a user's sink mentions, if its source is found."""
    definition = _find_class(use, import_paths)
    return {node.attr for node in _list_attribute_nodes(definition)} if definition else set()


def _list_attribute_nodes(code: ast.AST) -> list[ast.Attribute]:
    return [node for node in ast.walk(code) if isinstance(node, ast.Attribute)]


def _edits_envelope(node: ast.Attribute) -> bool:
    return node.attr in ENVELOPE_EDITS or (node.attr == "envelope" and isinstance(node.ctx, ast.Store))


def _passes_message_on(method: ast.AsyncFunctionDef) -> bool:
    """Return True if a `data` method uses its message other than by an attribute, so that other code may edit it."""
    parameters = {parameter.arg for parameter in method.args.args[1:]}
    names = (node for node in ast.walk(method) if isinstance(node, ast.Name))
    uses = {node for node in names if node.id in parameters}
    return bool(uses - {node.value for node in _list_attribute_nodes(method)})


def _find_class(use: str, import_paths: Sequence[str]) -> ast.ClassDef | None:
    """Return the source of a sink's class, or None. An import would run code that the test has not allowed."""
    module, _, name = use.partition(":")
    paths = [Path(folder, f"{module.replace('.', '/')}.py") for folder in import_paths]
    if file := find_code_file(use):
        paths = [Path(file.path)]
        name = file.class_name
    for path in filter(os.path.isfile, paths):
        with contextlib.suppress(OSError, SyntaxError, ValueError):
            source = ast.parse(path.read_bytes())
            return next((node for node in source.body if isinstance(node, ast.ClassDef) and node.name == name), None)
    return None
