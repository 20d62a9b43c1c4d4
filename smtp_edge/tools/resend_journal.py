"""Records what `send --list` has sent, so that the same command can continue the list and sends nothing twice.

The journal is a file beside the list. Each line is a JSON array of a state, an archived file and some recipients, and
the last state of a recipient counts. `unknown` is written before a transaction begins, and the outcome after its end.
"""

import contextlib
import enum
import fcntl
import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO

from router.addresses import canonical_address

SUFFIX = ".sent"
MODE = 0o600
"""The journal names blind recipients."""


class State(enum.StrEnum):
    """What has become of a message for one recipient. The values are stored."""

    UNSENT = "unsent"
    UNKNOWN = "unknown"
    """The server may have accepted the message."""
    SENT = "sent"


class Journal:
    """The states of all recipients of a list. Methods raise OSError."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self._states: dict[tuple[str, str], State] = {}
        stream.seek(0)
        for line in stream:
            with contextlib.suppress(ValueError, TypeError):  # a full disk may have cut a line short
                state, name, recipients = json.loads(line)
                self._apply(State(state), name, recipients)

    def select(self, state: State, file: Path, recipients: Sequence[str]) -> list[str]:
        """Return those recipients of a file that are in a state."""
        return [to for to in recipients if self._states.get((str(file), canonical_address(to)), State.UNSENT) is state]

    def record(self, state: State, file: Path, recipients: Sequence[str]) -> None:
        """Note the state of some recipients of a file, and sync the journal."""
        if recipients:
            # The line end comes first, so that it also ends a line that was cut short.
            self._stream.write(b"\n" + json.dumps([state, str(file), recipients]).encode())
            self._stream.flush()
            os.fsync(self._stream.fileno())
            self._apply(state, str(file), recipients)

    def _apply(self, state: State, name: str, recipients: Sequence[str]) -> None:
        self._states.update({(name, canonical_address(to)): state for to in recipients})


def find_journal(listed: Path) -> Path:
    """Return the path of a list's journal."""
    return Path(f"{listed.resolve()}{SUFFIX}")


@contextlib.contextmanager
def open_journal(path: Path) -> Iterator[Journal]:
    """Open or create a journal. Raises BlockingIOError if another command has it open, or another OSError."""
    with open(path, "a+b", opener=lambda name, flags: os.open(name, flags, MODE)) as stream:
        fcntl.flock(stream, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield Journal(stream)
