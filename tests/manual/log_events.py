"""The page of log events. Names, levels and fields are read from the calls, and descriptions from comments above them:

    # Event queue.full: A message was not accepted because the queue or its disk is full. A long description continues
    #   on indented lines.
    log.warning("queue.full", reason=reason)

An event that is logged in several places is described in one of them. A call that computes the name of its event is
taken to log all the events that are described directly above it.
"""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from smtp_edge.core.dispatch.schedule.attempts import OverflowRecord
from smtp_edge.core.receive.session.data_commands import TransactionRecord
from tests.manual.markdown import ROOT, Undescribed, build_entry, build_page, demand_same, list_code, wrap

INTRODUCTION = """
    A node logs to standard error, and so with systemd to the journal. Each line has a time, a level, the name of the
    node, an event and the event's fields, which this page lists after the level. Programs should read the log with
    `[log] format = "json"`. A message has one `transaction` line when it arrives, and one `attempt` line for each
    attempt to deliver it. Alert on [findings](on-call.md) rather than on the log.
"""
LEVELS = {"debug": "debug", "info": "info", "warning": "warning", "error": "error", "exception": "error"}
"""The level of each method of a logger."""
SUBJECTS = {
    "Receiving mail": """
        access auth command connect data helo listener mail message proxy rcpt request sendmail session spool tls.failed
        transaction
    """,
    "Delivering mail": """
        attempt canary delivery dsn events feedback limit limits message.converted mta_sts oauth probe
        recipient route site tls
    """,
    "The queue": "drain hold_notice message.read message.read_refused queue",
    "Second copies, PostgreSQL and takeovers": "copies queue.doubts_ended queue.doubts_left queue.file_not_restored",
    "Senders and orders": "admin order orders queue.order sender web",
    "The node and its workers": "clock file finding library log node notify python server supervisor table worker",
    "The cluster": "certificate gossip mesh transfer",
    "Sinks": "message.discarded sink",
    "Built-in sinks": "",
    "Bugs": "task",
}
"""The headings of the page, each with the first words of its events. A whole name takes precedence."""
FOLDERS = {
    "smtp_edge/features/postgres": "Second copies, PostgreSQL and takeovers",
    "smtp_edge/features/builtin_sinks": "Built-in sinks",
}
"""The heading for all events that are described in a folder."""
REMARKS = {"Bugs": "Please report each of these events, with its traceback."}
RECORD_EVENT = "record.event"
"""The name in the call that logs records. Their classes give the events."""
_DESCRIPTION = re.compile(r"^ *# Event (?P<name>[\w.]+): (?P<text>.*(?:\n *#   .*)*)", re.MULTILINE)


@dataclass(slots=True)
class Event:
    """What all calls that log an event say about it."""

    levels: set[str] = field(default_factory=set)
    fields: list[str] = field(default_factory=list)
    """The names of the fields. An empty name stands for fields that are passed as a dictionary."""


@dataclass(frozen=True, slots=True)
class Description:
    """The comment that says what an event means, in Markdown."""

    text: str
    file: Path
    """The file with the comment, relative to the root of the repository."""


def render() -> str:
    """Return the page."""
    files = sorted((*ROOT.glob("smtp_edge/**/*.py"), *ROOT.glob("gossip/**/*.py")))
    sources = {file.relative_to(ROOT): file.read_text("utf-8") for file in files}
    events = collect_events(sources)
    descriptions = collect_descriptions(sources)
    demand_same(events, descriptions, "comments of the form `# Event NAME: ...`")
    entries: dict[str, list[str]] = {heading: [] for heading in SUBJECTS}
    for name, description in sorted(descriptions.items()):
        entries[choose_heading(name, description.file)].append(describe_event(name, events[name], description.text))
    parts = [wrap(INTRODUCTION)]
    for heading, group in entries.items():
        parts += [f"## {heading}", REMARKS.get(heading, ""), "\n".join(group)]
    return build_page("Log events", parts)


def choose_heading(name: str, file: Path) -> str:
    """Return the heading for an event that is described in `file`."""
    if name.endswith(".bug"):
        return "Bugs"
    for folder, heading in FOLDERS.items():
        if file.is_relative_to(folder):
            return heading
    headings = {subject: heading for heading, subjects in SUBJECTS.items() for subject in subjects.split()}
    first_word = name.partition(".")[0]
    if heading := headings.get(name) or headings.get(first_word):
        return heading
    raise Undescribed(f"add {first_word} to SUBJECTS in {Path(__file__).relative_to(ROOT)}")


def describe_event(name: str, event: Event, description: str) -> str:
    """Return the entry of an event."""
    levels = " or ".join(level for level in LEVELS if level in event.levels)
    fields = list_code(name for name in dict.fromkeys(event.fields) if name not in ("", "exc_info"))
    if "" in event.fields:
        fields = f"{fields} and others" if fields else "several fields"
    return build_entry(f"`{name}`", [levels, fields], description)


def collect_descriptions(sources: dict[Path, str]) -> dict[str, Description]:
    """Return the description of each event, by name."""
    descriptions: dict[str, Description] = {}
    for file, source in sources.items():
        for comment in _DESCRIPTION.finditer(source):
            name = comment["name"]
            if name in descriptions:
                raise Undescribed(f"{name} is described in {descriptions[name].file}, and again in {file}")
            descriptions[name] = Description(re.sub(r"\n *# +", " ", comment["text"]), file)
    return descriptions


def collect_events(sources: dict[Path, str]) -> dict[str, Event]:
    """Return the events that the source can log, by name."""
    events = defaultdict[str, Event](Event)
    for record in (TransactionRecord, OverflowRecord):
        events[record.event] = Event({"info"}, list(record.__struct_fields__))
    events["library"] = Event({"warning", "error"}, ["logger", "message"])
    for source in sources.values():
        if "structlog" in source:
            for name, levels, fields in find_calls(source):
                events[name].levels |= levels
                events[name].fields += fields
    return events


def find_calls(source: str) -> Iterator[tuple[str, set[str], list[str]]]:
    """Yield the event, the levels and the fields of each call of a logger in a module."""
    lines = source.split("\n")
    for function in ast.walk(ast.parse(source)):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        nodes = list(ast.walk(function))
        assigned = {getattr(it.targets[0], "id", ""): it.value for it in nodes if isinstance(it, ast.Assign)}
        for call in (node for node in nodes if isinstance(node, ast.Call) and node.args):
            if levels := {level for method in list_values(call.func, assigned) if (level := find_level(method))}:
                fields = [name for keyword in call.keywords for name in list_fields(keyword, assigned)]
                comments = read_comments_above(lines, call.lineno)
                for value in list_values(call.args[0], assigned):
                    yield from ((name, levels, fields) for name in list_names(value, comments))


def read_comments_above(lines: list[str], line_number: int) -> str:
    """Return the lines of comments that end directly above a line."""
    start = line_number - 1
    while start and lines[start - 1].lstrip().startswith("#"):
        start -= 1
    return "\n".join(lines[start : line_number - 1])


def list_values(node: ast.expr, assigned: dict[str, ast.expr]) -> list[ast.expr]:
    """Return what an expression can be, through a local variable and the branches of a conditional expression."""
    node = assigned.get(node.id, node) if isinstance(node, ast.Name) else node
    return [*list_values(node.body, {}), *list_values(node.orelse, {})] if isinstance(node, ast.IfExp) else [node]


def find_level(method: ast.expr) -> str:
    """Return the level of a logger's method, or nothing for any other expression."""
    if isinstance(method, ast.Attribute) and ast.unparse(method.value).endswith(("log", "logger()")):
        return LEVELS.get(method.attr, "")
    return ""


def list_names(value: ast.expr, comments: str) -> list[str]:
    """Return the events that the first argument of a call can name."""
    if isinstance(value, ast.Constant):
        return [str(value.value)]
    if ast.unparse(value) == RECORD_EVENT:
        return []
    if names := [comment["name"] for comment in _DESCRIPTION.finditer(comments)]:
        return names
    raise Undescribed(f"describe each event that {ast.unparse(value)} can be, above the call that logs it")


def list_fields(keyword: ast.keyword, assigned: dict[str, ast.expr]) -> list[str]:
    """Return the fields that a keyword argument passes; an empty name if they are not known."""
    value = list_values(keyword.value, assigned)[0]
    if keyword.arg is None and isinstance(value, ast.Dict):
        return [str(getattr(key, "value", "")) for key in value.keys]
    return [keyword.arg or ""]
