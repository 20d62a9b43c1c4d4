"""Makes a folder one that may not be entered, also for tests that run as root."""

import contextlib
import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock


@contextlib.contextmanager
def closed_folder(folder: Path) -> Iterator[None]:
    """Let `os.listdir` fail for a folder, and `os.stat` for all that is in it."""

    def guard(call: Callable[..., Any], *, needs_folder: bool) -> Callable[..., Any]:
        def guarded(path: Any, **options: Any) -> Any:
            if str(path).startswith(f"{folder}/") or (needs_folder and str(path) == str(folder)):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
            return call(path, **options)

        return guarded

    stat = guard(os.stat, needs_folder=False)
    with mock.patch.multiple(os, stat=stat, listdir=guard(os.listdir, needs_folder=True)):
        yield
