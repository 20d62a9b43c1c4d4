"""Six ways in which release 0c7fa85 lost mail, as small patches that put each of them back.

They show whether the random search can find such bugs. A patch changes the code of one function in memory.
"""

from __future__ import annotations
import __future__

import inspect
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import CodeType
from typing import Any, NamedTuple

from smtp_edge.core.queue.sql import insert, transfer
from smtp_edge.features.copies import states
from smtp_edge.features.copies.kept_queue import KeptQueue

_GIVEN_UP = (
    "connection.execute(\"SELECT 1 FROM delivery WHERE queue_id = ? AND (last_reply LIKE 'taken over by %'"
    " OR last_reply LIKE 'exported to %')\", (known.queue_id,)).fetchall()"
)
_LAST_NOTE = (
    "connection.execute('SELECT detail FROM note WHERE queue_id = ? ORDER BY at DESC, rowid DESC LIMIT 1',"
    " (queue_id,)).fetchone()[0]"
)


class Patch(NamedTuple):
    """A replacement in the source of a function."""

    function: Any
    old: str
    new: str


BUGS: dict[str, Sequence[Patch]] = {
    # A relay says that it already has a message which it has given up to its heir, or exported.
    "already_have_it": [Patch(insert.put, "known.covers(new.entry)", f"known.covers(new.entry) or {_GIVEN_UP}")],
    # A relay says so of a message that it has handed on, perhaps to the very relay that offers it now.
    "two_drains_lose": [Patch(insert.put, "known.covers(new.entry)", f"known.covers(new.entry) or not {_GIVEN_UP}")],
    # Takeovers have no order, so two relays give a message up to each other.
    "both_give_up": [
        Patch(transfer.GiveUp.apply, " and read_custody(document).adoptions < self.adoptions[queue_id]", "")
    ],
    # Whether a message has left the queue is read from the line of its history with the latest time.
    "history_by_clock": [
        Patch(
            transfer.AddMessages._make_room,
            "is_older or _was_given_up(connection, queue_id)",
            f"{_LAST_NOTE}.startswith(('exported to ', 'taken over by '))",
        )
    ],
    # After a takeover of an empty queue, the keeper never takes over again.
    "empty_takeover": [
        Patch(
            KeptQueue.open,
            "self._advance(Event.SESSION_OPENED)",
            "self._advance(Event.SESSION_OPENED) if self.count_taken() else self.state",
        )
    ],
    # A keeper does not notice that the owner's queue is a restored backup.
    "restore_drops_copies": [
        Patch(states.descends_from, "return any(", "return True or any("),
        Patch(KeptQueue.is_ahead_of, "opening.session <= self.latest or ", ""),
    ],
}


@contextmanager
def plant(name: str) -> Iterator[None]:
    """Put one bug back for the duration of the block. Raises LookupError if its patch no longer fits the code."""
    with ExitStack() as stack:
        for patch in BUGS[name]:
            stack.callback(setattr, patch.function, "__code__", patch.function.__code__)
            patch.function.__code__ = _compile(patch)
        yield


def _compile(patch: Patch) -> CodeType:
    source = textwrap.dedent(inspect.getsource(patch.function))
    if source.count(patch.old) != 1:
        raise LookupError(f"{patch.function.__qualname__} does not contain {patch.old!r} exactly once")
    module = compile(source.replace(patch.old, patch.new), "<planted>", "exec", __future__.annotations.compiler_flag)
    return next(item for item in module.co_consts if getattr(item, "co_name", "") == patch.function.__name__)
