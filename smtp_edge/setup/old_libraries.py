"""Names what will not work with libraries that are too old, and that installing smtpmesh does not replace.

SQLite comes with the system. psycopg belongs to an extra, which pip leaves alone unless an upgrade names it.
"""

import re
import sqlite3
from collections.abc import Iterator

from smtp_edge.base.storage.sqlite_build import has_json
from smtp_edge.config.settings import Settings

SQLITE_MIN = (3, 34)
SQLITE_NEEDED = {
    "the queue on disk, orders, lists and replication": (3, 24),  # ON CONFLICT
    "second copies": (3, 25),  # window functions
    "`find`, `report` and feedback": (3, 32),  # iif()
}
"""The first release of SQLite that knows the statements of each part."""
JSON_USERS = "`find`, `report`, feedback, second copies and replication"
PSYCOPG_MIN = (3, 2, 13)


def warn_of_old_libraries(settings: Settings) -> Iterator[str]:
    """Yield a warning for each library that is too old."""
    version = sqlite3.sqlite_version_info
    if version < SQLITE_MIN:
        broken = "; ".join(part for part, needed in SQLITE_NEEDED.items() if version < needed)
        effect = f"these will not work: {broken}" if broken else "no fault is known, but it is not tested"
        yield f"this Python has SQLite {_spell(version)}, and smtpmesh needs {_spell(SQLITE_MIN)}; {effect}"
    if not has_json():
        yield f"this Python's SQLite was built without JSON; these will not work: {JSON_USERS}"
    if settings.queue.store:
        yield from _warn_of_psycopg()


def _warn_of_psycopg() -> Iterator[str]:
    try:
        import psycopg  # noqa: PLC0415
    except ImportError:  # the check of `queue.store` reports that
        return
    if tuple(map(int, re.findall(r"\d+", psycopg.__version__))) < PSYCOPG_MIN:
        yield (
            f"with psycopg {psycopg.__version__}, the node may wait for ever for a database that hangs;"
            f" install {_spell(PSYCOPG_MIN)} or later"
        )


def _spell(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))
