"""Finds every path in loaded settings, for those who must know that a node can use them all.

No list of keys is kept. A value of the type Path counts by its type, and all text is searched, because the arguments of
plug-ins and of programs have no types here. So a path that is found in text may be none. This module does no I/O.
"""

import enum
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import Section, list_keys

_WHOLE = re.compile(r"(?:(?P<scheme>[a-z][\w+]*):(?!//[^/])|--?[\w-]+=)?(?P<path>\.{0,2}/.*)", re.DOTALL)
"""Matches a text that is a path, also after `unix:`, `sqlite:` or `--option=`, but no URL with a host."""
_PART = re.compile(r"""(?<=[\s=<>"'])/[^\s"'&;|<>]+""")
"""Matches a path among other words, as in a line for a shell or in the query of a URL."""


class Kind(enum.Enum):
    """How a setting names a path."""

    FILE = enum.auto()
    """A file that the node reads, a folder of such files, or a socket to which it connects."""
    PROGRAM = enum.auto()
    ARGUMENT = enum.auto()
    """Any other word of a program's command."""
    CREATED = enum.auto()
    """A database, or a socket at which the node listens. The node writes to its folder."""
    OTHER = enum.auto()


@dataclass(frozen=True, slots=True)
class SettingPath:
    """A path, which is relative if the setting does not count from the configuration's folder."""

    key: str
    path: Path
    kind: Kind


def list_setting_paths(settings: Settings) -> list[SettingPath]:
    """Return the paths in the settings. They need not exist."""
    read = {file.path: SettingPath(file.key, file.path, Kind.FILE) for file in settings.sources.list_used_files()}
    others = (item for item in _walk(settings, "") if item.path not in read or item.kind is Kind.PROGRAM)
    return list(dict.fromkeys((*read.values(), *others)))


def _walk(value: object, key: str) -> Iterator[SettingPath]:
    match value:
        case Path():
            yield SettingPath(key, value, Kind.FILE)
        case str():
            yield from _search_text(value, key, Kind.OTHER)
        case Section():
            for name, field in list_keys(type(value)).items():
                yield from _walk(getattr(value, field.name), f"{key}.{name}".lstrip("."))
        case Mapping():
            for name, item in value.items():
                yield from _walk(item, f"{key}.{name}")
        case [str(), *_] if key.endswith(".command"):
            yield from _list_command(list(map(str, value)), key)
        case list() | tuple():
            for number, item in enumerate(value):
                yield from _walk(item, f"{key}[{number}]")


def _list_command(words: Sequence[str], key: str) -> Iterator[SettingPath]:
    program, *arguments = words
    yield SettingPath(key, Path(program), Kind.PROGRAM)
    for word in arguments:
        yield from list(_search_text(word, key, Kind.ARGUMENT)) or [SettingPath(key, Path(word), Kind.ARGUMENT)]


def _search_text(text: str, key: str, kind: Kind) -> Iterator[SettingPath]:
    if key.endswith(".use"):  # a sink's file is among the used files
        return
    if whole := _WHOLE.fullmatch(text):
        scheme = whole["scheme"] or ""
        path = re.sub(r"^//+", "/", whole["path"])
        if scheme.startswith("sqlite") or key.endswith(".listen"):
            yield SettingPath(key, Path(path.partition("?")[0]), Kind.CREATED)
        else:
            yield SettingPath(key, Path(path), Kind.FILE if scheme else kind)
    for part in _PART.findall(text):
        yield SettingPath(key, Path(part), Kind.ARGUMENT)
