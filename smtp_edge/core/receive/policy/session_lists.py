"""Lets the handlers of SMTP commands, which cannot wait, consult lists that contain tables.

A handler that asks about a new key gets the exception LookupNeeded. The session then waits for the look-up, and runs
the command again. A handler must therefore ask before it changes anything.
"""

from collections.abc import Awaitable, Callable
from functools import partial

from smtp_edge.base.runtime.outside_server import blame_refusal
from smtp_edge.base.tables.file import accept_early
from smtp_edge.base.tables.match_list import MatchList
from smtp_edge.base.tables.table import LookupFailed
from smtp_edge.reply import Reply

LOOKUP_FAILED = Reply(451, "temporary lookup failure", "4.3.0")


class LookupNeeded(Exception):
    """Raised if an answer is not known yet. `look_up` fetches the answer, and returns False if that fails."""

    def __init__(self, look_up: Callable[[], Awaitable[bool]]) -> None:
        super().__init__("a table has to be asked first")
        self.look_up = look_up


class SessionList:
    """One SMTP session's view of a list of networks, domains or addresses, which remembers the last answer.

    `accepting` is the answer that the previous content of a large file may give while the file is being read.
    """

    def __init__(self, items: MatchList, accepting: bool | None = None) -> None:
        self._items = items
        self._accepting = accepting
        self._answers: dict[str, bool] = {}

    def matches(self, key: str) -> bool:
        """Return True if an IP address, a domain or a mail address is in the list. Raises LookupNeeded."""
        if self._items and key not in self._answers:
            raise LookupNeeded(lambda: self._look_up(key))
        return self._answers.get(key, False)

    hold = matches

    def has_matched(self, key: str) -> bool:
        """Return True if a look-up has already found the key."""
        return self._answers.get(key, False)

    async def _look_up(self, key: str) -> bool:
        try:
            ask = partial(self._items.matches, key)
            answer = ask() if self._accepting is None else accept_early(self._items, ask, self._accepting)
            self._answers = {key: await answer}
        except LookupFailed as error:  # the failure has been logged
            blame_refusal(error)
            return False
        return True
