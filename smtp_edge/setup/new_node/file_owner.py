"""Hands files that root creates in a node's folder to the folder's owner, so that the node can still use them."""

import contextlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from smtp_edge.config.file_lookup import is_dir
from smtp_edge.setup.new_node.system_service import ROOT


@contextlib.contextmanager
def for_owner_of(folder: Path) -> Iterator[None]:
    """Give the files that root creates below `folder` during this block to the folder's owner.

    Older files keep their owner.
    """
    owner = folder.stat() if os.geteuid() == ROOT and is_dir(folder) else None
    if owner is None or owner.st_uid == ROOT:
        yield
        return
    before = {inode for _, inode in _open_files_of_root(folder)}
    try:
        yield
    finally:
        for file, inode in _open_files_of_root(folder):
            if inode not in before:
                os.fchown(file, owner.st_uid, owner.st_gid)


def _open_files_of_root(folder: Path) -> Iterator[tuple[int, int]]:
    """Yield a descriptor and the inode of each file of root below `folder`.

    Symbolic and hard links are skipped: with a link, the folder's owner could obtain any file of the machine.
    """
    for _, folders, files, parent in os.fwalk(folder.resolve()):
        for name in (*folders, *files):
            try:
                file = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
            except OSError:  # a link, a socket, or gone
                continue
            try:
                status = os.fstat(file)
                if status.st_uid == ROOT and (stat.S_ISDIR(status.st_mode) or status.st_nlink == 1):
                    yield file, status.st_ino
            finally:
                os.close(file)
