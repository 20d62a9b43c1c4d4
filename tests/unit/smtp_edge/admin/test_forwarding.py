"""A forwarded call reaches a member that is known by name and has moved, and tells whether a silent one runs."""

from types import SimpleNamespace
from typing import Any, cast

import grpc
import pytest

from gossip.linkstate import NodeId
from gossip.status import MemberState, MemberStatus
from smtp_edge.admin.calls import forwarder as forwarding
from smtp_edge.admin.client.connection import SERVICE
from smtpmesh.admin.v1 import admin_pb2 as pb

PEER = NodeId("b" * 32)


async def serve(answer: bytes) -> tuple[grpc.aio.Server, str]:
    async def get_status(_request: bytes, _context: object) -> bytes:
        return answer

    handlers = {"GetStatus": grpc.unary_unary_rpc_method_handler(get_status)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(SERVICE, handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    return server, f"127.0.0.1:{port}"


@pytest.mark.parametrize("sign", ["a new epoch", "a closed connection"])
async def test_a_member_is_reached_at_its_new_address(sign: str, monkeypatch: pytest.MonkeyPatch) -> None:
    (old, address), (new, new_address) = await serve(b"old"), await serve(b"new")
    channels, epoch = list[grpc.aio.Channel](), 1

    def open_channel(*_: object, **_options: object) -> grpc.aio.Channel:
        """Look the name up once, as gRPC does until a connection has failed."""
        channels.append(grpc.aio.insecure_channel(address))
        return channels[-1]

    def members() -> list[MemberStatus]:
        return [MemberStatus(PEER, "b", MemberState.UP, 0, epoch=epoch, gossip_address="b.peers:7946")]

    async def find_address(_node: NodeId, advertised: str) -> str:
        return advertised

    monkeypatch.setattr(forwarding, "open_channel", open_channel)
    gossip = SimpleNamespace(
        members=members,
        find_address=find_address,
        is_reserve=lambda _node: False,
        is_distant=lambda _node: False,
        estimate_delay_s=lambda _node: 0.0,
    )
    node = SimpleNamespace(identity=SimpleNamespace(certificate_pem=b"", ca_pem=b""), gossip=gossip)
    forwarder, request = forwarding.Forwarder(cast(Any, node)), pb.ForwardRequest(node_id=PEER, method="GetStatus")
    try:
        assert [(await forwarder.forward(request, ())).response for _ in range(2)] == [b"old", b"old"]
        assert len(channels) == 1
        address = new_address
        if sign == "a new epoch":  # the old machine has vanished without closing the connection
            epoch = 2
        else:
            await old.stop(None)
            await channels[0].wait_for_state_change(grpc.ChannelConnectivity.READY)
        assert (await forwarder.forward(request, ())).response == b"new"
    finally:
        await forwarder.close()
        await old.stop(None)
        await new.stop(None)


@pytest.mark.parametrize(("later", "is_running"), [(MemberState.UNREACHABLE, False), (MemberState.REACHABLE, True)])
async def test_a_lost_neighbour_runs_only_if_other_members_go_on_reaching_it(later, is_running, monkeypatch):
    state = MemberState.REACHABLE  # the others have not yet reported that they have lost it too

    async def pass_time(_seconds):
        nonlocal state
        state = later

    async def refuse(*_):
        raise forwarding.NoConnectionError("refused")

    gossip = SimpleNamespace(
        members=lambda: [MemberStatus(PEER, "b", state, 0)],
        standing=lambda: SimpleNamespace(heard_at={PEER: 0.0}),
        may_dial=lambda _peer: True,
        explain_no_tunnel=lambda _peer: "",
    )
    monkeypatch.setattr(forwarding, "asyncio", SimpleNamespace(sleep=pass_time))
    monkeypatch.setattr(forwarding.Forwarder, "_call_while_present", refuse)
    forwarder = forwarding.Forwarder(SimpleNamespace(gossip=gossip))
    response = await forwarder.forward(pb.ForwardRequest(node_id=PEER, method="GetStatus"), ())
    assert (response.code, response.is_running) == ("UNAVAILABLE", is_running)
