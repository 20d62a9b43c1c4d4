"""Finds the user that belongs to a password, which a running node reads again whenever its file changes.

The user is written in the configuration, perhaps as a variable that names a file. A new password must not be sent with
the previous user, because providers lock accounts, nor to the previous host.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from smtp_edge.config.files.environment import expand_environment, list_variable_files
from smtp_edge.config.files.shared_file import Sources, read_sources
from smtp_edge.config.files.toml_file import ConfigurationError
from smtp_edge.config.text_files import TextFileError

OWNER_KEYS = ("user", "client_id", "domain")
"""The keys that say whose password a section has."""
SERVER_KEYS = ("host", "port", "mx_lookup", "socket", "url", "token_url", "imap", "provider", "protocol")
"""The keys that say where the password is sent."""
DATABASE_KEYS = ("store", "database")


class Account:
    """The keys of one section that belong to its secret, as the running node has loaded them.

    The section is number `number` of the list `kind`, or the table `kind`.
    """

    def __init__(self, sources: Sources, merged: Mapping[str, Any], kind: str, number: int = 0) -> None:
        self._config = sources.path
        self._kind = kind
        section = _list_sections(merged, kind)[number : number + 1] or [{}]
        self._name = section[0].get("name")
        self._written = _pick(section[0])
        self._loaded: dict[str, Any] | None = None

    @property
    def files(self) -> list[Path]:
        """The files from which variables in these keys are read."""
        return [path for text in self._written.values() for path in list_variable_files(str(text), os.environ)]

    def read_user(self, *, may_change: bool) -> str | None:
        """Return the user that belongs to the secret now on disk, or None if the section names none.

        Raises TextFileError if only a reload can take the account's change. That is any change after the first call,
        except one of the user's variable if `may_change` is true.
        """
        values = dict(self._written)
        if problems := expand_environment(values, os.environ):
            raise TextFileError(str(problems[0]))
        fixed = {key: value for key, value in values.items() if not (may_change and key == "user")}
        if self._loaded is None:
            self._loaded = fixed
        elif fixed != self._loaded or self._is_edited():
            raise TextFileError("its account has changed in the configuration too; run `smtpmesh reload` or `apply`")
        return str(values["user"]) if "user" in values else None

    def _is_edited(self) -> bool:
        """Return True if the keys on disk are not those that were loaded. Raises TextFileError if that is unknown."""
        if not self._written:
            return False
        try:
            sections = _list_sections(read_sources(self._config).merge(), self._kind)
        except ConfigurationError as error:
            raise TextFileError("the configuration has a mistake; correct it and run `smtpmesh reload`") from error
        return not any(section.get("name") == self._name and _pick(section) == self._written for section in sections)


def _list_sections(raw: Mapping[str, Any], kind: str) -> list[Mapping[str, Any]]:
    value = raw.get(kind)
    return [section for section in (value if isinstance(value, list) else [value]) if isinstance(section, dict)]


def _pick(section: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of an account from a section, or for a sink from its `with`."""
    keys = section["with"] if isinstance(section.get("with"), dict) else section
    return {key: keys[key] for key in (*OWNER_KEYS, *SERVER_KEYS, *DATABASE_KEYS) if key in keys}
