"""Carries the tunnels of other members, if this node's operator allows that.

A caller names only members, never an address or a port. `Dialler` finds those, and connects only where the member has
shown its certificate.
"""

import asyncio
import contextlib
import time
from collections import Counter
from functools import partial
from typing import Any, NoReturn

import grpc
import structlog

from gossip.linkstate import NodeId
from gossip.transport.grpc_log import Repeats
from gossip.transport.local_member import Gossip
from gossip.transport.tunnels.paths import FORWARDERS_MAX
from gossip.transport.tunnels.stalls import Stalls
from gossip.transport.tunnels.streams import BROKEN, HOP_S, Dialler, Stream, TunnelError, copy_both_ways, wrap_call
from smtpmesh.gossip.v1 import gossip_pb2 as pb
from smtpmesh.gossip.v1 import gossip_pb2_grpc as pb_grpc

log = structlog.get_logger()

TUNNELS_MAX = 512
"""Most tunnels that a node carries at one time. Each needs two open files."""
TUNNELS_OF_CALLER_MAX = 48
"""Most of them that one member may have opened, so that it can neither keep the others out nor fill the memory."""

Context = grpc.aio.ServicerContext[Any, Any]


class TunnelService(pb_grpc.TunnelsServicer):
    """Implements the gRPC service smtpmesh.gossip.v1.Tunnels."""

    def __init__(self, gossip: Gossip, dialler: Dialler) -> None:
        self.is_enabled = False
        """The value of `mesh.forward_calls`. Open tunnels end when it becomes False."""
        self._gossip = gossip
        self._dialler = dialler
        self._counts: Counter[NodeId] = Counter()
        self._stalls = Stalls()
        self._repeats = Repeats()

    async def Open(self, _frames: object, context: Context) -> None:  # type: ignore[override]
        """Connect the caller to the path in its first frame, confirm that with an empty frame, and copy bytes."""
        caller = await self._gossip.identify(context)
        if not self.is_enabled:
            await self._refuse(context, caller, grpc.StatusCode.PERMISSION_DENIED, "mesh.forward_calls is not set")
        if not self._gossip.is_member(caller):
            await self._refuse(context, caller, grpc.StatusCode.PERMISSION_DENIED, "the caller does not run a node")
        if self._counts[caller] >= TUNNELS_OF_CALLER_MAX or self._counts.total() >= TUNNELS_MAX:
            await self._refuse(context, caller, grpc.StatusCode.RESOURCE_EXHAUSTED, "too many tunnels are open")
        self._counts[caller] += 1
        try:
            await self._carry(context, caller, await self._read_request(context, caller))
        except TunnelError as error:
            await self._refuse(context, caller, grpc.StatusCode.FAILED_PRECONDITION, str(error))
        finally:
            self._counts -= Counter([caller])

    async def _read_request(self, context: Context, caller: NodeId) -> pb.TunnelFrame:
        request = None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HOP_S):
                request = await context.read()
        if not isinstance(request, pb.TunnelFrame) or not 0 < len(request.path) <= FORWARDERS_MAX:
            reason = f"the first frame must name 1 to {FORWARDERS_MAX} further nodes"
            await self._refuse(context, caller, grpc.StatusCode.INVALID_ARGUMENT, reason)
        return request

    async def _carry(self, context: Context, caller: NodeId, request: pb.TunnelFrame) -> None:
        """Carry one tunnel until it ends. Raises TunnelError if it cannot be opened."""
        path = tuple(map(NodeId, request.path))
        name_of = self._gossip.name_of

        def may_go_on(*ends: Stream) -> bool:
            if any(end in ends for end in self._stalls.list_excess()):
                if self._repeats.is_new((caller, path[-1], "stalled"), time.monotonic()):
                    # Event gossip.tunnel_stalled: A tunnel was closed because too many are not read at their ends.
                    log.warning("gossip.tunnel_stalled", caller=name_of(caller), peer=name_of(path[-1]))
                return False
            is_allowed = self.is_enabled and not self._gossip.is_revoked(caller)
            return is_allowed and all(map(self._dialler.find_running, path))

        await self._dialler.check_address(path[0])
        async with self._dialler.connect(path, to_authority=request.to_authority) as onward:
            if self._repeats.is_new((caller, path[-1]), time.monotonic()):
                # Event gossip.tunnel_opened: This node forwards calls from one member to another. Repeats are left out.
                log.info("gossip.tunnel_opened", caller=name_of(caller), peer=name_of(path[-1]))
            with contextlib.suppress(*BROKEN):
                await context.write(pb.TunnelFrame())
                ends = self._stalls.watch(wrap_call(context)), self._stalls.watch(onward)
                await copy_both_ways(*ends, partial(may_go_on, *ends))

    async def _refuse(self, context: Context, caller: NodeId, code: grpc.StatusCode, reason: str) -> NoReturn:
        if self._repeats.is_new((caller, code), time.monotonic()):
            # Event gossip.tunnel_refused: This node has not forwarded a member's calls. Repeats are left out.
            log.info("gossip.tunnel_refused", caller=self._gossip.name_of(caller) or caller, reason=reason)
        await context.abort(code, reason)
        raise AssertionError("abort has returned")
