"""Collects the sections and files of the node that is being imported, and formats the sections as commented TOML."""

import itertools
import re
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from router.class_ids import MX_VIA
from smtp_edge.config.checks.configuration import RESERVED_LISTENER_NAMES
from smtp_edge.config.files.environment import escape_variables
from smtp_edge.config.files.toml_text import format_key, format_value
from smtp_edge.config.sections.listeners import SENDMAIL
from smtp_edge.config.values.types import NAME_CHARACTERS_MAX

WIDTH = 120
"""The most columns of a line of node.toml, as far as its value can be broken into several lines."""
ORDER = (
    "node", "cluster", "gossip", "mesh", "listener", "limits", "auth", "access", "smart_host", "route", "domain", "mx",
    "tls", "mta_sts", "outbound", "dns", "queue", "dsn", "sink", "router", "admin", "metrics", "log", "notify",
)  # fmt: skip
"""The sections of node.toml, in the order in which they are written."""
SESSION_SINKS = ("restrictions", "recipients", "xclient")
"""The sinks that judge SMTP sessions, and so never see mail from the `sendmail` command."""
UNFINISHED = "the relay is not fully configured"
"""The reason that clients get while mail is stopped in place of a restriction that has no translation."""
REPEATED = frozenset({"listener", "auth", "access", "smart_host", "route", "domain", "tls", "sink"})
"""The sections that may occur several times, and are written as `[[name]]`."""


@dataclass(slots=True)
class Section:
    """One section of node.toml, with the comment that says where it comes from."""

    kind: str
    values: dict[str, Any]
    comment: str = ""
    kept: dict[str, Any] = field(default_factory=dict)
    """Keys from an existing node.toml, in which `${NAME}` stands for an environment variable."""


@dataclass(slots=True)
class Draft:
    """The configuration of a node, which the topics of the import add to."""

    folder: Path
    """The absolute path of the folder that will hold node.toml and `files`."""
    sections: list[Section] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)
    """Passwords and generated tables, by file name. Only the node's user may read them."""
    needs_root_alias: bool = False
    """True if the mail for root has nowhere to go until the operator names an address."""

    def add(self, kind: str, comment: str, values: Mapping[str, Any]) -> Section:
        """Append a section. Keys whose value is None are left out."""
        self.sections.append(Section(kind, {key: item for key, item in values.items() if item is not None}, comment))
        return self.sections[-1]

    def update(self, kind: str, **values: Any) -> None:
        """Set keys of a section that occurs only once, such as [queue]."""
        section = next(iter(self.select(kind)), None) or self.add(kind, "", {})
        section.values |= {key: item for key, item in values.items() if item is not None}

    def select(self, kind: str) -> list[Section]:
        """Return the sections of one kind."""
        return [section for section in self.sections if section.kind == kind]

    def choose_name(self, kind: str, wanted: str) -> str:
        """Return a valid name like `wanted` that no section of this kind has yet."""
        base = re.sub(r"[^A-Za-z0-9._]+", "-", wanted).strip("-._")[: NAME_CHARACTERS_MAX - 6] or kind
        taken = {MX_VIA, SENDMAIL, *RESERVED_LISTENER_NAMES, *(item.values.get("name") for item in self.select(kind))}
        return next(name for name in _generate_names(base) if name not in taken)

    def add_sink(self, comment: str, values: Mapping[str, Any], listeners: Sequence[str] = ()) -> None:
        """Add a sink for the mail of some listeners, or of all. Listeners that need equal sinks share one section."""
        given = {key: item for key, item in values.items() if item is not None}
        given["with"] = {key: item for key, item in given["with"].items() if item not in (None, "", [], {})}
        for section in self.select("sink"):
            if {**section.values, "name": "", "listeners": []} == {**given, "name": "", "listeners": []}:
                section.values["listeners"] += listeners
                return
        name = self.choose_name("sink", given.pop("name", given["use"]))
        self.add("sink", comment, {"name": name, **given, "listeners": list(listeners)})

    def add_file(self, name: str, text: str) -> str:
        """Plan a private file in the node's folder, and return a name for it that no other content has."""
        chosen = next(candidate for candidate in _generate_names(name) if self.files.get(candidate, text) == text)
        self.files[chosen] = text
        return chosen

    def close(self, parameter: str, listeners: Sequence[str] = ()) -> None:
        """Stop all mail of some listeners, or of all, in place of a restriction that has no translation."""
        comment = f"Postfix applied {parameter}, which was not taken. Remove this when you have replaced that."
        self._defer_sessions(comment, listeners)
        if SENDMAIL in listeners or not listeners:
            values = {"use": "header_checks", "name": "hold", "with": {"tables": [f"static:{{HOLD {UNFINISHED}}}"]}}
            self.add_sink(comment, values, [SENDMAIL])

    def keep(self, kind: str, values: Mapping[str, Any]) -> None:
        """Add keys from an existing node.toml, except those that the import sets."""
        self.update(kind)
        self.select(kind)[0].kept = dict(values)

    def format(self, heading: Sequence[str]) -> str:
        """Return the text of node.toml, below the paragraphs of `heading` as comments."""
        lines = [line for paragraph in heading for line in _format_comment(paragraph)]
        for section in sorted(self.sections, key=lambda item: ORDER.index(item.kind)):
            if section.values or section.kept:
                lines += ["", *_format_comment(section.comment), *self._format_section(section)]
        return "\n".join(lines) + "\n"

    def _defer_sessions(self, comment: str, listeners: Sequence[str]) -> None:
        """Make the [[access]] rule with this comment defer the mail of some listeners, or of all.

        The rule is added if it is missing. A rule without the key `listener` applies to all listeners.
        """
        names = [name for name in listeners if name != SENDMAIL]
        rule = next((rule for rule in self.select("access") if rule.comment == comment), None)
        if rule is None:
            if names or not listeners:
                self.add("access", comment, {"action": "defer", "listener": names or None, "text": UNFINISHED})
        elif not listeners:
            rule.values.pop("listener", None)
        elif "listener" in rule.values:
            rule.values["listener"] = list(dict.fromkeys(rule.values["listener"] + names))

    def _format_section(self, section: Section) -> Iterator[str]:
        """Yield the lines of a section. The listeners of a sink become part of its `rule`, unless they are all."""
        yield f"[[{section.kind}]]" if section.kind in REPEATED else f"[{section.kind}]"
        values = section.kept | _escape(section.values)
        if section.kind == "sink":
            names = list(dict.fromkeys(values.pop("listeners")))
            settings = values.pop("with")  # it goes last, because it may need a heading of its own
            all_names = {listener.values["name"] for listener in self.select("listener")}
            if values["use"] not in SESSION_SINKS:
                all_names.add(SENDMAIL)
            if names and not all_names <= set(names):
                values["rule"] = "; ".join(filter(None, [f"listener={','.join(names)}", values.get("rule")]))
            values["with"] = settings
        yield from _format_table(section.kind, values)


def _generate_names(base: str) -> Iterator[str]:
    """Yield `base`, `base-2`, `base-3` and so on."""
    yield base
    for number in itertools.count(2):
        yield f"{base}-{number}"


def _escape(value: Any) -> Any:
    """Return a value in which nothing looks like an environment variable to the node."""
    if isinstance(value, dict):
        return {key: _escape(item) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(_escape, value))
    return escape_variables(value) if isinstance(value, str) else value


def _format_table(path: str, values: Mapping[str, Any]) -> Iterator[str]:
    """Yield the keys of a table. Inner tables that do not fit on one line follow under headings of their own."""
    large = {}
    for key, value in values.items():
        line = f"{format_key(key)} = {format_value(value)}"
        if len(line) > WIDTH and isinstance(value, Mapping):
            large[key] = value
        elif len(line) > WIDTH and isinstance(value, list):
            yield from (f"{format_key(key)} = [", *(f"    {format_value(item)}," for item in value), "]")
        else:
            yield line
    for key, value in large.items():
        yield f"[{path}.{format_key(key)}]"
        yield from _format_table(f"{path}.{format_key(key)}", value)


def _format_comment(text: str) -> list[str]:
    printable = "".join(character if character.isprintable() else " " for character in text)
    indent = "#   " if text.startswith("- ") else "# "
    return textwrap.wrap(printable, WIDTH, initial_indent="# ", subsequent_indent=indent, break_on_hyphens=False)
