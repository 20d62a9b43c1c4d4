"""Reads the `.cf` file of an LDAP or SQL table as strictly as Postfix does, and fills in its `%` placeholders.

    %s  the key      %u  its local part      %d  its domain      %1 to %9  the labels of its domain, from the right

A key that lacks a part which the query needs is not found. In `result_format`, the small letters stand for the parts of
a result, and the capitals and digits for those of the key (ldap_table(5), pgsql_table(5)).

An error names the line but never shows the value, which may be a password.
"""

import re
from collections.abc import Callable, Collection, Iterator
from difflib import get_close_matches
from typing import NamedTuple

from smtp_edge.config.files.tables import Line, TableError, split_postfix_lines
from smtp_edge.config.values.table_names import split_names

PLACEHOLDER = re.compile(r"%(.?)")
WITHOUT_EFFECT = frozenset({
    "version", "debuglevel", "cache", "cache_expiry", "cache_size", "tls_random_file", "charset", "encoding",
    "idle_interval", "retry_interval",
})  # fmt: skip
"""Settings of Postfix that only tune its own client, so that ignoring them needs no warning."""
_SETTING = re.compile(r"([^\s=]+)\s*=\s*(.*)", re.ASCII)
_NAME = re.compile(r"[a-z_]+")
"""Matches a name that a warning may show. Any other may be a password in base64, on a line of its own."""


class MissingChoice(NamedTuple):
    """A setting that a file must have, because Postfix's default would expose a password or trust any server."""

    name: str
    safe: str
    """The value that verifies the server."""
    as_in_postfix: str

    def __str__(self) -> str:
        return (
            f"a server on another machine needs the line `{self.name} = {self.safe}`, "
            f"or `{self.name} = {self.as_in_postfix}` if you trust the network as Postfix does"
        )


class CfFile:
    """The settings in the text of a file. The constructor and all methods raise TableError."""

    def __init__(self, text: str) -> None:
        self._values: dict[str, Line] = {}
        self._read = set(WITHOUT_EFFECT)
        self._warnings: list[str] = []
        for line in split_postfix_lines(text):
            if not (setting := _SETTING.fullmatch(line.text)):
                raise line.refuse("expected name = value; a line that continues a value must be indented")
            self._values[setting[1]] = Line(line.number, setting[2])
        self._indented = list(_find_indented(text))

    def text(self, name: str, default: str = "") -> str:
        """Return the value of a setting, which may be empty."""
        self._read.add(name)
        return self._values[name].text if name in self._values else default

    def required(self, name: str, default: str = "") -> str:
        """Return a value that must not be empty."""
        value = self.text(name, default)
        if not value:
            raise self.refuse(name, "needs a value")
        return value

    def names(self, name: str, default: str = "") -> list[str]:
        """Return the items of a list."""
        try:
            return split_names(self.text(name, default))
        except ValueError:
            raise self.refuse(name, "has braces that do not pair up") from None

    def choice(self, name: str, choices: Collection[str], default: str) -> str:
        """Return one of the choices, which the file may have in any case."""
        value = self.text(name, default).lower()
        if value not in choices:
            raise self.refuse(name, f"must be {' or '.join(choices)}, without a comment after it")
        return value

    def flag(self, name: str, default: str = "no") -> bool:
        """Return True for `yes` and False for `no`."""
        return self.choice(name, ("yes", "no"), default) == "yes"

    def number(self, name: str, default: int, least: int = 0) -> int:
        """Return a whole number."""
        value = self.text(name, str(default))
        if not re.fullmatch(r"\+?[0-9]{1,9}", value) or int(value) < least:
            raise self.refuse(name, f"must be a whole number of at least {least}, without a unit")
        return int(value)

    def check_template(self, name: str, template: str) -> str:
        """Return the text of a setting with placeholders unchanged, if they are all known."""
        if any(not letter or letter not in "%sudSUD123456789" for letter in PLACEHOLDER.findall(template)):
            raise self.refuse(name, "has an unknown placeholder; write %% for a percent sign")
        return template

    def refuse(self, name: str, reason: str) -> TableError:
        """Return the error to raise for a mistake in a setting."""
        line = self._values.get(name)
        return line.refuse(f"{name} {reason}") if line else TableError(f"{name} {reason}")

    def warn(self, name: str, reason: str) -> None:
        """Record a doubt about a setting."""
        self._warnings.append(str(self.refuse(name, reason)))

    def list_warnings(self) -> list[str]:
        """Return the doubts and the ignored settings. Call this last, when the names of all settings have been read.

        A slip that could expose a password is a mistake: an indented setting, which becomes part of a host's name or
        of another value, and a misspelt setting of TLS.
        """
        for line in self._indented:
            if line.text in self._read:
                raise line.refuse(f"{line.text} is indented, so it continues the value of the setting before it")
        warnings = list(self._warnings)
        tls_names = sorted(name for name in self._read if "tls" in name or "ssl" in name)
        for name, line in self._values.items():
            if line.text and name not in self._read:
                if meant := get_close_matches(name.lower(), tls_names, 1, 0.8):
                    raise self.refuse(name, f"is unknown; did you mean {meant[0]}?")
                warnings.append(str(line.refuse(f"{name if _NAME.fullmatch(name) else 'the setting'} is ignored")))
        return warnings


def _find_indented(text: str) -> Iterator[Line]:
    """Yield the name in each continued line that looks like a setting. In SQL, such a line is a condition."""
    owner = ""
    for number, line in enumerate(text.split("\n"), 1):
        if (setting := _SETTING.match(line.lstrip())) and not setting[1].startswith("#"):
            if not line[0].isspace():
                owner = setting[1]
            elif owner not in ("query", "additional_conditions"):
                yield Line(number, setting[1])


def has_placeholder(template: str) -> bool:
    """Return True if a text depends on the key."""
    return "%" in template.replace("%%", "")


def fill(template: str, value: str, key: str, quote: Callable[[str], str] = str) -> str | None:
    """Replace the placeholders with the quoted parts of `value` and `key`. Return None if a part is missing."""
    pieces = PLACEHOLDER.split(template)
    for at in range(1, len(pieces), 2):
        letter = pieces[at]
        part = "%" if letter == "%" else _find_part(letter.lower(), value if letter.islower() else key)
        if not part:
            return None
        pieces[at] = part if letter == "%" else quote(part)
    return "".join(pieces)


def _find_part(letter: str, text: str) -> str:
    """Return the part of an address for which a placeholder's letter or digit stands, or "" if it has no such part."""
    local, at, domain = text.rpartition("@")
    if letter in "su":
        return local if letter == "u" and at else text
    labels = domain.split(".") if at else []
    if letter == "d":
        return ".".join(labels)
    return labels[-int(letter)] if int(letter) <= len(labels) else ""
