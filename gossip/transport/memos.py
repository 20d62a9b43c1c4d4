"""Memos: facts that a node stores with its neighbours, so that it can get them back if its disk is lost. Pure.

A node asks for its memos when it starts. The neighbours do not interpret them. The author signs each memo, so that
nobody can forge one.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime

from gossip.linkstate import NodeId
from gossip.pki.identity import Identity, IdentityError
from gossip.wire.frames import Memo

SIGNED_BEFORE = b"\0smtpmesh memo v1\n"
"""The prefix of the signed bytes. No record begins like this, so a record cannot pass for a memo."""
KEPT_MAX = 256
"""Most authors whose memos are kept. Those that were heard longest ago are dropped first."""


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
    """The last memo of each member that has left one here."""

    def __init__(self, found: Iterable[tuple[NodeId, Memo]] = ()) -> None:
        self.by_node = dict(found)

    def keep(self, author: NodeId, memo: Memo) -> None:
        """Store a memo in place of its author's previous one."""
        self.by_node.pop(author, None)
        self.by_node[author] = memo
        while len(self.by_node) > KEPT_MAX:
            del self.by_node[next(iter(self.by_node))]
