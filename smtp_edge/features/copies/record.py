"""A small file beside the queue that holds the queue's id, and lists the nodes that may have copies of its mail."""

import json
import uuid
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from gossip.durable_file import replace_file
from gossip.linkstate import NodeId

FILE = "copies"


@dataclass(slots=True)
class CopiesRecord:
    """What a node saves beside its queue about the second copies of its mail: mainly which nodes may have some.

    It is saved before another node gets its first copy. The names of the fields are the keys in the file.
    """

    queue: str = field(default_factory=lambda: uuid.uuid4().hex)
    """The queue UUID. It changes when the disk is replaced, which tells the keeper to take over the mail."""
    session: int = 0
    """How many replication sessions this node has opened. Copies from a later session are newer."""
    keepers: Sequence[NodeId] = ()

    def save(self, directory: Path) -> None:
        """Write the record to the queue's directory. Raises OSError."""
        replace_file(directory / FILE, json.dumps(asdict(self)).encode(), mode=0o600)


def load_record(directory: Path) -> CopiesRecord | None:
    """Read the record of a queue, or return None if it never had copies. Raises ValueError if it is damaged."""
    try:
        return CopiesRecord(**json.loads((directory / FILE).read_text(encoding="utf-8")))
    except FileNotFoundError:
        return None
    except TypeError as error:
        raise ValueError(f"{directory / FILE}: {error}") from error
