"""Errors of a message store, and the faults of its disk or database that cause them."""

import enum
import re
from dataclasses import dataclass

from smtp_edge.reply import Reply

_REPLY = re.compile(r"(5\d\d)(?: (5\.\d{1,3}\.\d{1,3}))? ?(.*)", re.DOTALL)


class StoreError(Exception):
    """A request to the message store has failed and changed nothing. `str()` is a sentence for the log."""


class StoreInUse(StoreError):
    """Another process has the queue open."""


class StoreAway(StoreError):
    """The database server cannot be reached, or accepts no changes now. A later try may succeed."""


class StoreFull(StoreError):
    """The queue has no space for another message. The SMTP client gets 452 and keeps the message."""


class StoreDoubt(StoreError):
    """The disk or the database failed during a commit, so it is unknown whether the change was made.

    The caller treats the change as not made, but must not remove the files that the change names. The store removes
    them once the outcome is known.
    """


class StoreUncopied(StoreDoubt):
    """A message was stored and stays in the queue, but did not get the second copy that it requires."""


class DamagedMessage(StoreError):
    """The store works, but the records of one message cannot be read."""


class NextHopRefusal(StoreError):
    """The next hop refuses the message while its client waits: the client gets the refusal and keeps the message."""

    def __init__(self, reply: str) -> None:
        """Parse `reply`, which is an SMTP reply such as `550 5.1.1 no such user` or a reason without a code."""
        super().__init__(reply)
        if match := _REPLY.fullmatch(reply):
            code, status, text = match.groups("")
            self.reply = Reply(int(code), text, status)
        else:
            self.reply = Reply(550, reply, "5.0.0")


class StoreFaultKind(enum.StrEnum):
    """Kinds of faults of the disk or database that affect all writes for some time, and not just one."""

    FULL = "full"
    SUSPECT = "suspect"
    """The disk has reported an error, so the last writes may be missing (see `disk_faults`)."""
    AWAY = "away"
    """The database server cannot be reached. New mail waits for it, and cut-through goes on."""
    HUNG = "hung"
    """The disk does not answer. New mail is refused, and all other changes wait for the disk."""
    DAMAGED = "damaged"
    STOPPED = "stopped"
    """The writer thread has ended: because of a bug, or at the end of the process."""


@dataclass(frozen=True, slots=True)
class StoreFault:
    """The reason why the store accepts no changes."""

    kind: StoreFaultKind
    reason: str

    @property
    def error(self) -> StoreError:
        """The error that callers get."""
        return (StoreFull if self.kind is StoreFaultKind.FULL else StoreError)(self.reason)
