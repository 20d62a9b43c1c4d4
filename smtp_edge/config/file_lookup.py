"""Says whether a file exists, and raises OSError if that cannot be known.

`Path.exists`, `is_dir`, `is_file` and `glob` take every error for absence, also a folder that may not be entered. Use
these functions wherever absence decides something, and those of `os.path` where a guess does no harm.
"""

import errno
import os
import stat
from fnmatch import fnmatchcase
from pathlib import Path

ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG)
"""The errors which prove that there is no such file."""


def exists(path: Path) -> bool:
    return _find_mode(path) != 0


def is_dir(path: Path) -> bool:
    return stat.S_ISDIR(_find_mode(path))


def is_file(path: Path) -> bool:
    return stat.S_ISREG(_find_mode(path))


def list_folder(folder: Path, pattern: str = "*") -> list[Path]:
    """Return the sorted entries of a folder whose names match a shell pattern. A missing folder has none."""
    names = os.listdir(folder) if is_dir(folder) else []
    return [folder / name for name in sorted(names) if fnmatchcase(name, pattern)]


def _find_mode(path: Path) -> int:
    """Return the type and permissions of the file to which a path leads, or 0 if there is none."""
    try:
        return os.stat(path).st_mode
    except ValueError:  # no file can have this name
        return 0
    except OSError as error:
        if error.errno in ABSENT:
            return 0
        raise
