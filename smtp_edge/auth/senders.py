"""Restricts the MAIL FROM addresses of authenticated users to those in a file of `user: address, @domain` lines.

    sue: sue@example.org, @sue.example.org
    robot: *

A user may have several lines, and one who has none may use no address.
Everybody may use the null reverse-path, for bounces and receipts.
An address that a line names exactly is signed as From only for those who may use it.
"""

from functools import partial
from pathlib import Path

from router.patterns import ADDRESSES, PatternMap
from smtp_edge.auth.users import load_auth_table
from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.base.tables.shared import share_table
from smtp_edge.base.tables.watched_list import WatchedList
from smtp_edge.config.files.tables import split_fields, split_lines


class SenderMap:
    """The senders that each user may use. Raises TableError for a mistake in `text`."""

    def __init__(self, text: str) -> None:
        owners: dict[str, set[str]] = {}
        for line in split_lines(text, stands_alone=lambda line: ":" in line.partition("#")[0]):
            user, _, rest = line.text.partition(":")
            fields = split_fields(rest)
            is_complete = user.strip() and fields
            if not is_complete or "\n" in user:
                raise line.refuse("expected user: address, @domain, or user: *")
            for field in fields:
                owners.setdefault(line.parse_pattern(field), set()).add(user.strip())
        self._owners = PatternMap(ADDRESSES, owners)
        self._named = PatternMap(ADDRESSES, {key: users for key, users in owners.items() if _is_exact(key)})

    @classmethod
    def load(cls, path: Path) -> SenderMap:
        """Read a senders file. Raises AuthError with the number of the bad line."""
        return cls.watch(path).value

    @classmethod
    def watch(cls, path: Path) -> Watched[SenderMap]:
        """Read a senders file, now and whenever it changes. Raises AuthError."""
        return WatchedList(partial(load_auth_table, share_table(path, cls, is_strict=True)), path)

    def permits(self, user: str, sender: str) -> bool:
        """Return True if the user may send mail with this reverse-path."""
        return not sender or any(user in users for users in self._owners.find(sender))

    def is_anothers(self, user: str, author: str) -> bool:
        """Return True if another user's line names an address exactly, and no line of this user matches it."""
        return bool(self._named.find(author)) and not self.permits(user, author)


def _is_exact(pattern: str) -> bool:
    """Return True for the pattern of one whole address."""
    return "*" not in pattern and bool(pattern.rpartition("@")[0])
