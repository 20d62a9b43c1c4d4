"""Memos: facts that a node stores with its neighbours, so that it can get them back if its disk is lost. Pure.

A node asks for its memos when it starts. The neighbours read only which runs a memo names, to see which earlier memo
it replaces. The author signs each memo, so that nobody can forge one.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime

from google.protobuf.message import DecodeError

from gossip.linkstate import NodeId
from gossip.pki.identity import Identity, IdentityError
from gossip.wire.frames import Memo
from smtpmesh.gossip.v1 import gossip_pb2 as pb

SIGNED_BEFORE = b"\0smtpmesh memo v1\n"
"""The prefix of the signed bytes. No record begins like this, so a record cannot pass for a memo."""
KEPT_MAX = 256
"""Most authors whose memos are kept. Those that were heard longest ago are dropped first."""
BRANCHES_MAX = 4
"""Most memos of one author. Each new or restored data folder begins a history of its own, and so adds one."""


def write_memo(identity: Identity, body: bytes) -> Memo:
    """Sign a body as a memo of this node."""
    return Memo(body, identity.sign(SIGNED_BEFORE + body))


def is_written_by(identity: Identity, memo: Memo, at: datetime) -> bool:
    """Return True if `identity` has signed the memo and its certificate is valid at the time `at`."""
    try:
        author = identity.member(identity.certificate_der, at=at)
    except IdentityError:  # its certificate has expired
        return False
    return author.verify(memo.signature, SIGNED_BEFORE + memo.body)


class KeptMemos:
    """The memos that members have left here, for each author the oldest first."""

    def __init__(self, found: Iterable[tuple[NodeId, Memo]] = ()) -> None:
        self.by_node: dict[NodeId, tuple[Memo, ...]] = {}
        for author, memo in found:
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
    """Return the runs of the author that a memo names, the oldest first; [0] if it names none."""
    try:
        return list(pb.QueueMemo.FromString(memo.body).runs) or [0]
    except DecodeError:
        return [0]
