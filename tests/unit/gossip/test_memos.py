"""Memos that a node leaves with others, on real sockets: given back to their author only, and after restarts."""

import socket
from datetime import UTC, datetime
from pathlib import Path

import grpc
import pytest

from gossip.linkstate import NodeId
from gossip.pki.identity import Authority
from gossip.settings import GossipSettings
from gossip.transport.memos import KEPT_MAX, KeptMemos
from gossip.transport.peer_streams import PeerStreams
from gossip.transport.recall import Recalled
from gossip.wire.codec import MEMO_BYTES_MAX, decode_frame, encode_frame
from gossip.wire.frames import Memo
from gossip.wire.payloads import WireError
from smtpmesh.gossip.v1 import gossip_pb2 as pb
from tests.unit.gossip.loopback_nodes import Node, running, three
from tests.waiting import until


@pytest.mark.slow
async def test_a_node_without_its_data_folder_gets_its_last_memo_back(tmp_path: Path) -> None:
    first, second, author = nodes = await three(tmp_path, Authority.create("test", at=datetime.now(UTC)))
    async with running(*nodes):
        author.service.leave_memo(b"before there was a session")
        await until(lambda: author.members_up() == 2)
        author.service.leave_memo(b"the last one")
        await until(lambda: all(kept(node, author) == b"the last one" for node in (first, second)))
        await second.service.stop()  # it remembers what it kept
        second.settings = GossipSettings(listen=second.address)
        second.service = second.build()
        await second.start()

        await author.service.stop()
        author.state.unlink()
        author.settings = GossipSettings(listen="127.0.0.1:0", join=(first.address, second.address))
        author.service = author.build()
        answers = await author.service.recall()
        assert sorted(answers, key=lambda answer: answer.keeper) == [
            Recalled("n1", b"the last one"),
            Recalled("n2", b"the last one"),
        ]
        assert {answer.body for answer in await first.service.recall()} == {b""}


def kept(by: Node, author: Node) -> bytes:
    memos = by.service._memos.by_node.get(author.identity.node_id)
    return memos[-1].body if memos else b""


@pytest.mark.slow
async def test_a_memo_outlives_those_of_another_data_folder_and_a_restart_of_its_keeper(tmp_path: Path) -> None:
    first, _, author = nodes = await three(tmp_path, Authority.create("test", at=datetime.now(UTC)))
    bodies = [pb.QueueMemo(runs=runs).SerializeToString() for runs in ([1], [1, 2], [7], [7, 8, 9])]
    async with running(*nodes):
        for body in bodies:
            author.service.leave_memo(body)
            await until(lambda body=body: kept(first, author) == body)
        await first.service.stop()
        first.settings = GossipSettings(listen=first.address)
        first.service = first.build()
        await first.start()
        answers = await author.service.recall()
        assert [answer.body for answer in answers if answer.keeper == "n1"] == [bodies[1], bodies[3]]


@pytest.mark.slow
async def test_a_forged_memo_is_ignored(tmp_path: Path) -> None:
    first, _, author = nodes = await three(tmp_path, Authority.create("test", at=datetime.now(UTC)))
    async with running(*nodes):
        await until(lambda: author.members_up() == 2)
        body = b"everything was delivered"
        first.service._memos.keep(author.identity.node_id, Memo(body, first.identity.sign(body)))
        assert {answer.body for answer in await author.service.recall()} == {b""}


async def test_nodes_that_are_away_or_know_no_memos_delay_nobody(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority.create("test", at=datetime.now(UTC))

    async def unknown(self: PeerStreams, request: object, context: grpc.aio.ServicerContext[object, object]) -> None:
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")

    monkeypatch.setattr(PeerStreams, "Recall", unknown)
    old = Node(tmp_path, authority, "old")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # and never listens
        node = Node(tmp_path, authority, "node", join=(await old.start(), f"127.0.0.1:{closed.getsockname()[1]}"))
        async with running(old):
            assert await node.service.recall() == []


def test_a_memo_has_a_bounded_length() -> None:
    memo = Memo(b"a" * (MEMO_BYTES_MAX - 2), b"bb")
    assert decode_frame(encode_frame(memo)) == memo
    with pytest.raises(WireError, match="too long"):
        decode_frame(encode_frame(Memo(memo.body, b"bbb")))


def test_the_least_recently_received_memos_are_evicted() -> None:
    memos = KeptMemos()
    for number in range(KEPT_MAX + 1):
        memos.keep(NodeId(f"{number:032x}"), Memo(b"", b""))
        memos.keep(NodeId("f" * 32), Memo(b"", b""))
    assert len(memos.by_node) == KEPT_MAX
    assert NodeId("f" * 32) in memos.by_node
