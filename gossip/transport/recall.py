"""Fetches the summaries of its queue (memos) that this node has stored with other nodes in case its disk is lost.

See `gossip.transport.memos`.
"""

import asyncio
from collections.abc import Coroutine, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime

import grpc

from gossip.pki.identity import Identity, IdentityError
from gossip.search_list import qualify_address
from gossip.transport.client import fetch_certificate, open_channel
from gossip.transport.memos import is_written_by
from gossip.wire.codec import decode_memo
from gossip.wire.payloads import WireError
from smtpmesh.gossip.v1 import gossip_pb2 as pb
from smtpmesh.gossip.v1 import gossip_pb2_grpc as pb_grpc

FIRST_S = 3.0
"""How long a node waits for the first answer when it asks its peers for its memos."""
OTHERS_S = 1.0
"""After one peer has returned the facts that this node stored with it, the others get this long to answer too.

The wait is short, because their copies are at most seconds newer.
"""


@dataclass(frozen=True, slots=True)
class Recalled:
    """A peer's answer to the request for this node's memo."""

    keeper: str
    """The name of the answering node."""
    body: bytes
    """The content that this node had stored with the peer; empty if the peer has none."""


async def recall(identity: Identity, addresses: Iterable[str]) -> list[Recalled]:
    """Fetch the memos that this node has stored with its peers in case its disk is lost.

    Return the answers that arrive in time from the nodes at `addresses`. Nodes that are down, or run a release without
    memos, give no answer.
    """
    return await collect(_ask(identity, address) for address in addresses)


async def collect(questions: Iterable[Coroutine[None, None, list[Recalled]]]) -> list[Recalled]:
    """Run the questions to all peers at once, and return the answers that arrive in time."""
    loop = asyncio.get_running_loop()
    waiting = set(map(asyncio.create_task, questions))
    answers: list[Recalled] = []
    deadline = loop.time() + FIRST_S
    while waiting and (left_s := deadline - loop.time()) > 0:
        done, waiting = await asyncio.wait(waiting, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
        arrived = [answer for task in done for answer in task.result()]
        if arrived and not answers:
            deadline = min(deadline, loop.time() + OTHERS_S)
        answers += arrived
    for task in waiting:
        task.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)
    return answers


async def _ask(identity: Identity, address: str) -> list[Recalled]:
    """Return the memos that the node at `address` keeps for this node, or none if that node cannot be asked.

    A memo that this node did not write is returned with an empty body.
    """
    at = datetime.now(UTC)
    try:
        keeper = identity.member(await fetch_certificate(identity, address), at=at)
        if keeper.node_id == identity.node_id:
            return []
        async with open_channel(identity, keeper.node_id, await qualify_address(address)) as channel:
            answer: pb.RecallResponse = await pb_grpc.GossipStub(channel).Recall(pb.RecallRequest(), timeout=FIRST_S)
        memos = [decode_memo(memo) for memo in (*answer.earlier, answer.memo)]
    except OSError, grpc.RpcError, IdentityError, WireError:
        return []
    return [Recalled(keeper.name, memo.body if is_written_by(identity, memo, at) else b"") for memo in memos]
