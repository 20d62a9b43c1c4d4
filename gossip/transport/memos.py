"""Memos: what a node wants to know again if its disk is lost.

It leaves them with its neighbours, and asks for them when it starts. Who keeps a memo does not read it. Its author
signs it, so that nobody can invent a past for it. Pure.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime

from gossip.linkstate import NodeId
from gossip.pki.identity import Identity, IdentityError
from gossip.wire.frames import Memo

SIGNED_BEFORE = b"\0smtpmesh memo v1\n"
"""Put before the body when it is signed. No record begins like this, so none can pass for a memo."""
KEPT_MAX = 256
"""Authors; the ones heard longest ago are dropped above it."""


def write_memo(identity: Identity, body: bytes) -> Memo:
    """The memo of this node."""
    return Memo(body, identity.sign(SIGNED_BEFORE + body))


def is_written_by(identity: Identity, memo: Memo, at: datetime) -> bool:
    """True if this node has signed it."""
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
        """Replace what the author had left before."""
        self.by_node.pop(author, None)
        self.by_node[author] = memo
        while len(self.by_node) > KEPT_MAX:
            del self.by_node[next(iter(self.by_node))]
