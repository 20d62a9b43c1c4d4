"""Members that are stopped, die with their mail, are forgotten, or exist twice: real services on loopback."""

import json
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from gossip.linkstate import ClassLoad, Load, WaitingMail
from gossip.pki.identity import Authority
from gossip.protocol.effects import Effects
from gossip.protocol.member_view import ForgetError
from gossip.status import EventKind, GossipEvent, MemberState, MemberStatus
from gossip.transport.state_file import load_state
from tests.unit.gossip.loopback_nodes import Node, running, three
from tests.waiting import LIMIT_S, until

MAIL = (WaitingMail("default", 21, 1_780_000_000),)


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[list[Node]]:
    """n1, n2 and n3, each with sessions with the others."""
    nodes = await three(tmp_path, Authority.create("test", at=datetime.now(UTC)))
    await until(lambda: all(node.members_up() == 2 and len(node.names()) == 3 for node in nodes))
    yield nodes
    for node in nodes:
        await node.service.stop()


def seen(by: Node, name: str) -> MemberStatus | None:
    return next((member for member in by.service.members() if member.name == name), None)


def state(by: Node, name: str) -> MemberState | None:
    member = seen(by, name)
    return member.state if member is not None else None


async def crash(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """As kill -9: its connections break, and it says nothing."""

    monkeypatch.setattr(node.service._machine, "leave", lambda *_: Effects())
    for stream in list(node.service._streams.by_peer.values()):
        stream.close("killed")
    await node.service.stop()


@pytest.mark.slow
async def test_a_stopped_node_has_left_and_is_not_missed(nodes: list[Node]) -> None:
    first, second, gone = nodes
    await until(lambda: first.service.stats().events.get("node-reachable", 0) >= 2)  # events lag behind the states
    await gone.service.stop()
    await until(lambda: state(first, "n3") is state(second, "n3") is MemberState.LEFT)
    assert [node.service.stats().unreachable for node in (first, second)] == [0, 0]
    await until(lambda: EventKind.NODE_LEFT.value in first.service.stats().events)
    assert EventKind.NODE_UNREACHABLE.value not in first.service.stats().events
    gone.service = gone.build()
    await gone.start()
    await until(lambda: state(first, "n3") is state(second, "n3") is MemberState.UP)


@pytest.mark.slow
async def test_a_node_that_was_drained_before_it_stopped_leaves_no_mail_behind(nodes: list[Node]) -> None:
    first, _, gone = nodes
    gone.service._find_waiting = lambda: MAIL
    gone.service.publish_load(Load(classes=(ClassLoad("default", 21, 5),)))
    await until(lambda: (member := seen(first, "n3")) is not None and member.waiting == MAIL)
    gone.service._find_waiting = tuple
    await gone.service.stop()
    await until(lambda: state(first, "n3") is MemberState.LEFT)
    member = seen(first, "n3")
    assert member is not None
    assert member.waiting == ()


@pytest.mark.slow
async def test_a_killed_node_is_unreachable(nodes: list[Node], monkeypatch: pytest.MonkeyPatch) -> None:
    await crash(nodes[2], monkeypatch)
    await until(lambda: state(nodes[0], "n3") is MemberState.UNREACHABLE)
    assert nodes[0].service.stats().unreachable == 1


@pytest.mark.slow
async def test_a_forgotten_member_is_off_all_lists_until_it_starts_again(
    nodes: list[Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, gone = nodes
    with pytest.raises(ForgetError, match="n3 is up: stop it first"):
        first.service.forget("n3")
    with pytest.raises(ForgetError, match="no member is called 'n4'"):
        first.service.forget("n4")
    await crash(gone, monkeypatch)
    await until(lambda: state(first, "n3") is state(second, "n3") is MemberState.UNREACHABLE)
    assert first.service.forget("n3").name == "n3"
    await until(lambda: state(first, "n3") is state(second, "n3") is None)
    assert [node.service.stats().unreachable for node in (first, second)] == [0, 0]
    await first.service.stop()  # the order outlives the node that was given it
    first.service = first.build()
    await first.start()
    await until(lambda: state(first, "n2") is MemberState.UP)
    assert state(first, "n3") is state(second, "n3") is None
    gone.service = gone.build()
    await gone.start()
    await until(lambda: state(first, "n3") is state(second, "n3") is MemberState.UP)


def expire_records(node: Node) -> None:
    """Change the state file of a stopped node as if the node had been off for months."""
    saved = json.loads(node.state.read_text())
    node.state.write_text(json.dumps(saved | {"records": []}))


@pytest.mark.slow
async def test_a_dead_member_and_its_mail_are_known_after_its_records_and_a_restart(
    nodes: list[Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    first, _, gone = nodes
    gone.service._find_waiting = lambda: MAIL
    gone.service.publish_load(Load())
    await until(lambda: (member := seen(first, "n3")) is not None and member.waiting == MAIL)
    await first.service.stop()
    await crash(gone, monkeypatch)
    expire_records(first)
    first.service = first.build()
    dead = seen(first, "n3")
    assert dead is not None
    assert (dead.state, dead.waiting) == (MemberState.UNREACHABLE, MAIL)
    first.service.forget("n3")
    assert seen(first, "n3") is None


@pytest.mark.slow
async def test_a_node_saves_the_order_that_another_one_was_given_at_once(
    nodes: list[Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, gone = nodes
    await crash(gone, monkeypatch)
    await until(lambda: state(first, "n3") is state(second, "n3") is MemberState.UNREACHABLE)
    second.service._save_at = float("inf")
    first.service.forget("n3")
    await until(lambda: load_state(second.state).removals)
    assert second.build().standing().forgotten == {gone.identity.node_id}


async def test_members_whose_records_have_expired_are_dialled(tmp_path: Path) -> None:
    authority = Authority.create("test", at=datetime.now(UTC))
    one, other = Node(tmp_path, authority, "n1"), Node(tmp_path, authority, "n2")
    known = {
        "name": "n2",
        "epoch": 1,
        "left": False,
        "lost_at": 1,
        "waiting": [],
        "gossip_address": await other.start(),
    }
    one.state.write_text(json.dumps({"epoch": 1, "records": [], "lost": {other.identity.node_id: known}}))
    one.service = one.build()
    await one.start()
    async with running(one, other):
        await until(lambda: state(one, "n2") is MemberState.UP)


def test_the_state_of_an_earlier_release_opens(tmp_path: Path) -> None:
    node = Node(tmp_path, Authority.create("test", at=datetime.now(UTC)), "n1")
    mail = [{"class_id": "default", "count": 21, "oldest_at": 1_780_000_000}]
    lost = {"a" * 32: {"name": "n2", "epoch": 5, "left": True, "lost_at": 1_780_000_000, "waiting": mail}}
    node.state.write_text(json.dumps({"epoch": 1, "records": [], "forgotten": [["b" * 32, 7, 9]], "lost": lost}))
    service = node.build()
    assert [(it.name, it.state, it.waiting) for it in service.members()] == [("n2", MemberState.LEFT, MAIL)]
    assert service.standing().forgotten == {"b" * 32}


@pytest.mark.slow
async def test_a_cloned_machine_is_refused_and_named_and_the_first_one_keeps_its_sessions(
    nodes: list[Node], tmp_path: Path
) -> None:
    first, second, original = nodes
    clone = Node(
        tmp_path, Authority.create("test", at=datetime.now(UTC)), "clone", join=(first.address, second.address)
    )
    events: list[GossipEvent] = []
    clone.name, clone.identity = original.name, original.identity
    clone.state.write_text(json.dumps({"epoch": int(time.time()) + 9, "records": []}))  # the original started earlier
    clone.service = clone.build()
    clone.service._on_event = events.append
    before = [list(node.sessions) for node in nodes]
    with capture_logs() as logs, pytest.MonkeyPatch.context() as patch:
        patch.setattr("gossip.transport.duplicate_identity.ALIVE_S", LIMIT_S)  # a stalled original would seem dead
        await clone.start()
        await until(lambda: (member := seen(second, "n3")) is not None and len(member.duplicate_reporters) == 2)
        await until(lambda: EventKind.DUPLICATE_IDENTITY in [event.kind for event in events])
    assert [line["event"] for line in logs if line["log_level"] == "error"] == ["gossip.duplicate_identity"]
    assert [node.sessions for node in nodes] == before
    assert clone.sessions == []
    assert (own := seen(clone, "n3")) is not None
    assert own.duplicate_reporters == (original.identity.node_id,), "its own health names it, too"
    await until(lambda: (member := seen(original, "n3")) is not None and len(member.duplicate_reporters) == 2)
    await original.service.stop()
    original.service = original.build()
    await original.start()
    await until(lambda: original.members_up() == 2)
    assert clone.sessions == [], "it did not take over meanwhile"
    await clone.service.stop()
