"""The folder in which `sendmail` leaves mail for the node, so that local programs can send while the node is down.

No program runs with another user's rights. The folder belongs to the node's user and group and has the mode 3733:

    others may write, but not list      nobody learns of another user's mail, whose file has a random name
    sticky                              nobody removes or replaces another user's file
    set-group-ID                        each file gets the node's group, so that only its owner and the node can read it

The owner of a file is the origin of its mail. A file has a line of JSON with the envelope, followed by the message. It
is complete when its mode changes from 0600 to 0640. The envelope repeats the file's name, so that a file of another
user that somebody links or moves into the folder is never taken for mail.
"""

import contextlib
import fcntl
import json
import os
import stat
import time
from typing import BinaryIO, NamedTuple

VARIABLE = "SMTPMESH_DROP"
"""The environment variable that names the folder, for `sendmail` and for the node."""
SYSTEM_FOLDER = "/var/spool/smtpmesh"
FOLDER_MODE = 0o3733
"""The mode of the folder, in which everybody may create files that only they and the node can read."""
COMPLETE_MODE = 0o640
"""The mode that `sendmail` gives a file when it is complete. Only then can the node read it."""
ENVELOPE_BYTES_MAX = 4 * 1024 * 1024


class NotMail(Exception):
    """An entry of the folder is not a complete file of `sendmail`."""


class LocalEnvelope(NamedTuple):
    """The envelope of local mail. Addresses may lack their domain, and the DSN parameters are as in SMTP."""

    sender: str
    recipients: tuple[str, ...]
    notify: str = ""
    ret: str = ""
    envid: str = ""


class Dropped(NamedTuple):
    """A file in the folder that is open and locked. The message begins at the current position of `file`."""

    envelope: LocalEnvelope
    user_id: int
    file: BinaryIO


def find_folder() -> str:
    """Return the folder that the environment names, else the system's folder if it exists, else an empty string.

    A private folder at the system's path does not count, because a node may have its `data_dir` there.
    """
    try:
        is_shared = os.stat(SYSTEM_FOLDER).st_mode & (stat.S_ISVTX | stat.S_IWOTH)
    except OSError:
        is_shared = False
    return os.environ.get(VARIABLE, SYSTEM_FOLDER if is_shared else "")


def drop(folder: str, envelope: LocalEnvelope, content: bytes) -> str:
    """Put a message on stable storage, and return the name of its file. Raises OSError."""
    name = f"{time.time_ns():016x}{os.urandom(16).hex()}"
    line = json.dumps({"name": name, **envelope._asdict()}).encode() + b"\n"
    if len(line) > ENVELOPE_BYTES_MAX:
        raise OSError("the message has too many recipients")
    path = os.path.join(folder, name)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        try:
            if os.fstat(file.fileno()).st_gid != os.stat(folder).st_gid:
                raise OSError(f"the folder must have the mode {FOLDER_MODE:o}, or the node cannot read the message")
            file.writelines((line, content))
            file.flush()
            os.fsync(file.fileno())
            os.fchmod(file.fileno(), COMPLETE_MODE)
            os.fsync(file.fileno())  # the folder cannot be opened to sync it; ext4, XFS and Btrfs sync the new name too
        except BaseException:
            with contextlib.suppress(OSError):
                os.unlink(path)
            raise
    return name


def prepare_folder(folder: str) -> None:
    """Create the folder if it is missing. Raises OSError unless this process can safely take mail from it."""
    if not os.path.lexists(folder):
        with contextlib.suppress(FileExistsError):  # another worker has just made it
            os.mkdir(folder, 0o700)
            os.chmod(folder, FOLDER_MODE)
    status = os.stat(folder)
    if os.geteuid() not in (0, status.st_uid) or not os.access(folder, os.R_OK | os.W_OK):
        raise PermissionError("the folder must belong to the node's user and be writable")
    if stat.S_IMODE(status.st_mode) not in (FOLDER_MODE, FOLDER_MODE & ~0o007):
        raise PermissionError(f"the folder must have the mode {FOLDER_MODE:o}")


def open_dropped(folder: str, name: str, *, lock: bool = True) -> Dropped:
    """Open a file, never through a link, and with `lock` keep other processes from taking it. The caller closes it.

    Raises NotMail, BlockingIOError if another process has locked the file, or another OSError.
    """
    path = os.path.join(folder, name)
    group = os.stat(folder).st_gid
    _check_file(os.lstat(path), group)
    with contextlib.ExitStack() as stack:
        file = stack.enter_context(open(path, "rb", opener=_open_plain))
        if lock:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        status = os.fstat(file.fileno())
        _check_file(status, group)  # the entry may have been exchanged, or removed by the previous holder of the lock
        dropped = Dropped(parse_envelope(file.readline(ENVELOPE_BYTES_MAX), name), status.st_uid, file)
        stack.pop_all()
    return dropped


def parse_envelope(line: bytes, name: str) -> LocalEnvelope:
    """Parse the first line of the file with this name. Raises NotMail."""
    try:
        fields = json.loads(line)
        envelope = LocalEnvelope(*(fields[key] for key in LocalEnvelope._fields))
        texts = (envelope.sender, *envelope.recipients, envelope.notify, envelope.ret, envelope.envid)
        has_right_types = isinstance(fields["recipients"], list) and all(type(text) is str for text in texts)
        if fields["name"] == name and has_right_types:
            return envelope._replace(recipients=tuple(envelope.recipients))
    except ValueError, TypeError, KeyError, RecursionError:
        pass
    raise NotMail("the file does not begin with its envelope")


def _open_plain(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY)


def _check_file(status: os.stat_result, group: int) -> None:
    """Raise NotMail unless the entry is a complete regular file of the folder's group, and has no second name."""
    if status.st_mode != stat.S_IFREG | COMPLETE_MODE or status.st_gid != group or status.st_nlink != 1:
        raise NotMail("the entry is incomplete, a link, or not a file of sendmail")
