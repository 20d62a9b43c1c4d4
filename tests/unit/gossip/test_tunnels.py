"""Calls between real gossip services that have no direct link, through those that forward them."""

import asyncio
import contextlib
import dataclasses
import os
import socket
from datetime import UTC, datetime

import grpc
import pytest

from gossip.linkstate import NodeInfo
from gossip.pki.identity import Authority, Identity
from gossip.protocol import peer_sessions
from gossip.protocol.advertised import round_up_trip
from gossip.settings import ABSTRACT_SCHEME
from gossip.status import MemberState
from gossip.transport.client import open_channel
from gossip.transport.tunnels import entrances, service, stalls, streams
from gossip.transport.tunnels.paths import Network
from smtpmesh.gossip.v1 import gossip_pb2 as pb
from smtpmesh.gossip.v1 import gossip_pb2_grpc as pb_grpc
from tests.unit.gossip.loopback_nodes import Node, running
from tests.waiting import LIMIT_S, until

RUNNING = (MemberState.SELF, MemberState.UP, MemberState.REACHABLE)


@pytest.fixture
def authority():
    return Authority.create("test", at=datetime.now(UTC))


def publish(node, **changes):
    node.info = dataclasses.replace(node.info, **changes)
    node.service.publish_info(node.info)


def read_info(node, other):
    return next((item.info for item in node.service.snapshot().nodes if item.node_id == other.identity.node_id), None)


async def await_infos(nodes):
    await until(lambda: all(read_info(node, other) == other.info for node in nodes for other in nodes))
    await until(lambda: all(item.state in RUNNING for node in nodes for item in node.service.members()))


def offer_whoami(node):
    """Let a node answer a call with the name in the caller's certificate."""

    async def whoami(_request, context):
        return node.service.name_of(await node.service.identify(context)).encode()

    handler = grpc.method_handlers_generic_handler("Test", {"Who": grpc.unary_unary_rpc_method_handler(whoami)})
    node.service._add_calls = lambda server: server.add_generic_rpc_handlers([handler])


@contextlib.asynccontextmanager
async def open_chain(folder, authority, count=3, *, forwards=True, authority_port=0):
    """Start nodes of which each dials only those beside it. The inner ones forward calls."""
    nodes = []
    names = [f"n{number}" for number in range(count)]
    for number, name in enumerate(names):
        node = Node(folder, authority, name, join=(nodes[-1].address,) if nodes else ())
        node.settings = dataclasses.replace(node.settings, authority_port=authority_port)
        node.settings = dataclasses.replace(node.settings, forward_calls=forwards and 0 < number < count - 1)
        node.service = node.build()
        offer_whoami(node)
        node.address = await node.service.start()
        distant = tuple(other for index, other in enumerate(names) if abs(index - number) > 1)
        node.info = NodeInfo(name, node.address, "127.0.0.1:1", no_direct_link=distant)
        publish(node, forwards_calls=node.settings.forward_calls)
        nodes.append(node)
    async with running(*nodes):
        await await_infos(nodes)
        yield nodes


async def ask_who(caller, target):
    node_id = target.identity.node_id
    address = await caller.service.find_address(node_id, target.address)
    async with caller.service.open_channel(node_id, address) as channel:
        return await channel.unary_unary("/Test/Who")(b"", timeout=LIMIT_S)


async def open_tunnel(channel, *path, **keys):
    call = pb_grpc.TunnelsStub(channel).Open()
    with contextlib.suppress(*streams.BROKEN):
        await call.write(pb.TunnelFrame(path=path, **keys))
    await call.read()
    return call


async def find_refusal(identity, middle, *path):
    async with open_channel(identity, middle.identity.node_id, middle.address) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as refusal:
            await open_tunnel(channel, *path)
    return refusal.value.code().name, refusal.value.details()


async def await_end(call):
    async with asyncio.timeout(LIMIT_S):
        while await call.read() is not grpc.aio.EOF:
            pass


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 5])
async def test_the_target_sees_the_certificate_of_the_caller(tmp_path, authority, count):
    async with open_chain(tmp_path, authority, count) as nodes:
        assert await ask_who(nodes[0], nodes[-1]) == b"n0"
        assert nodes[0].service.is_distant(nodes[-1].identity.node_id)
        assert not nodes[0].service.is_distant(nodes[1].identity.node_id)


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3])
async def test_an_idle_channel_dials_again_for_its_next_call(tmp_path, authority, monkeypatch, count):
    monkeypatch.setattr("gossip.transport.client.IDLE_S", 1)
    async with open_chain(tmp_path, authority, count) as (first, *_, last):
        node_id = last.identity.node_id
        address = await first.service.find_address(node_id, last.address)
        async with first.service.open_channel(node_id, address) as channel:
            who = channel.unary_unary("/Test/Who")
            assert await who(b"", timeout=LIMIT_S) == b"n0"
            await until(lambda: channel.get_state() is grpc.ChannelConnectivity.IDLE, limit_s=30)
            assert await who(b"", timeout=LIMIT_S) == b"n0"


@pytest.mark.slow
async def test_a_tunnel_is_used_only_after_a_direct_dial_has_failed(tmp_path, authority):
    async with open_chain(tmp_path, authority) as (first, middle, last):
        publish(first, no_direct_link=())
        node_id = last.identity.node_id
        assert await first.service.find_address(node_id, last.address) == last.address
        # Behind address translation, another server may answer there.
        assert (await first.service.find_address(node_id, middle.address)).startswith(ABSTRACT_SCHEME)


@pytest.mark.slow
async def test_calls_take_a_reserve_only_until_another_way_appears(tmp_path, authority, monkeypatch):
    monkeypatch.setattr(streams, "REVIEW_S", 0.02)
    async with open_chain(tmp_path, authority) as (first, middle, last):
        publish(middle, forwards_calls=False)
        publish(first, no_direct_link=())
        publish(last, no_direct_link=(), reserves=("n0",))
        node_id = last.identity.node_id
        await await_infos([first, middle, last])
        await until(lambda: first.service.calls_pass_reserve(node_id))
        address = await first.service.find_address(node_id, last.address)
        async with first.service.open_channel(node_id, address) as channel:
            assert await channel.unary_unary("/Test/Who")(b"", timeout=LIMIT_S) == b"n0"
            assert first.service._entrances._targets[node_id].path == (node_id,)
            publish(middle, forwards_calls=True)
            await until(lambda: channel.get_state() is not grpc.ChannelConnectivity.READY)
        assert await ask_who(first, last) == b"n0"
        assert first.service._entrances._targets[node_id].path == (middle.identity.node_id, node_id)
        assert not first.service.calls_pass_reserve(node_id)


@pytest.mark.slow
@pytest.mark.parametrize("has_failed_before", [False, True])
async def test_calls_wait_for_a_full_line_rather_than_take_a_reserve(
    tmp_path, authority, monkeypatch, has_failed_before
):
    monkeypatch.setattr(entrances, "DIRECT_S", -LIMIT_S)  # no dial is quick enough
    monkeypatch.setattr(entrances, "FULL_LINE_S", LIMIT_S)
    async with open_chain(tmp_path, authority) as (first, middle, last):
        publish(first, no_direct_link=())
        publish(last, no_direct_link=())
        node_id = last.identity.node_id
        await await_infos([first, middle, last])
        await until(lambda: first.service.has_session(node_id))
        if has_failed_before:
            assert (await first.service.find_address(node_id, last.address)).startswith(ABSTRACT_SCHEME)
        publish(middle, reserves=("n0",))
        await await_infos([first, middle, last])
        assert await first.service.find_address(node_id, last.address) == last.address
        assert not first.service.is_distant(node_id)


@pytest.mark.slow
async def test_calls_stop_waiting_for_a_line_that_loses_its_session(tmp_path, authority, monkeypatch):
    monkeypatch.setattr(entrances, "DIRECT_S", 0)
    monkeypatch.setattr(entrances, "FULL_LINE_S", 2 * LIMIT_S)
    has_session = True

    async def dial_cut_line(*_arguments):
        nonlocal has_session
        has_session = False
        await asyncio.Event().wait()

    async with open_chain(tmp_path, authority) as (first, _, last):
        publish(first, no_direct_link=())
        monkeypatch.setattr(Network, "has_only_reserves_beside", lambda *_arguments: has_session)
        monkeypatch.setattr(streams.Dialler, "locate", dial_cut_line)
        async with asyncio.timeout(LIMIT_S):
            address = await first.service.find_address(last.identity.node_id, last.address)
        assert address.startswith(ABSTRACT_SCHEME)


@pytest.mark.slow
async def test_a_memo_passes_a_reserve_only_when_that_is_needed(tmp_path, authority):
    async with open_chain(tmp_path, authority) as (first, middle, last):
        publish(first, no_direct_link=())
        publish(last, no_direct_link=(), reserves=("n0",))
        node_id = last.identity.node_id
        await until(lambda: first.service.has_session(node_id) and node_id not in first.service.peers())
        first.service.leave_memo(b"")
        assert first.service.stats().frames_sent["memo"] == 1
        publish(middle, reserves=("n0",))
        await until(lambda: last.service.find_memos(first.identity.node_id) == [b""])


@pytest.mark.slow
async def test_without_the_key_nothing_is_forwarded_and_the_node_is_named(tmp_path, authority):
    async with open_chain(tmp_path, authority, forwards=False) as (first, middle, last):
        refusal = await find_refusal(first.identity, middle, last.identity.node_id)
        assert refusal == ("PERMISSION_DENIED", "mesh.forward_calls is not set")
        with pytest.raises(grpc.aio.AioRpcError):
            await ask_who(first, last)
        assert first.service.explain_no_tunnel(last.identity.node_id) == "mesh.forward_calls is not set at n1"


@pytest.mark.slow
async def test_a_node_that_begins_to_forward_gets_a_fixed_window_and_keeps_its_sessions(tmp_path, authority):
    async with open_chain(tmp_path, authority, forwards=False) as nodes:
        first, middle, last = nodes
        machine = middle.service._machine
        await until(lambda: len(machine.peers()) == 2)
        sessions = [id(machine.session(peer)) for peer in machine.peers()]
        publish(middle, forwards_calls=True)
        await until(lambda: middle.service._listener._has_fixed_window)
        await await_infos(nodes)
        assert await ask_who(first, last) == b"n0"
        assert [id(machine.session(peer)) for peer in machine.peers()] == sessions


@pytest.mark.slow
async def test_only_a_running_member_gets_a_tunnel_and_only_to_a_member(tmp_path, authority):
    async with open_chain(tmp_path, authority) as (first, middle, last):
        target = last.identity.node_id
        program = Identity(authority.certificate_pem, *authority.issue("program", at=datetime.now(UTC)))
        assert await find_refusal(program, middle, target) == ("PERMISSION_DENIED", "the caller does not run a node")
        for other in (program.node_id, middle.identity.node_id, last.address):
            refusal = await find_refusal(first.identity, middle, other)
            assert refusal == ("FAILED_PRECONDITION", "the next node is not a running member")
        for path in ([], [target] * 4):
            assert (await find_refusal(first.identity, middle, *path))[0] == "INVALID_ARGUMENT"


@pytest.mark.slow
async def test_a_member_whose_certificate_is_revoked_gets_no_tunnel(tmp_path, authority):
    async with open_chain(tmp_path, authority) as (first, middle, last):
        assert await ask_who(first, last) == b"n0"
        middle.identity.apply_revocation(authority.revoke(first.identity.node_id, at=datetime.now(UTC), reason="lost"))
        code, _ = await find_refusal(first.identity, middle, last.identity.node_id)
        assert code == "UNAUTHENTICATED"


@pytest.mark.slow
async def test_a_member_cannot_lead_a_tunnel_to_another_server_by_advertising_its_address(tmp_path, authority):
    async with (
        open_chain(tmp_path, authority) as nodes,
        await asyncio.start_server(lambda _reader, writer: writer.close(), "127.0.0.1", 0) as other,
    ):
        first, middle, last = nodes
        publish(last, gossip_address=f"127.0.0.1:{other.sockets[0].getsockname()[1]}")
        await await_infos(nodes)
        refusal = await find_refusal(first.identity, middle, last.identity.node_id)
        assert refusal == ("FAILED_PRECONDITION", "cannot connect to n2")


@pytest.mark.slow
@pytest.mark.parametrize("bound", ["TUNNELS_MAX", "TUNNELS_OF_CALLER_MAX"])
async def test_the_number_of_tunnels_is_bounded(tmp_path, authority, monkeypatch, bound):
    monkeypatch.setattr(service, bound, 2)
    async with (
        open_chain(tmp_path, authority) as (first, middle, last),
        open_channel(first.identity, middle.identity.node_id, middle.address) as channel,
    ):
        target = last.identity.node_id
        calls = [await open_tunnel(channel, target) for _ in range(2)]
        assert await find_refusal(first.identity, middle, target) == ("RESOURCE_EXHAUSTED", "too many tunnels are open")
        await calls[0].done_writing()
        await await_end(calls[0])
        assert await ask_who(first, last) == b"n0"


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["idle", "switched off", "revoked"])
async def test_an_open_tunnel_ends(tmp_path, authority, monkeypatch, cause):
    monkeypatch.setattr(streams, "REVIEW_S", 0.02)
    async with (
        await asyncio.start_server(wait_for_close, "127.0.0.1", 0) as server,
        open_chain(tmp_path, authority, authority_port=server.sockets[0].getsockname()[1]) as (first, middle, last),
        open_channel(first.identity, middle.identity.node_id, middle.address) as channel,
    ):
        call = await open_tunnel(channel, last.identity.node_id, to_authority=True)
        if cause == "idle":
            monkeypatch.setattr(streams, "IDLE_MAX_S", 0.05)
        elif cause == "switched off":
            publish(middle, forwards_calls=False)
        else:
            revocation = authority.revoke(first.identity.node_id, at=datetime.now(UTC))
            middle.service.revoke([(revocation.encode(), authority.sign_revocation(revocation))])
            assert (await find_refusal(first.identity, middle, last.identity.node_id))[0] == "UNAUTHENTICATED"
        await await_end(call)


@pytest.mark.slow
async def test_a_tunnel_ends_when_a_link_on_its_path_loses_its_session(tmp_path, authority, monkeypatch):
    monkeypatch.setattr(streams, "REVIEW_S", 0.02)
    async with open_chain(tmp_path, authority) as (first, middle, last):
        node_id = last.identity.node_id
        entrances = first.service._entrances
        await until(lambda: entrances._dialler.read_network().follows_sessions((middle.identity.node_id, node_id)))
        address = await first.service.find_address(node_id, last.address)
        async with first.service.open_channel(node_id, address) as channel:
            await channel.unary_unary("/Test/Who")(b"", timeout=LIMIT_S)
            monkeypatch.setattr(Network, "follows_sessions", lambda *_: False)
            await until(lambda: channel.get_state() is not grpc.ChannelConnectivity.READY)


async def wait_for_close(reader, writer):
    writer.write(b"authority")
    with contextlib.closing(writer), contextlib.suppress(OSError):
        await reader.read()


@pytest.mark.slow
@pytest.mark.parametrize(("is_own", "greeting"), [(True, b"authority"), (False, b"")])
async def test_an_entrance_leads_to_the_authority_only_for_the_nodes_own_process(
    tmp_path, authority, monkeypatch, is_own, greeting
):
    async with (
        await asyncio.start_server(wait_for_close, "127.0.0.1", 0) as server,
        open_chain(tmp_path, authority, authority_port=server.sockets[0].getsockname()[1]) as (first, _, _),
    ):
        ((address, name),) = (await first.service.list_authority_tunnels()).items()
        with monkeypatch.context() as patch:
            if not is_own:
                patch.setattr(os, "getpid", os.getppid)
            reader, writer = await asyncio.open_unix_connection(f"\0{address.removeprefix(ABSTRACT_SCHEME)}")
            with contextlib.closing(writer):
                assert (name, await reader.read(100)) == ("n2", greeting)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["unix:{path}", "unix:7946", "unix-abstract:7946", "localhost:{path}"])
async def test_an_advertised_address_is_never_a_unix_socket(tmp_path, authority, monkeypatch, form):
    monkeypatch.chdir(tmp_path)
    connections = []

    def accept(_reader, writer):
        connections.append(writer)
        writer.close()

    async with (
        open_chain(tmp_path, authority, 4) as (first, second, third, last),
        await asyncio.start_unix_server(accept, "\x007946" if "abstract" in form else "7946"),
    ):
        publish(third, gossip_address=form.format(path=tmp_path / "7946"))
        await await_infos([second, third])
        for path in ([third], [third, last]):
            code, _ = await find_refusal(first.identity, second, *(node.identity.node_id for node in path))
            assert code == "FAILED_PRECONDITION"
    assert connections == []


@pytest.mark.slow
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "0.0.0.0", "[::ffff:127.0.0.1]", "2130706433"])
async def test_a_tunnel_leads_to_loopback_only_at_a_node_that_advertises_loopback(tmp_path, authority, host):
    async with open_chain(tmp_path, authority) as (first, middle, last):
        publish(middle, gossip_address="192.0.2.1:7946")
        publish(last, gossip_address=f"{host}:{last.address.rpartition(':')[2]}")
        await await_infos([middle, last])
        refusal = await find_refusal(first.identity, middle, last.identity.node_id)
        assert refusal == ("FAILED_PRECONDITION", "n2 advertises a loopback address")


@pytest.mark.slow
async def test_the_tunnels_that_have_stalled_longest_are_closed(tmp_path, authority, monkeypatch):
    monkeypatch.setattr(streams, "REVIEW_S", 0.02)
    monkeypatch.setattr(stalls, "STALLS_MAX", 1)

    async def fill(call):
        with contextlib.suppress(*streams.BROKEN):
            for _ in range(1000):
                await call.write(pb.TunnelFrame(chunk=bytes(streams.CHUNK_BYTES)))
            pytest.fail("the tunnel has taken 65 MB that nobody reads")

    with socket.create_server(("127.0.0.1", 0)) as deaf:
        async with (
            open_chain(tmp_path, authority, authority_port=deaf.getsockname()[1]) as (first, middle, last),
            open_channel(first.identity, middle.identity.node_id, middle.address) as channel,
        ):
            calls = [await open_tunnel(channel, last.identity.node_id, to_authority=True) for _ in range(3)]
            writers = [asyncio.create_task(fill(call)) for call in calls]
            await until(lambda: sum(writer.done() for writer in writers) == 2)
            assert await ask_who(first, last) == b"n0"
            assert [writer.result() for writer in writers if writer.done()] == [None, None]
            for writer in writers:
                writer.cancel()


@pytest.mark.slow
async def test_a_frame_that_no_node_would_write_ends_the_tunnel(tmp_path, authority):
    async with (
        await asyncio.start_server(wait_for_close, "127.0.0.1", 0) as server,
        open_chain(tmp_path, authority, authority_port=server.sockets[0].getsockname()[1]) as (first, middle, last),
        open_channel(first.identity, middle.identity.node_id, middle.address) as channel,
    ):
        call = await open_tunnel(channel, last.identity.node_id, to_authority=True)
        await call.write(pb.TunnelFrame(chunk=bytes(streams.CHUNK_BYTES + 1)))
        await await_end(call)


@pytest.mark.slow
async def test_a_caller_learns_the_round_trips_of_links_that_are_not_its_own(tmp_path, authority, monkeypatch):
    async with open_chain(tmp_path, authority) as (first, middle, last):
        node_id = last.identity.node_id
        monkeypatch.setattr(peer_sessions, "round_up_trip", lambda *_: 1000)
        await until(lambda: first.service.estimate_delay_s(node_id) >= 8)
        assert first.service.estimate_delay_s(middle.identity.node_id) < first.service.estimate_delay_s(node_id)


@pytest.mark.parametrize(
    ("measured_ms", "advertised_ms", "result_ms"),
    [
        (3, 0, 0),
        (24, 0, 0),
        (200, 0, 250),
        (240, 250, 250),
        (100, 250, 250),
        (260, 250, 325),
        (40, 250, 50),
        (3, 50, 0),
    ],
)
def test_jitter_does_not_change_the_advertised_round_trip(measured_ms, advertised_ms, result_ms):
    assert round_up_trip(measured_ms, advertised_ms) == result_ms


@pytest.mark.parametrize(
    ("path", "delay_s"), [("b", 2), ("bc", 2), ("bcz", 6), ("z", 4), ("zbzb", 16), ("z" + "bz" * 9, 30)]
)
def test_a_call_gets_time_for_each_link_and_an_unknown_link_counts_like_the_longest(path, delay_s):
    network = build_network(["ab", "bc", "cz"], "bc")
    network = dataclasses.replace(network, round_trips_s={frozenset("ab"): 0.25, frozenset("cz"): 0.5})
    assert network.estimate_delay_s(tuple(path)) == delay_s


def build_network(links, forwarders, closed=()):
    names = {name for link in links for name in link}
    infos = {name: NodeInfo(name, "", "", forwards_calls=name in forwarders) for name in names}
    infos["a"] = dataclasses.replace(infos["a"], no_direct_link=tuple(closed))
    sessions = {name: {other for link in links if name in link for other in link} - {name} for name in names}
    return Network("a", infos, sessions)


@pytest.mark.parametrize(
    ("links", "reserves", "ways", "regular"),
    [
        ("ab bz az", "z", ["bz", "z"], ["bz"]),
        ("ab bz az", "b", ["bz"], ["z"]),
        ("ab bz ac cd dz", "b", ["cdz", "cz", "cbz"], ["cdz"]),
    ],
)
def test_paths_over_reserves_come_last(links, reserves, ways, regular):
    network = build_network(links.split(), "bcd")
    network.infos["a"] = dataclasses.replace(network.infos["a"], reserves=tuple(reserves))
    assert ["".join(path) for path in network.list_ways("z")] == ways
    assert ["".join(path) for path in network.list_regular("z")] == regular


@pytest.mark.parametrize(
    ("links", "forwarders", "closed", "paths", "obstacles"),
    [
        ("ab bz", "", "", [], ["b"]),
        ("ab bz ac cz", "c", "", ["cz"], []),
        ("ab bz ac cz", "bc", "b", ["cz", "cbz"], []),
        ("ab bc cz", "bc", "", ["bcz", "bz"], []),
        ("ab bc cz", "b", "", ["bz"], ["c"]),
        ("ab bc cd de ez", "bcde", "cde", ["bz", "bcz", "bez"], []),
    ],
)
def test_paths_follow_sessions_first_and_pass_only_nodes_that_forward(links, forwarders, closed, paths, obstacles):
    network = build_network(links.split(), forwarders, closed)
    assert (["".join(path) for path in network.list_paths("z")], network.list_obstacles("z")) == (paths, obstacles)
