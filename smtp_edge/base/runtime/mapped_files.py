"""Keeps the files that a node maps into memory writable on a full Btrfs disk.

Btrfs copies a block when it is written. If there is no space for that, a write to mapped memory cannot return an error,
and the process dies of SIGBUS. So these files get the attribute NOCOW (`chattr +C`), and are overwritten in place. That
costs their checksums, which is why databases and mail do not get it. Other file systems are left alone.
"""

import contextlib
import fcntl
import os
import struct
from pathlib import Path

_FLAGS = struct.Struct("i")
_ARGUMENT_BYTES = struct.calcsize("l")
FS_IOC_GETFLAGS = 0x80006601 | _ARGUMENT_BYTES << 16
FS_IOC_SETFLAGS = 0x40006602 | _ARGUMENT_BYTES << 16
FS_NOCOW_FL = 0x00800000
FS_INFO_BYTES = 1024
BTRFS_IOC_FS_INFO = 0x8000941F | FS_INFO_BYTES << 16
INDEX_IN_USE_BYTE = 128
"""The byte of a `-shm` file on which each process that uses it has a shared lock (sqlite.org/walformat.html)."""


def overwrite_in_place(descriptor: int) -> None:
    """Give an empty file the attribute NOCOW, if its file system has that."""
    with contextlib.suppress(OSError):
        (flags,) = _FLAGS.unpack_from(fcntl.ioctl(descriptor, FS_IOC_GETFLAGS, bytes(_ARGUMENT_BYTES)))
        fcntl.ioctl(descriptor, FS_IOC_SETFLAGS, _FLAGS.pack(flags | FS_NOCOW_FL).ljust(_ARGUMENT_BYTES, b"\0"))


def prepare_wal_index(database: Path) -> None:
    """Give the `-shm` file of an SQLite database NOCOW, unless it is in use. Call this before connecting.

    What an earlier process has left in the file is discarded, as the first connection does too. SQLite reports faults.
    """
    with contextlib.suppress(OSError):
        index = Path(f"{database.resolve()}-shm")
        if not _is_on_btrfs(index.parent) or _is_mapped(index):  # closing it would release this process's locks on it
            return
        with open(os.open(index, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b", buffering=0) as file:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, INDEX_IN_USE_BYTE)
            file.truncate(0)
            overwrite_in_place(file.fileno())


def _is_on_btrfs(folder: Path) -> bool:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.ioctl(descriptor, BTRFS_IOC_FS_INFO, bytearray(FS_INFO_BYTES))
    except OSError:
        return False
    finally:
        os.close(descriptor)
    return True


def _is_mapped(path: Path) -> bool:
    return os.fsencode(f" {path}\n") in Path("/proc/self/maps").read_bytes()
