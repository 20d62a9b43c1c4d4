"""Combines node.toml with the file that it includes, cluster.toml, which is the same on all nodes.

    [queue]                tables are merged key by key, and the value in node.toml wins
    [[listener]]           sections with the same name are merged likewise; the node's other sections come last
    [[access]]             a list without names, whose order matters, must be in one of the two files

The shared file cannot contain what identifies or locates a node, so commands find a node from its node.toml alone.
Relative paths in both files are relative to the folder of node.toml.
"""

import copy
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from smtp_edge.config.files.code_files import shorten_use
from smtp_edge.config.files.environment import expand_environment
from smtp_edge.config.files.named_files import NamedFile, list_named_files
from smtp_edge.config.files.reach import keep_routing_keys, resolve_reach
from smtp_edge.config.files.toml_file import ConfigurationError, add_lines, read_toml
from smtp_edge.config.text_files import read_text
from smtp_edge.config.values.problem import Problem

SHARED_FILE = "cluster.toml"
VERSION_FILE = "cluster.version"
"""The file beside the shared file whose first line counts the changes that `smtpmesh apply` has made."""
KEY_FILE = "cluster.secret"
"""The file in the configuration's folder with the key for digests of passwords. Gossip never carries the key."""
KEY_BYTES = 32
SECTION = "shared "
"""The prefix in the names of digests of the shared file's sections."""
FILE = "file "
"""The prefix in the names of digests of the files that the shared file names."""
ALONE = "alone "
"""The prefix in the names of what only one node may keep, such as a mailing list. The value is the name of its sink."""
DEFAULT_NAMES = {
    **dict.fromkeys(("auth", "smart_host", "oauth", "domain", "sink")),
    "listener": "smtp",
    "route": "default",
}
"""The lists whose sections are merged by name, each with the name of a section that states none."""
OWN_SECTIONS = ("include", "node", "cluster", "gossip")
OWN_KEYS = {"mesh": ("listen", "advertise", "no_direct_link", "forward_calls"), "admin": ("listen", "advertise")}
"""These sections and keys identify or locate one node, and are refused in the shared file."""
_IDENTITY = re.compile(r"ca\.(crt|key)|node(-\d+)?\.(crt|key)|node\.toml")
"""The files of a node's identity. They are never shared, even if a listener names them."""
_KEY = re.compile(r"(\w+)(?:\[(\d+)\])?(?:\.(\w+))?")


@dataclass(frozen=True, slots=True)
class Sources:
    """The parsed files of a configuration, before variables are expanded. They take no part in comparisons."""

    path: Path = field(default=Path("node.toml"), compare=False)
    own: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)
    """The content of node.toml, without `include`."""
    shared_path: Path | None = field(default=None, compare=False)
    shared: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)

    def __str__(self) -> str:
        return str(self.path) if self.shared_path is None else f"{self.path} with {self.shared_path.name}"

    @property
    def folder(self) -> Path:
        """The absolute path of the configuration's folder."""
        return self.path.absolute().parent

    def merge(self) -> dict[str, Any]:
        """Return the content of both files as one new table."""
        merged = _override(self.shared, self.own)
        for kind in filter(self._is_in_both, DEFAULT_NAMES):
            sections = dict(enumerate(self.shared.get(kind, [])))
            for number, section in zip(self._place_own(kind), self.own[kind], strict=True):
                if number is not None:
                    sections[number] = _override_section(sections.get(number, {}), section)
            merged[kind] = list(sections.values())
        return copy.deepcopy(dict(merged))

    def merge_for_node(self) -> dict[str, Any]:
        """Return the content of both files as it applies to this node, with `reached_by` resolved."""
        merged = self.merge()
        resolve_reach(merged)
        return merged

    def list_leftovers(self) -> list[str]:
        """Return the names of the listeners in node.toml that only turn off `loopback` for one that is gone.

        `init` and `join` write such a section, and the shared listener may later be renamed or removed.
        """
        if not self._is_in_both("listener"):
            return []
        places = zip(self._place_own("listener"), self.own["listener"], strict=True)
        return [str(section.get("name", DEFAULT_NAMES["listener"])) for place, section in places if place is None]

    def list_shared_files(self) -> list[NamedFile]:
        """Return the files that the shared file names, also those that node.toml overrides, and `KEY_FILE`."""
        raw = copy.deepcopy(dict(self.shared))
        expand_environment(raw, os.environ)
        files = [file for file in list_named_files(raw, self.folder) if not _IDENTITY.fullmatch(file.name)]
        key = self.folder / KEY_FILE
        if self.shared_path is not None and os.path.exists(key):
            files.append(NamedFile("include", key, KEY_FILE, secret=True))
        return files

    def list_used_files(self) -> list[NamedFile]:
        """Return the files that the merged configuration names."""
        raw = self.merge_for_node()
        expand_environment(raw, os.environ)
        return list_named_files(raw, self.folder)

    def read_version(self) -> int:
        """Return the number in `VERSION_FILE`, or 0 if there is none."""
        try:
            return int(read_text((self.shared_path or self.path).with_name(VERSION_FILE)).partition("\n")[0][:18])
        except OSError, ValueError:
            return 0

    def refuse(self, problems: Iterable[Problem]) -> ConfigurationError:
        """Return the error for problems of the merged configuration, with each one assigned to its file and line."""
        return ConfigurationError(self.path, add_lines(self.path, [self._locate(problem) for problem in problems]))

    def _locate(self, problem: Problem) -> Problem:
        """Return a problem of the merged configuration with the file, and the section's number in it, that has it."""
        match = _KEY.match(problem.key)
        if match is None or self.shared_path is None:
            return problem
        kind, number, key = match.groups()
        if number is not None and self._is_in_both(kind):
            own_number = self._find_own_section(kind, int(number), key)
            if own_number is not None:
                return replace(problem, key=problem.key.replace(f"[{number}]", f"[{own_number}]", 1))
        elif self._is_own_key(kind, key):
            return problem
        return replace(problem, file=self.shared_path)

    def _find_own_section(self, kind: str, position: int, key: str | None) -> int | None:
        """Return the number in node.toml of the section at a position of a merged list, if `key` comes from there."""
        for own_number, place in enumerate(self._place_own(kind)):
            if place == position and (key in self.own[kind][own_number] or position >= len(self.shared.get(kind, []))):
                return own_number
        return None

    def _is_own_key(self, kind: str, key: str | None) -> bool:
        """Return True if node.toml has a key of the section `kind`, or is the file in which that key belongs."""
        locates_node = key in OWN_KEYS.get(kind, ())
        if kind not in self.shared:
            return kind in (*self.own, *OWN_SECTIONS) or locates_node
        own = self.own.get(kind)
        return isinstance(own, dict) and (key in own or locates_node)

    def _is_in_both(self, kind: str) -> bool:
        """Return True if both files have a list of sections of this kind. No shared listener is an empty list."""
        shared = self.shared.get(kind, [] if kind == "listener" and self.shared_path is not None else None)
        return _is_list_of_sections(shared) and _is_list_of_sections(self.own.get(kind))

    def _place_own(self, kind: str) -> Iterator[int | None]:
        """Yield the position in the merged list of each of the node's own sections of one kind; None for a leftover."""
        shared = self.shared.get(kind, [])
        names = [section.get("name", shorten_use(section.get("use", DEFAULT_NAMES[kind]))) for section in shared]
        for section in self.own[kind]:
            name = section.get("name", DEFAULT_NAMES[kind])
            if name is not None and name in names:
                yield names.index(name)
                names[names.index(name)] = None  # a second section of this name is then reported as a duplicate
            elif kind == "listener" and _only_turns_off_loopback(section):
                yield None
            else:
                yield len(names)
                names.append(None)

    def check(self) -> None:
        """Raise ConfigurationError if the two files cannot be merged."""
        problems = [Problem(key, f"belongs to one node; move it to {self.path.name}") for key in self._list_misplaced()]
        problems += self._list_conflicts()
        if problems:
            located = [replace(problem, file=self.shared_path) for problem in problems]
            raise ConfigurationError(self.path, add_lines(self.path, located))

    def _list_misplaced(self) -> list[str]:
        """Return the sections and keys in the shared file that identify or locate one node."""
        misplaced = [kind for kind in OWN_SECTIONS if kind in self.shared]
        for kind, keys in OWN_KEYS.items():
            if isinstance(self.shared.get(kind), dict):
                misplaced += [f"{kind}.{key}" for key in keys if key in self.shared[kind]]
        return misplaced

    def _list_conflicts(self) -> Iterator[Problem]:
        """Yield a problem for each kind of section that both files have, in forms that cannot be merged."""
        for kind in self.shared:
            if kind not in self.own or kind in OWN_SECTIONS:
                continue
            if isinstance(self.shared[kind], dict) and isinstance(self.own[kind], dict):
                continue
            if not self._is_in_both(kind):
                yield Problem(kind, f"is written in another form in {self.path.name}")
            elif kind not in DEFAULT_NAMES:
                yield Problem(kind, f"is also in {self.path.name}; keep all [[{kind}]] sections in one file")


def read_sources(
    config: Path, remedy: str = "; `smtpmesh init FOLDER` creates one, `--config FILE` selects another"
) -> Sources:
    """Parse a node.toml and the file that it includes. Raises ConfigurationError, with `remedy` if there is no node."""
    own = read_toml(config, remedy)
    shared_path = _find_include(config, own)
    if shared_path is None:
        return Sources(config, own)
    del own["include"]
    sources = Sources(config, own, shared_path, read_toml(shared_path, f", but {config.name} includes it"))
    sources.check()
    return sources


def find_shared_file(config: Path) -> Path | None:
    """Return the path of the file that a node.toml includes, or None. Raises ConfigurationError."""
    return _find_include(config, read_toml(config))


def make_key() -> bytes:
    """Return the content of a new `KEY_FILE`."""
    return f"{os.urandom(KEY_BYTES).hex()}\n".encode()


def _find_include(config: Path, own: Mapping[str, Any]) -> Path | None:
    name = own.get("include")
    if name is None:
        return None
    if not (isinstance(name, str) and name and name.isprintable()):
        raise ConfigurationError(config, [Problem("include", f'must be the name of one file, such as "{SHARED_FILE}"')])
    return config.parent / name


def _override(shared: Any, own: Any) -> Any:
    """Merge two tables key by key, at any depth. Where either value is not a table, `own` wins."""
    if isinstance(shared, Mapping) and isinstance(own, Mapping):
        return {**shared, **{key: _override(shared.get(key), value) for key, value in own.items()}}
    return own


def _override_section(shared: Mapping[str, Any], own: Mapping[str, Any]) -> Any:
    """Merge two sections of a list. A smart host that the node marks as `elsewhere` loses its address and login."""
    if own.get("elsewhere") is True:
        shared = keep_routing_keys(shared)
    return _override(shared, own)


def _only_turns_off_loopback(listener: Mapping[str, Any]) -> bool:
    return listener.get("loopback") is False and listener.keys() <= {"name", "loopback"}


def _is_list_of_sections(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(item, dict) for item in value)
