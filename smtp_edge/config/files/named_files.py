"""Finds the files that a parsed configuration names: users files, keys, password files, tables and sinks.

The settings of a plug-in are its own, so only those that end in `_file` are taken for files. This module does no I/O.
"""

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from smtp_edge.config.files.code_files import CodeFile, find_code_file
from smtp_edge.config.values.table_names import TEXT_TYPES

FILE_KEYS = {
    "listener": ("certificate", "key", "auth_users", "senders"),
    "smart_host": ("certificate", "key", "tls_ca"),
    "canary": ("tls_ca",),
    "tls": ("ca",),
    "mta_sts": ("ca",),
    "auth file": ("path",),
    "sink aliases": ("path",),
    "sink disclaimer": ("certificate", "key"),
    "sink dkim": ("key",),
    "sink recipients": ("path",),
    "sink rewrite": ("path",),
}
"""The keys that name a file and do not end in `_file`, by section and, for plug-ins, the value of `use`."""
TABLE_KEYS = {
    "listener": ("allow_networks", "relay_domains"),
    "access": ("client", "sender", "recipient"),
    "sink aliases": ("tables", "domains"),
    "sink archive": ("sender_tables", "recipient_tables", "domains"),
    "sink header_checks": ("tables", "mime_tables"),
    "sink recipients": ("tables", "domains", "local_domains"),
    "sink restrictions": (
        *("client", "helo", "sender", "relay", "recipient", "data", "end_of_data"),
        *("classes", "networks", "domains", "sender_logins"),
    ),
    "sink rewrite": ("tables", "domains"),
    "sink srs": ("local_domains",),
    "sink transport": ("tables", "sender_tables", "aliases", "domains"),
}
"""The keys whose values may contain names of tables, such as `hash:virtual`."""
PUBLIC_KEYS = ("ca", "tls_ca", "ca_file", "certificate", "senders", "path")
DATABASE_TYPES = ("ldap", "pgsql", "mysql", "sqlite")
"""The types of tables whose file describes a database, and may contain its password."""
_FILE_TYPES = "|".join((*TEXT_TYPES, *DATABASE_TYPES, "cidr", "regexp", "pcre", "aliases"))
_TABLE = re.compile(rf"(?:(?<![\w./-])(?P<type>{_FILE_TYPES}):|^!*(?=/))(?P<path>[^\s,{{}}]+)")

_Visit = Callable[[str, str, bool], str]
"""Gets a key, the path that it names, and whether the file is secret. Returns the path to put in its place."""


@dataclass(frozen=True, slots=True)
class NamedFile:
    """A file that a configuration names. It need not exist."""

    key: str
    """The first setting that names the file, such as `sink[0].with.key`."""
    path: Path
    """The absolute path."""
    name: str
    """The path relative to the configuration's folder, or "" if the file is outside. Links are not followed."""
    secret: bool


def list_named_files(raw: Mapping[str, Any], folder: Path) -> list[NamedFile]:
    """Return each file once that a parsed configuration in the absolute `folder` names."""
    files: dict[Path, NamedFile] = {}
    folder = Path(os.path.normpath(folder))

    def note(key: str, written: str, secret: bool) -> str:
        path = Path(os.path.normpath(folder / written))
        name = str(path.relative_to(folder)) if folder in path.parents else ""
        first = files.get(path, NamedFile(key, path, name, secret))
        files[path] = NamedFile(first.key, path, name, secret or first.secret)
        return written

    _visit_sections(raw, note)
    return list(files.values())


def resolve_files(raw: Mapping[str, Any], folder: Path) -> None:
    """Resolve the relative paths in a parsed configuration against `folder`, in place."""
    _visit_sections(raw, lambda _key, written, _secret: str(folder / written))


def redirect_files(raw: Mapping[str, Any], folder: Path, others: Mapping[Path, Path]) -> None:
    """Make a parsed configuration name another file in place of each one that is a key of `others`, in place."""
    _visit_sections(raw, lambda _key, path, _secret: str(others.get(Path(os.path.normpath(folder / path)), path)))


def _visit_sections(raw: Mapping[str, Any], visit: _Visit) -> None:
    """Call `visit` for each file that a parsed configuration names, and store the path that it returns."""
    for name, value in raw.items():
        for number, section in enumerate(value if isinstance(value, list) else [value]):
            if isinstance(section, dict):
                kind = f"{name} {section['use']}" if "use" in section else name
                place = f"{name}[{number}]" if isinstance(value, list) else name
                if name == "sink" and (code := find_code_file(section.get("use"))):
                    _visit_code(f"{place}.use", section, code, visit)
                _visit_keys(kind, place, section, visit)
                if isinstance(section.get("with"), dict):
                    _visit_keys(kind, f"{place}.with", section["with"], visit)


def _visit_code(key: str, sink: dict[str, Any], code: CodeFile, visit: _Visit) -> None:
    sink["use"] = visit(key, code.path, False) + sink["use"].removeprefix(code.path)


def _visit_keys(kind: str, place: str, section: dict[str, Any], visit: _Visit) -> None:
    """Visit the files in one section. `kind` is a key of `FILE_KEYS`, and `place` names the section in messages."""
    for key, value in section.items():
        names_file = key.endswith("_file") or key in FILE_KEYS.get(kind, ())
        if key in TABLE_KEYS.get(kind, ()):
            section[key] = _visit_tables(f"{place}.{key}", value, visit)
        elif names_file and value and isinstance(value, str):
            contains_key = key == "certificate" and "key" not in section
            is_secret = key not in PUBLIC_KEYS or contains_key or kind == "auth file"
            section[key] = visit(f"{place}.{key}", value, is_secret)


def _visit_tables(key: str, value: Any, visit: _Visit) -> Any:
    """Return `value` with the path in each name of a table replaced by what `visit` returns for it."""

    def visit_table(table: re.Match[str]) -> str:
        return table[0].removesuffix(table["path"]) + visit(key, table["path"], table["type"] in DATABASE_TYPES)

    if isinstance(value, dict):
        return {name: _visit_tables(key, item, visit) for name, item in value.items()}
    if isinstance(value, list):
        return [_visit_tables(key, item, visit) for item in value]
    return _TABLE.sub(visit_table, value) if isinstance(value, str) else value
