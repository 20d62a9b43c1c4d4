"""Changes small files and folders durably: a crash or a power cut leaves the old content or the new, never a part."""

import contextlib
import os
from pathlib import Path


def replace_file(path: Path, content: bytes, *, mode: int, owner: tuple[int, int] | None = None) -> None:
    """Replace a file atomically and durably. Raises OSError.

    The content is written beside `path`, synced and renamed, and then the folder is synced. The temporary name is
    fixed, so the next call overwrites what a crash has left behind. With `owner`, a user and a group, the file gets
    exactly `mode`, whatever the umask is.
    """
    draft = path.with_name(f".{path.name}.new")
    draft.unlink(missing_ok=True)
    try:
        descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with os.fdopen(descriptor, "wb") as file:
            with contextlib.suppress(OSError):  # if root replaces it, its owner must still be able to read it
                os.fchown(descriptor, *(owner or (path.stat().st_uid, path.stat().st_gid)))
            if owner is not None:
                os.fchmod(descriptor, mode)
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        draft.replace(path)
    except OSError:
        draft.unlink(missing_ok=True)
        raise
    sync_folder(path.parent)


def remove_file(path: Path) -> None:
    """Remove a file if it exists, so that a power cut cannot bring it back. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        path.unlink()
        sync_folder(path.parent)


def create_folder(folder: Path) -> None:
    """Create a private folder and its parents durably, unless they exist. Raises OSError."""
    missing = [path for path in (folder, *folder.parents) if not path.exists()]
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    for path in missing:
        sync_folder(path.parent)


def sync_folder(folder: Path) -> None:
    """Sync a folder, which makes a rename in it durable."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_all(descriptor: int, content: bytes) -> None:
    """Write all of `content`, although the system may take only a part at a time. Raises OSError."""
    rest = memoryview(content)
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def read_at(descriptor: int, size_bytes: int, offset: int) -> bytes:
    """Read `size_bytes` from `offset` on, or fewer only if the file ends before. Raises OSError."""
    content = b""
    while len(content) < size_bytes:
        more = os.pread(descriptor, size_bytes - len(content), offset + len(content))
        if not more:
            break
        content += more
    return content
