"""Log ids, by which an owner distinguishes a witness that knows of no takeover from one that has forgotten it.

A node's *takeover log* is all that it has recorded of votes and takeovers, in the files of kept_queue.py. The log has a
random id, which changes whenever the log may have a gap: with a new disk, after a restore, or when something could not
be written. While an owner is certain that nobody has taken over its mail, it saves the log ids of all other members. A
member that later replies with another id abstains.

The functions block. A failure of the disk only makes members abstain.
"""

import contextlib
import json
import uuid
from collections.abc import Mapping
from pathlib import Path

import msgspec

from gossip.durable_file import create_folder, remove_file, replace_file
from gossip.linkstate import NodeId

OWN_ID_FILE = "past"
"""The file beside the copies that has this node's log id. Other releases look for this name."""
PEER_IDS_FILE = "witnesses"
"""The file beside the queue that has the other members' log ids. Other releases look for this name."""


class TakeoverLogId:
    """The id of the takeover log that this node has in `folder`."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / OWN_ID_FILE
        self.id = ""
        """Empty until `rotate` is called, unless an earlier process has stored one."""
        with contextlib.suppress(OSError):
            self.id = self._path.read_text("ascii", "replace")

    def rotate(self) -> None:
        """Choose a new log id. If it cannot be stored, it lasts as long as this process."""
        self.id = uuid.uuid4().hex
        with contextlib.suppress(OSError):
            remove_file(self._path)  # this works on a full disk too
            create_folder(self._path.parent)
            replace_file(self._path, self.id.encode(), mode=0o600)


def load_log_ids(directory: Path) -> dict[NodeId, str] | None:
    """Return the log ids that an owner has saved, or None if it never has, as under a release before 0.4.0."""
    try:
        return msgspec.json.decode((directory / PEER_IDS_FILE).read_bytes(), type=dict[NodeId, str])
    except FileNotFoundError:
        return None
    except OSError, msgspec.DecodeError:
        return {}


def save_log_ids(directory: Path, log_ids: Mapping[NodeId, str]) -> None:
    """Store the other members' log ids. Raises OSError."""
    replace_file(directory / PEER_IDS_FILE, json.dumps(log_ids, sort_keys=True).encode(), mode=0o600)
