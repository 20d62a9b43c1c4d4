"""Compares two configurations to find which settings differ, and which of those need a restart.

Each difference is reported as a name in one of these forms:

    limits.bad_commands_max          a key of a section has changed
    smart_host[uplink-1].port        a key of a named section has changed
    smart_host[uplink-2] (new)       a named section was added; a removed one is marked (gone)
    route (order)                    the routes are in another order
    access                           something has changed in a list of sections without names
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from msgspec.structs import asdict, replace

from smtp_edge.config.sections.listeners import STRANGERS_KEYS, LimitsSettings, ListenerSettings
from smtp_edge.config.settings import Settings, SinkSettings, SmartHostSettings, sink_names
from smtp_edge.config.values.section import Section, list_keys

RESTART = (
    "node.name",  # it appears on every line of the log and in the certificate
    "node.data_dir",
    "node.workers",
    "queue.store",
    "queue.store_password_file",  # it belongs to the server in `store`
    "queue.copies",
    "gossip",
    "mesh.listen",
    "router",
    "admin.listen",
    "metrics",
)
"""Settings that a running node cannot change."""
NAMED = frozenset({"listener", "auth", "smart_host", "oauth", "route", "domain"})
NO_FILES = frozenset({"node.data_dir"})
"""The path settings that name no input file, so that a reload does not check their content for changes."""


@dataclass(frozen=True, slots=True)
class ConfigurationDiff:
    """The names of the settings that differ between two configurations."""

    live: tuple[str, ...] = ()
    """The changed settings that can be applied to a running node."""
    restart: tuple[str, ...] = ()
    """The changed settings that need a restart."""


def compare(before: Settings, after: Settings) -> ConfigurationDiff:
    """Return the settings that differ between two configurations, in the order of the sections."""
    changed = list(_compare(before, after))
    later = tuple(name for name in changed if _needs_restart(name))
    return ConfigurationDiff(tuple(name for name in changed if name not in later), later)


def hold_back(before: Settings, after: Settings) -> Settings:
    """Return `after` with the values of `before` for all settings that need a restart."""
    updates: dict[str, Any] = {}
    for name in RESTART:
        section, _, key = name.partition(".")
        old = getattr(before, section)
        if key:
            new = updates.get(section, getattr(after, section))
            updates[section] = replace(new, **{key: getattr(old, key)})
        else:
            updates[section] = old
    return replace(after, **updates)


def find_files(settings: Settings) -> Mapping[str, Path]:
    """Return the path of each file that the settings name, and of the revocations folder, by setting name."""
    paths = {"cluster.revocations": settings.cluster.revocations_folder}
    for section in list_keys(Settings):
        paths |= _files_of(section, getattr(settings, section))
    return {name: path for name, path in paths.items() if name not in NO_FILES}


def _files_of(name: str, value: object) -> dict[str, Path]:
    """Return the paths within the value of the setting `name`, each by the name of its own setting."""
    match value:
        case Path():
            return {name: value}
        case Section():
            parts = [_files_of(f"{name}.{key}", item) for key, item in asdict(value).items()]
        case tuple():
            parts = [_files_of(_spell(name, number, item), item) for number, item in enumerate(value)]
        case _:
            parts = []
    return {key: path for part in parts for key, path in part.items()}


def _spell(section: str, number: int, item: object) -> str:
    """Return the name of one section of a list, such as `route[default]` or `access[2]`."""
    return f"{section}[{getattr(item, 'name', number) if section in NAMED else number}]"


def _needs_restart(name: str) -> bool:
    return any(name == item or name.startswith((f"{item}.", f"{item}[")) for item in RESTART)


def _compare(before: Settings, after: Settings) -> Iterator[str]:
    for section in list_keys(Settings):
        old = getattr(before, section)
        new = getattr(after, section)
        if old == new:
            continue
        if section in NAMED:
            yield from _compare_named(section, old, new)
        elif section == "sink":
            yield from _compare_sinks(old, new)
        elif isinstance(old, Section) and isinstance(new, Section):
            yield from _compare_keys(section, old, new)
        else:
            yield section


def _compare_sinks(old: Sequence[SinkSettings], new: Sequence[SinkSettings]) -> Iterator[str]:
    """Yield `sink` if any key differs, and the name of each sink whose file has new code."""
    if [replace(sink, code_digest="") for sink in old] != [replace(sink, code_digest="") for sink in new]:
        yield "sink"
    digests = {sink.use: sink.code_digest for sink in old}
    for name, sink in zip(sink_names(new), new, strict=True):
        if digests.get(sink.use, sink.code_digest) != sink.code_digest:
            yield f"sink[{name}] (code)"


def _compare_named(section: str, old: Sequence[Any], new: Sequence[Any]) -> Iterator[str]:
    """Yield the differences between two lists of sections, which are paired by their names."""
    before = {item.name: item for item in old}
    after = {item.name: item for item in new}
    for name, item in after.items():
        if name not in before:
            yield f"{section}[{name}] (new)"
        else:
            yield from _compare_keys(f"{section}[{name}]", before[name], item)
    for name in before:
        if name not in after:
            yield f"{section}[{name}] (gone)"
    old_order = [name for name in before if name in after]
    new_order = [name for name in after if name in before]
    if section == "route" and old_order != new_order:
        yield f"{section} (order)"


def _compare_keys(name: str, old: Section, new: Section) -> Iterator[str]:
    for key, field in list_keys(type(old)).items():
        if _get_meaning(old, field.name) != _get_meaning(new, field.name):
            yield f"{name}.{key}"


def _get_meaning(section: Section, name: str) -> object:
    """Return the value of a setting in the form in which two configurations are compared.

    A smart host's `connections_max` is paired with whether it limits the whole cluster, because writing the default
    number into the file changes its meaning. So does writing a default that otherwise applies to strangers only.
    """
    if isinstance(section, SmartHostSettings) and name == "connections_max":
        return section.connections_max, section.shares_connections
    if isinstance(section, ListenerSettings | LimitsSettings) and name in STRANGERS_KEYS:
        return getattr(section, name), name in section.given
    return getattr(section, name)
