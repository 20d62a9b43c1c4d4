"""Copies the facts of the journal to all nodes, by gRPC on the port of gossip.

Each node keeps a call open at each of its neighbours in gossip, which answer as soon as they have stored a fact. So a
fact spreads as a record of gossip does, also if its author is gone. It does not travel in those records, because they
are repeated as a whole, and must have no addresses.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import grpc

from gossip.linkstate import NodeId
from gossip.transport.local_member import Gossip
from smtp_edge.features.feedback.journal import Fact, Journal, JournalError, Source
from smtpmesh.feedback.v1 import feedback_pb2 as pb
from smtpmesh.feedback.v1 import feedback_pb2_grpc as pb_grpc

if TYPE_CHECKING:
    Context = grpc.aio.ServicerContext[Any, Any]

WAIT_S = 15.0
"""How long a node keeps a call open while it has nothing new."""
CALL_TIMEOUT_S = 30.0
RETRY_S = 2.0
"""The time between two looks at the neighbours, at which the calls that have failed begin again."""


class Sharing(pb_grpc.FeedbackServicer):
    """Both ends of the service smtpmesh.feedback.v1.Feedback.

    `find_journal` returns the node's journal, or None if it has no `[feedback]`.
    """

    def __init__(self, gossip: Gossip, find_journal: Callable[[], Journal | None]) -> None:
        self._gossip = gossip
        self._find_journal = find_journal

    def add_calls(self, server: grpc.aio.Server) -> None:
        """Register the service with a server."""
        pb_grpc.add_FeedbackServicer_to_server(self, server)

    async def ListFacts(self, request: pb.ListFactsRequest, context: Context) -> pb.ListFactsResponse:
        """Return a page of this node's facts to another member."""
        await self._gossip.identify(context)
        journal = self._find_journal()
        if journal is None:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "the node has no [feedback]")
        try:
            page = await journal.read_after(request.after, WAIT_S)
        except JournalError as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
        return pb.ListFactsResponse(facts=map(_encode, page.facts), position=page.position)

    async def run(self, journal: Journal) -> None:
        """Copy the facts of all neighbours into the journal, until cancelled."""
        followers: dict[NodeId, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                neighbours = self._gossip.peers()
                for node in followers.keys() - neighbours:
                    followers.pop(node).cancel()
                for node in neighbours:
                    if node not in followers or followers[node].done():
                        followers[node] = group.create_task(self._follow(node, journal))
                await asyncio.sleep(RETRY_S)

    async def _follow(self, node: NodeId, journal: Journal) -> None:
        """Copy the facts of one node until a call or a write fails. If it has none to give, return after a pause."""
        address = next((item.info.gossip_address for item in self._gossip.snapshot().nodes if item.node_id == node), "")
        if not address:
            return
        try:
            position = await journal.read_source(node)
            async with self._gossip.open_channel(node, address) as channel:
                stub = pb_grpc.FeedbackStub(channel)
                while True:
                    page = await stub.ListFacts(pb.ListFactsRequest(after=position), timeout=CALL_TIMEOUT_S)
                    if page.position != position:
                        position = page.position
                        facts = [_decode(fact) for fact in page.facts if math.isfinite(fact.version)]
                        await journal.write(facts, Source(node, position))
        except JournalError:  # the journal has reported it
            return
        except grpc.aio.AioRpcError as error:
            if error.code() in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.FAILED_PRECONDITION):
                await asyncio.sleep(WAIT_S)


def _encode(fact: Fact) -> pb.Fact:
    return pb.Fact(kind=fact.kind, key=fact.key, version=fact.version, expires_unix_s=fact.expires_s, body=fact.body)


def _decode(fact: pb.Fact) -> Fact:
    return Fact(fact.kind, fact.key, fact.version, fact.expires_unix_s, fact.body)
