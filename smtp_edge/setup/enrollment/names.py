"""Keeps the names of nodes unique. `admin.operators` grants rights by name, and PostgreSQL stores queues by name.

The names that a certificate authority has given out are recorded in a file beside ca.key, one in each line. Names are
compared without regard to case.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable
from pathlib import Path

from smtp_edge.config.text_files import TextFileError, read_text

FILE = "issued-names"
_NODE_ID = re.compile(r"[0-9a-f]{32}")


class NodeNames:
    """The names that an invitation must not give to a new node.

    `own` are the names of the inviting node, and `members` those of the other nodes that it knows. With `replace`, the
    names of other and earlier members may be given out again, but each only once.
    """

    def __init__(
        self,
        folder: Path,
        *,
        own: Iterable[str] = (),
        members: Iterable[str] = (),
        operators: Iterable[str] = (),
        replace: bool = False,
    ) -> None:
        self._folder, self._replace = folder, replace
        self._members, self._operators = _fold(members), _fold(operators)
        self._never = _fold(own)
        """The names of the inviting node and of the nodes that have joined by this invitation."""

    def find_refusal(self, names: Iterable[str], *, chosen_by_inviter: bool) -> str:
        """Return the reason why a node and its workers cannot get these names, or an empty string if they can.

        An operator's name is given out only if the inviter has chosen exactly that name.
        """
        earlier = set() if self._replace else self._members | _read_names(self._folder)
        for name in names:
            folded = name.lower()
            if _NODE_ID.fullmatch(folded):  # admin.operators accepts both names and node ids
                return f"{name} looks like a node id; choose another name with --name"
            if folded in self._never:
                return f"the name {name} is in use; choose another with --name"
            if folded in self._operators and not chosen_by_inviter:
                return f"{name} is in admin.operators; choose another name with --name, or run `smtpmesh invite {name}`"
            if folded in earlier:
                return (
                    f"the name {name} is in use; choose another with --name, or, if this machine replaces that node, "
                    "run `smtpmesh invite --replace`"
                )
        return ""

    def record(self, names: Iterable[str]) -> None:
        """Record that these names have been given out. If the file cannot be written, they are kept only in memory."""
        given = _fold(names)
        self._never |= given
        with contextlib.suppress(OSError), (self._folder / FILE).open("a", encoding="utf-8") as file:
            file.writelines(f"{name}\n" for name in sorted(given))


def _read_names(folder: Path) -> set[str]:
    try:
        return _fold(read_text(folder / FILE).split())
    except (OSError, TextFileError):
        return set()


def _fold(names: Iterable[str]) -> set[str]:
    return {name.lower() for name in names}
