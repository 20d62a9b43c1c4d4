"""The page of log events: names, levels and fields from the source, descriptions from `log_events.toml`."""

from __future__ import annotations

import ast
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from smtp_edge.core.dispatch.schedule.attempts import OverflowRecord
from smtp_edge.core.receive.session.data_commands import TransactionRecord
from smtp_edge.core.receive.session.refusal_log import STAGES
from tests.manual.markdown import ROOT, Undescribed, build_entry, build_page, demand_same, list_code, wrap

DESCRIPTIONS = Path(__file__).with_suffix(".toml")
INTRODUCTION = """
    A node logs to standard error, and so with systemd to the journal. Each line has a time, a level, the name of the
    node, an event and the event's fields, which this page lists after the level. Programs should read the log with
    `[log] format = "json"`. A message has one `transaction` line when it arrives, and one `attempt` line for each
    attempt to deliver it. Alert on [findings](reference-findings.md) rather than on the log.
"""
LEVELS = {"debug": "debug", "info": "info", "warning": "warning", "error": "error", "exception": "error"}
"""The level of each method of a logger."""
COMPUTED = {
    ("watched_files", "f'{self._kind}.read'"): ["file.read"],
    ("watched_files", "f'{self._kind}.not_read'"): ["file.not_read"],
    ("refusal_log", "f'{refused.stage}.refused'"): [f"{it}.refused" for it in ("connect", "command", *STAGES.values())],
    ("control", "f'sender.{word}'"): ["sender.stopped", "sender.resumed"],
    ("evaluation", "event"): ["restrictions.refused", "restrictions.would_refuse"],
    ("logs", "record.event"): [],
}
"""The events of the calls that compute their event's name, by module and expression."""


@dataclass(slots=True)
class Event:
    """What all calls that log an event say about it."""

    levels: set[str] = field(default_factory=set)
    fields: list[str] = field(default_factory=list)
    """The names of the fields. An empty name stands for fields that are passed as a dictionary."""


def render() -> str:
    """Return the page."""
    events = collect_events()
    groups = tomllib.loads(DESCRIPTIONS.read_text("utf-8"))
    demand_same(events, [name for group in groups.values() for name in group], DESCRIPTIONS)
    parts = [wrap(INTRODUCTION)]
    for heading, group in groups.items():
        parts += [f"## {heading}", "\n".join(describe_event(name, events[name], group[name]) for name in group)]
    return build_page("Log events", parts)


def describe_event(name: str, event: Event, description: str) -> str:
    """Return the entry of an event."""
    levels = " or ".join(level for level in LEVELS if level in event.levels)
    fields = list_code(name for name in dict.fromkeys(event.fields) if name not in ("", "exc_info"))
    if "" in event.fields:
        fields = f"{fields} and others" if fields else "several fields"
    return build_entry(f"`{name}`", [levels, fields], description)


def collect_events() -> dict[str, Event]:
    """Return the events that the source can log, by name."""
    events = defaultdict[str, Event](Event)
    for record in (TransactionRecord, OverflowRecord):
        events[record.event] = Event({"info"}, list(record.__struct_fields__))
    events["library"] = Event({"warning", "error"}, ["logger", "message"])
    for file in sorted((*ROOT.glob("smtp_edge/**/*.py"), *ROOT.glob("gossip/**/*.py"))):
        if "structlog" in (text := file.read_text("utf-8")):
            for name, levels, fields in find_calls(file.stem, ast.parse(text)):
                events[name].levels |= levels
                events[name].fields += fields
    return events


def find_calls(module: str, tree: ast.Module) -> Iterator[tuple[str, set[str], list[str]]]:
    """Yield the event, the levels and the fields of each call of a logger in a module."""
    for function in ast.walk(tree):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        nodes = list(ast.walk(function))
        assigned = {getattr(it.targets[0], "id", ""): it.value for it in nodes if isinstance(it, ast.Assign)}
        for call in (node for node in nodes if isinstance(node, ast.Call) and node.args):
            if levels := {level for method in list_values(call.func, assigned) if (level := find_level(method))}:
                fields = [name for keyword in call.keywords for name in list_fields(keyword, assigned)]
                for value in list_values(call.args[0], assigned):
                    yield from ((name, levels, fields) for name in list_names(module, value))


def list_values(node: ast.expr, assigned: dict[str, ast.expr]) -> list[ast.expr]:
    """Return what an expression can be, through a local variable and the branches of a conditional expression."""
    node = assigned.get(node.id, node) if isinstance(node, ast.Name) else node
    return [*list_values(node.body, {}), *list_values(node.orelse, {})] if isinstance(node, ast.IfExp) else [node]


def find_level(method: ast.expr) -> str:
    """Return the level of a logger's method, or nothing for any other expression."""
    if isinstance(method, ast.Attribute) and ast.unparse(method.value).endswith(("log", "logger()")):
        return LEVELS.get(method.attr, "")
    return ""


def list_names(module: str, value: ast.expr) -> list[str]:
    """Return the events that the first argument of a call can name."""
    if isinstance(value, ast.Constant):
        return [str(value.value)]
    if (key := (module, ast.unparse(value))) not in COMPUTED:
        raise Undescribed(f"add {key} to COMPUTED in {Path(__file__).relative_to(ROOT)}")
    return COMPUTED[key]


def list_fields(keyword: ast.keyword, assigned: dict[str, ast.expr]) -> list[str]:
    """Return the fields that a keyword argument passes; an empty name if they are not known."""
    value = list_values(keyword.value, assigned)[0]
    if keyword.arg is None and isinstance(value, ast.Dict):
        return [str(getattr(key, "value", "")) for key in value.keys]
    return [keyword.arg or ""]
