"""Lets an owner tell a witness that knows of no takeover from one that has forgotten it.

Each node names its *past*, the record of takeovers on its disk, with a random id. The id changes whenever that record
may have a gap: with a new disk, after a restore, or when something could not be written. While an owner is sure that
nobody has taken over its mail, it notes the ids of all other nodes. A node that later answers with another id
abstains. The methods block, and a failure of the disk only makes nodes abstain.
"""

from __future__ import annotations

import contextlib
import json
import uuid
from collections.abc import Mapping
from pathlib import Path

import msgspec

from gossip.durable_file import create_folder, remove_file, replace_file
from gossip.linkstate import NodeId

OWN_ID_FILE = "past"
"""The file beside the copies that has the id of this node's past."""
PEER_IDS_FILE = "witnesses"
"""The file beside the queue that has the ids of the other nodes' pasts."""


class TakeoverLogId:
    """The id of the past that this node has recorded in `folder`."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / OWN_ID_FILE
        self.id = ""
        """Empty until `rotate` is called, unless an earlier process has stored one."""
        with contextlib.suppress(OSError):
            self.id = self._path.read_text("ascii", "replace")

    def rotate(self) -> None:
        """Give the past a new id. If that cannot be stored, it lasts as long as this process."""
        self.id = uuid.uuid4().hex
        with contextlib.suppress(OSError):
            remove_file(self._path)  # this works on a full disk too
            create_folder(self._path.parent)
            replace_file(self._path, self.id.encode(), mode=0o600)


def load_log_ids(directory: Path) -> dict[NodeId, str] | None:
    """Return the ids that an owner has noted, or None if it has never noted any, as under a release before 0.4.0."""
    try:
        return msgspec.json.decode((directory / PEER_IDS_FILE).read_bytes(), type=dict[NodeId, str])
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError):
        return {}


def save_log_ids(directory: Path, log_ids: Mapping[NodeId, str]) -> None:
    """Store the ids of the other nodes' pasts. Raises OSError."""
    replace_file(directory / PEER_IDS_FILE, json.dumps(log_ids, sort_keys=True).encode(), mode=0o600)
