"""Passes an admin call on to another member of the cluster, at that member's gossip port.

Requests and responses pass as bytes, so every unary call of the admin service can be forwarded, and the member decides
what it allows (`roles`). The member sees this node's certificate.
"""

import asyncio
import math
import time
from typing import Any, NamedTuple

import grpc

from gossip.linkstate import NodeId
from gossip.status import MemberState, MemberStatus
from gossip.transport.client import EntranceAddress, open_channel
from smtp_edge.admin.client.connection import (
    RESPONSE_BYTES_MAX,
    SERVICE,
    describe_refusal,
)
from smtp_edge.admin.client.node_client import TIMEOUT_S
from smtp_edge.base.monitoring.amounts import duration
from smtp_edge.node.node import Node
from smtpmesh.admin.v1 import admin_pb2 as pb

CONNECT_S = 2.0
"""How long a member may take to accept a connection, besides the time on the path."""
WATCH_S = 0.25
"""How often a waiting call checks whether gossip has given up on the member."""
HEARD_WAIT_S = 3.0
"""How long gossip may take to show that a neighbour runs, after a connection to it has failed."""
CALL_MAX_S = 300.0
"""The longest timeout that a caller may set for a forwarded call."""
CALLS_MAX = 512
"""The most calls that a node forwards at one time. Further calls fail, and may be retried."""
AWAY = {
    MemberState.UNREACHABLE: "unreachable for {}",
    MemberState.LEFT: "stopped {} ago",
    MemberState.REVOKED: "revoked {} ago",
}
"""The states in which a member is not called, each with the reason that the operator is given."""


class NoAnswerError(Exception):
    """A member does not answer. The exception's text says why."""


class NoConnectionError(NoAnswerError):
    """No connection to a member could be made."""


class _IdleChannel(NamedTuple):
    """A connection to a member that is kept for the next call."""

    channel: grpc.aio.Channel
    opened_with: tuple[str, int, MemberState, bool, bytes, bytes]
    """The member's address, epoch and state, whether the link is a reserve, and this node's certificates.

    They must still hold for a reuse.
    """


class Forwarder:
    """Calls the admin services of other members, and keeps one idle connection to each for the next call."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._idle: dict[NodeId, _IdleChannel] = {}
        self._count = 0

    async def forward(self, request: pb.ForwardRequest, metadata: tuple[tuple[str, str], ...]) -> pb.ForwardResponse:
        """Make the call that `request` describes. A failure is returned in the response."""
        if self._count >= CALLS_MAX:
            return pb.ForwardResponse(code="ABORTED", reason="too many calls are being forwarded; try again")
        self._count += 1
        began = time.monotonic()
        peer = NodeId(request.node_id)
        try:
            return pb.ForwardResponse(response=await self._call_while_present(request, metadata))
        except NoConnectionError as error:
            return await self._explain_no_connection(peer, str(error), began)
        except NoAnswerError as error:
            if self._is_reached_indirectly(peer):  # a link on the way has failed
                return await self._explain_no_connection(peer, str(error), began)
            return pb.ForwardResponse(code="UNAVAILABLE", reason=str(error))
        except grpc.aio.AioRpcError as error:
            return pb.ForwardResponse(code=error.code().name, reason=describe_refusal(error.code(), error.details()))
        finally:
            self._count -= 1

    async def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            _, idle = self._idle.popitem()
            await idle.channel.close(None)

    async def _explain_no_connection(self, peer: NodeId, fault: str, began: float) -> pb.ForwardResponse:
        """Return the response for a member to which no connection could be made. It may well be running."""
        gossip = self._node.gossip
        if not await self._is_running(peer, began):
            return pb.ForwardResponse(code="UNAVAILABLE", reason=fault)
        causes = ", and ".join(filter(None, (fault, gossip.explain_no_tunnel(peer))))
        reason = (
            f"runs, but cannot be asked from here: {causes}; run the command on that node or on one that reaches it"
        )
        return pb.ForwardResponse(code="UNAVAILABLE", reason=reason, is_running=True)

    async def _is_running(self, peer: NodeId, since: float) -> bool:
        """Return True if gossip shows that a member runs. If it is a neighbour, it must have answered `since` then.

        A neighbour that has just died is reachable until the others report its loss, so that state must last.
        """
        gossip = self._node.gossip
        for _ in range(round(HEARD_WAIT_S / WATCH_S)):
            member = self._find_member(peer)
            if member is None or member.state not in (MemberState.UP, MemberState.REACHABLE):
                return False
            if member.state is MemberState.REACHABLE:
                is_confirmed = member.since_s >= HEARD_WAIT_S
            else:
                is_confirmed = gossip.standing().heard_at.get(peer, -math.inf) >= since
            if is_confirmed or not gossip.may_dial(peer):
                return True
            await asyncio.sleep(WATCH_S)
        return self._is_reached_indirectly(peer)

    def _is_reached_indirectly(self, peer: NodeId) -> bool:
        member = self._find_member(peer)
        return member is not None and member.state is MemberState.REACHABLE

    def _find_member(self, peer: NodeId) -> MemberStatus | None:
        return next((member for member in self._node.gossip.members() if member.node_id == peer), None)

    async def _call_while_present(self, request: pb.ForwardRequest, metadata: tuple[tuple[str, str], ...]) -> bytes:
        """Make a call, and give up as soon as gossip does, which is much sooner than the call's timeout."""
        peer = NodeId(request.node_id)
        call = asyncio.ensure_future(self._call(self._demand_present(peer), request, metadata))
        try:
            while True:
                done, _ = await asyncio.wait([call], timeout=WATCH_S)
                if done:
                    return call.result()
                self._demand_present(peer)
        finally:
            call.cancel()

    def _demand_present(self, peer: NodeId) -> MemberStatus:
        """Return the member `peer`. Raises NoAnswerError if gossip does not know it, or knows that it is away."""
        member = self._find_member(peer)
        if member is None:
            raise NoAnswerError("not a member of this cluster")
        if member.state in AWAY:
            raise NoAnswerError(AWAY[member.state].format(duration(member.since_s)))
        return member

    async def _call(
        self, member: MemberStatus, request: pb.ForwardRequest, metadata: tuple[tuple[str, str], ...]
    ) -> bytes:
        """Make the call at a member, and keep the connection for the next call if it still works.

        Raises NoAnswerError, or the gRPC error with which the member has refused the call.
        """
        identity = self._node.identity
        peer = member.node_id
        address = member.gossip_address
        is_reserve = self._node.gossip.is_reserve(peer)
        opened_with = (address, member.epoch, member.state, is_reserve, identity.certificate_pem, identity.ca_pem)
        idle = self._idle.pop(peer, None)
        channel = None
        dialled = address
        if idle is not None:
            # A channel that reconnects does not look up the host name again, although the member may have moved.
            if idle.opened_with == opened_with and idle.channel.get_state() is grpc.ChannelConnectivity.READY:
                channel = idle.channel
            else:
                await idle.channel.close(None)
        if channel is None:
            dialled = await self._node.gossip.find_address(peer, address)
            channel = open_channel(identity, peer, dialled, receive_bytes_max=RESPONSE_BYTES_MAX)
        delay_s = self._node.gossip.estimate_delay_s(peer)
        timeout_s = min(request.timeout_s, CALL_MAX_S) if request.timeout_s > 0 else TIMEOUT_S
        reusable = False
        try:
            await self._connect(channel, member, CONNECT_S + delay_s, is_tunnel=isinstance(dialled, EntranceAddress))
            method: Any = channel.unary_unary(f"/{SERVICE}/{request.method}", None, None)
            reusable = True
            return bytes(await method(request.request, timeout=timeout_s + delay_s, metadata=metadata))
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                reusable = False  # its packets may be dropped
                raise NoAnswerError(f"no answer within {duration(timeout_s)}") from None
            if error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED):
                reusable = False
                way = "through other nodes" if self._node.gossip.is_distant(peer) else f"to {address}"
                raise NoAnswerError(f"the connection {way} was lost") from None
            raise
        finally:
            if reusable and peer not in self._idle:
                self._idle[peer] = _IdleChannel(channel, opened_with)
            else:
                await channel.close(None)

    async def _connect(
        self, channel: grpc.aio.Channel, member: MemberStatus, timeout_s: float, *, is_tunnel: bool
    ) -> None:
        """Wait until a channel is connected. Raises NoConnectionError, which says what was tried."""
        address = member.gossip_address
        try:
            if await _await_ready(channel, timeout_s):
                return
            direct_fault = f"cannot connect to {address}"
            tunnel_fault = ""  # gossip knows why
        except TimeoutError:
            direct_fault = f"no answer from {address} within {duration(timeout_s)}"
            tunnel_fault = f"no answer came through other nodes within {duration(timeout_s)}"
        if not is_tunnel:
            raise NoConnectionError(direct_fault)
        is_open = self._node.gossip.may_dial(member.node_id)
        direct_fault = f"cannot connect to {address}" if is_open else "the direct link is declared closed"
        raise NoConnectionError(", and ".join(filter(None, (direct_fault, tunnel_fault))))


async def _await_ready(channel: grpc.aio.Channel, timeout_s: float) -> bool:
    """Wait until a channel is connected. Return False as soon as one attempt has failed. Raises TimeoutError."""
    async with asyncio.timeout(timeout_s):
        while (state := channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
            if state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                return False
            await channel.wait_for_state_change(state)
    return True
