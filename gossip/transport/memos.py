"""Signs, verifies and stores memos: short summaries of its queue that a node leaves with its neighbours.

A node fetches its memos when it starts, to find out whether its disk was lost or restored from a backup. The neighbours
read only the list of the node's starts (runs) in a memo, to see which earlier memo it replaces. The signature prevents
forgery. This module does no I/O.
"""

from collections.abc import Iterable
from datetime import datetime

from google.protobuf.message import DecodeError

from gossip.linkstate import NodeId
from gossip.pki.identity import Identity, IdentityError
from gossip.wire.frames import Memo
from smtpmesh.gossip.v1 import gossip_pb2 as pb

SIGNED_BEFORE = b"\0smtpmesh memo v1\n"
"""The prefix that is signed together with a memo (facts that a node stores with its peers in case its disk is lost).

No gossip record begins like this, so a record's signature is never valid for a memo.
"""
KEPT_MAX = 256
"""Most members for which this node keeps memos, the facts that they store with peers in case their disk is lost.

The members that were heard longest ago are dropped first.
"""
BRANCHES_MAX = 4
"""Most memos (facts stored with peers in case a disk is lost) that are kept for one member.

A member has several if it has run with a new or restored data folder, because each folder gets its own.
"""


def write_memo(identity: Identity, body: bytes) -> Memo:
    """Sign `body` and return it as a memo."""
    return Memo(body, identity.sign(SIGNED_BEFORE + body))


def is_written_by(identity: Identity, memo: Memo, at: datetime) -> bool:
    """Return True if `identity` has signed the memo and its certificate is valid at the time `at`."""
    try:
        author = identity.member(identity.certificate_der, at=at)
    except IdentityError:  # its certificate has expired
        return False
    return author.verify(memo.signature, SIGNED_BEFORE + memo.body)


class KeptMemos:
    """The memos that this node stores for other members, so that they can get them back if their disks are lost.

    The memos of each member are kept oldest first.
    """

    def __init__(self, saved: Iterable[tuple[NodeId, Memo]] = ()) -> None:
        self.by_node: dict[NodeId, tuple[Memo, ...]] = {}
        for author, memo in saved:
            self.keep(author, memo)

    def keep(self, author: NodeId, memo: Memo) -> None:
        """Store a memo, and drop the author's earlier memos about the same queue.

        Memos about another queue stay, because a node may run with an empty data folder before its backup is restored.
        """
        runs = _read_runs(memo)
        others = [old for old in self.by_node.pop(author, ()) if _read_runs(old)[-1] not in runs]
        self.by_node[author] = (*others, memo)[-BRANCHES_MAX:]
        while len(self.by_node) > KEPT_MAX:
            del self.by_node[next(iter(self.by_node))]


def _read_runs(memo: Memo) -> list[int]:
    """Return the ids of the runs (starts) of its author's queue that a memo lists, oldest first; [0] if it has none."""
    try:
        return list(pb.QueueMemo.FromString(memo.body).runs) or [0]
    except DecodeError:
        return [0]
