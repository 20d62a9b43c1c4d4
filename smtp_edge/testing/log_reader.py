"""Reads a file of JSON lines while it grows, such as a node's log or a stand-in's ledger."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any


@dataclass(slots=True)
class LogReader:
    """Reads a growing JSON log incrementally. Lines that are not JSON, as after kill -9, are skipped."""

    relay: str
    path: Path
    _offset: int = 0
    _rest: bytes = field(default=b"")

    def read(self) -> list[dict[str, Any]]:
        """Return the complete lines that were added since the last call, parsed as JSON objects."""
        if not self.path.exists():
            return []
        with self.path.open("rb") as file:
            file.seek(self._offset)
            chunk = self._rest + file.read()
            self._offset = file.tell()
        *lines, self._rest = chunk.split(b"\n")
        parsed = [parse_log_line(line) for line in lines]
        return [line for line in parsed if line is not None]


def parse_log_line(line: bytes) -> dict[str, Any] | None:
    """Parse a log line as a JSON object. Return None if it is not one."""
    try:
        value = json.loads(line)
    except ValueError:
        return None
    return value if isinstance(value, dict) else None
