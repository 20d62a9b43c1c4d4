"""Reads and writes the figures of `bench scorecard` that are committed for each of the last releases."""

import json
from pathlib import Path
from typing import NamedTuple

FOLDER = Path(__file__).parents[1] / "release_checks" / "scorecards"

type Figures = dict[str, list[float]]
"""The values of each figure of a row, by seed."""


class StoredRow(NamedTuple):
    digest: str
    """Identifies the set-up with which the row was played."""
    figures: Figures


def read_card(release: str) -> dict[str, StoredRow]:
    """Return the rows that are stored for the release with this number; none if it has no file."""
    path = FOLDER / f"{release}.json"
    rows = json.loads(path.read_text()) if path.exists() else {}
    return {row: StoredRow(*stored) for row, stored in rows.items()}


def write_card(release: str, rows: dict[str, StoredRow]) -> None:
    """Store rows for a release, one on each line."""
    lines = [f"{json.dumps(row)}: {json.dumps(rows[row])}" for row in sorted(rows)]
    (FOLDER / f"{release}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")
