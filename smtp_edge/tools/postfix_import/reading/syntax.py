"""Parses the text of main.cf, master.cf and plain lookup tables, as postconf(5), master(5) and postmap(1) define it.

Error messages never quote the text, because it may contain passwords.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from smtp_edge.config.values.table_names import strip_braces

SERVICE_FIELDS = 8
"""The columns of master.cf: service, type, private, unprivileged, chroot, wake-up, process limit and command."""
_SETTING = re.compile(r"([^\s=]+)\s*=\s*(.*)", re.DOTALL)
_ENTRY = re.compile(r'((?:"(?:[^"\\]|\\.)*"|\S)\S*)\s+(.*)', re.DOTALL)


class PostfixError(ValueError):
    """The configuration of Postfix cannot be read, or Postfix itself would refuse to start with it."""


@dataclass(frozen=True, slots=True)
class Service:
    """One entry of master.cf."""

    name: str
    kind: str
    """How the service listens: `inet`, `unix`, `pass` and so on."""
    command: str
    overrides: Mapping[str, str]
    """The parameters that the entry sets with `-o`."""
    process_limit: int | None = None
    """Most processes of the service, where 0 means no limit. None stands for `default_process_limit`."""
    is_chrooted: bool = False

    @property
    def label(self) -> str:
        """The name and type, which together identify the entry."""
        return f"{self.name}/{self.kind}"


def parse_main(text: str) -> dict[str, str]:
    """Return the unexpanded parameters of main.cf. The last of several settings counts. Raises PostfixError."""
    values = {}
    for number, line in join_lines(text):
        setting = _SETTING.fullmatch(line)
        if setting is None:
            raise PostfixError(f"main.cf, line {number}: expected `name = value`")
        values[setting[1]] = setting[2]
    return values


def parse_master(text: str) -> list[Service]:
    """Return the services of master.cf. The last of several with one name and type counts. Raises PostfixError."""
    services = {}
    for number, line in join_lines(text):
        words = split_list(line, separators="")
        if len(words) < SERVICE_FIELDS:
            raise PostfixError(f"master.cf, line {number}: expected {SERVICE_FIELDS} columns")
        name, kind, _, _, chroot, _, limit, command = words[:SERVICE_FIELDS]
        overrides = {}
        for option in _find_options(words[SERVICE_FIELDS:]):
            setting = _SETTING.fullmatch(strip_braces(option))
            if setting is None:
                raise PostfixError(f"master.cf, line {number}: expected `-o name=value`")
            overrides[setting[1]] = setting[2]
        processes = int(limit) if limit.isdecimal() else None
        services[name, kind] = Service(name, kind, command, overrides, processes, is_chrooted=chroot == "y")
    return list(services.values())


def parse_table(text: str) -> dict[str, str]:
    """Return the entries of a plain table, with keys in lower case. The first of several with one key counts."""
    entries: dict[str, str] = {}
    for _, line in join_lines(text):
        if entry := _ENTRY.fullmatch(line):
            entries.setdefault(entry[1].lower(), entry[2])
    return entries


def join_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield each logical line with the number of its first line. An indented line continues the previous one.

    Indented lines at the start of the text continue nothing, and Postfix ignores them.
    """
    first = 0
    parts: list[str] = []
    for number, line in enumerate(text.split("\n"), 1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        is_continuation = line[0].isspace()
        if is_continuation and not parts:
            continue
        if parts and not is_continuation:
            yield first, " ".join(parts)
            parts = []
        if not parts:
            first = number
        parts.append(line.strip())
    if parts:
        yield first, " ".join(parts)


def split_list(text: str, separators: str = ",") -> list[str]:
    """Split a value at blanks and `separators`. Text between braces stays in one piece."""
    words = []
    depth = 0
    start = 0
    for place, character in enumerate(text):
        if character == "{":
            depth += 1
        elif character == "}" and depth > 0:
            depth -= 1
        if not depth and (character.isspace() or character in separators):
            words.append(text[start:place])
            start = place + 1
    return [word for word in (*words, text[start:]) if word]


def _find_options(words: list[str]) -> Iterator[str]:
    """Yield the arguments of `-o`. Options end at the first other word, such as the `argv=` of pipe(8)."""
    rest = iter(words)
    for word in rest:
        if not word.startswith("-"):
            return
        if word.startswith("-o"):
            yield word[2:] or next(rest, "")
