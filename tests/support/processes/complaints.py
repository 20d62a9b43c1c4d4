"""Finds the warnings and stray tracebacks in the output of the relays that the tests have started."""

import re
from pathlib import Path
from typing import BinaryIO

WARNINGS = "default::ResourceWarning"
"""The relays' PYTHONWARNINGS. Python hides this category, and shows the others that matter in a running program."""
COMPLAINT = re.compile(
    r"""^(Traceback\ \(most\ recent|Exception\ ignored|Exception\ in\ thread|\S+:\d+:\ \w*Warning:\ )
    | "event":\ ?"(task\.failed|\w+\.bug)"
    | "message":\ ?"(Exception\ in\ callback|\w+\ exception\ was\ never\ retrieved|Task\ was\ destroyed)""",
    re.MULTILINE | re.VERBOSE,
)
SHOWN_CHARACTERS = 3000


class Complaints:
    """Reads logs as they grow. Each stays open, because a test's folder is removed before its last lines are read."""

    def __init__(self) -> None:
        self._logs: dict[int, BinaryIO] = {}

    def watch(self, log: Path) -> None:
        """Include what is written to `log` from now on."""
        log.touch()
        if (inode := log.stat().st_ino) not in self._logs:
            self._logs[inode] = log.open("rb")
            self._logs[inode].seek(0, 2)

    def check(self) -> None:
        """Fail if a relay has complained since the last check."""
        found = []
        for log in self._logs.values():
            text = log.read().decode(errors="replace")
            if match := COMPLAINT.search(text):
                found.append(f"{log.name}:\n{text[text.rfind(chr(10), 0, match.start()) + 1 :][:SHOWN_CHARACTERS]}")
        assert not found, "\n\n".join(found)

    def close(self) -> None:
        """Close the logs."""
        for log in self._logs.values():
            log.close()
