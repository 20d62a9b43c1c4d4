"""At each entrance of a real node, exactly those get in whom the model admits."""

import asyncio
from contextlib import closing, suppress
from itertools import product

import grpc
import pytest

from gossip.transport.client import SILENCE_OPTIONS
from smtp_edge.config.sections.listeners import AccessSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.core.receive.policy.access_rules import AccessRules, AccessStage, ClientFacts
from smtpmesh.admin.v1 import admin_pb2 as pb
from smtpmesh.admin.v1.admin_pb2_grpc import AdminStub, ForwardingStub
from tests.models import node_model
from tests.models.configurations import CLIENTS, DOORS, QUESTIONS, RECIPIENTS, SENDERS, draw_configuration, find_telling
from tests.models.histories import Dice, histories
from tests.models.node_model import Configuration
from tests.models.real_node import ADMIN, RealNode, prepare_node, run_peer
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.usefixtures("check_every_password")
CALLS = [it.name for it in pb.DESCRIPTOR.services_by_name["Admin"].methods if not it.server_streaming]
CHANGES = [name for name in CALLS if not name.startswith(("Get", "List", "Explain", "Search", "Why", "WhatIf"))]
HTTP2_OPENING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex("000000 04 00 00000000 000000 04 01 00000000")
"""The preface, empty settings, and the acknowledgement of the server's settings."""
OPEN = {
    "operators": ["sue", "id of tom", "elder", "expired", "stranger"],
    "file ca.crt": ["old", "new"],
    "peers": "change",
}


async def reload(real: RealNode, config: Configuration) -> None:
    real.configure(config)
    assert (await real.node.reloader.reload("sue")).mistakes == ()


@pytest.mark.quick
@histories(1, steps=5)
async def test_clients_and_providers_get_in_as_the_model_says(history: list[Dice]) -> None:
    async with prepare_node(draw_configuration(history[0])) as real, real.running():
        for dice in history:
            config = draw_configuration(dice)
            await reload(real, config)
            questions = [*find_telling(config, draw_configuration(dice), dice), *dice.sample(QUESTIONS["submit"], 25)]
            await real.compare(config, [*(it for it in questions if it[0] == "submit"), *QUESTIONS["post"]])


@pytest.mark.slow
async def test_a_login_makes_only_its_own_session_lenient() -> None:
    config = draw_configuration(Dice(1)) | {"file staff": ["ann:first"], "file accounts": {}, "drained": False}
    sessions = product(("127.0.0.1", "127.0.0.9"), ("", "ann:first", ""))
    async with prepare_node(config) as real, real.running():
        await real.compare(config, [("is_lenient", *session) for session in sessions])


@pytest.mark.slow
@histories(1, steps=100)
def test_a_rule_decides_only_when_the_session_knows_all_its_conditions(history: list[Dice]) -> None:
    """Without a node, many more rules can be tried. Those with tables are left out."""
    values = {"client": CLIENTS, "user": ("", "ann", "bob"), "sender": SENDERS, "recipient": RECIPIENTS}
    known_counts = {AccessStage.CONNECT: 1, AccessStage.HELO: 1, AccessStage.MAIL: 3, AccessStage.RCPT: 4}
    for dice in history:
        drawn = draw_configuration(dice)
        config = {key: None if "cidr:" in str(rule) else rule for key, rule in drawn.items() if key.startswith("rule")}
        tables = [{"action": action, **conditions} for action, conditions in filter(None, config.values())]
        door = dice.choice(DOORS)
        rules = AccessRules([parse_section(AccessSettings, table) for table in tables], door)
        for _ in range(10):
            facts = [(name, dice.choice(items)) for name, items in values.items()]
            refusals = [rules.decide(ClientFacts(**dict(facts[:count])), at) for at, count in known_counts.items()]
            assert any(refusals) != node_model.passes_rules(config, dict(facts, listener=door)), (config, door, facts)


async def compare_calls(real: RealNode, config: Configuration) -> None:
    """Try each caller at each entrance. Whatever `peer` may not do is also tried with every call of the service."""
    await reload(real, config)
    await real.compare(config, QUESTIONS["call"])
    for entrance in ("admin", "gossip"):
        for name in CALLS:
            if not node_model.call(config, entrance, "peer", name in CHANGES):
                assert (name, await real.invoke(entrance, "peer", ADMIN + name)) == (name, "PERMISSION_DENIED")


@pytest.mark.slow
async def test_rights_follow_joining_removal_revocation_and_the_retirement_of_an_authority() -> None:
    config = draw_configuration(Dice(1)) | OPEN
    async with prepare_node(config) as real, real.running():
        await compare_calls(real, config)
        async with run_peer(real):
            for peers in ("none", "read", "change"):
                await compare_calls(real, config | {"nodes": ["peer"], "peers": peers})
            for caller in ("sue", "peer"):
                request = pb.ForwardRequest(
                    node_id=real.identities["peer"].node_id, method="UndrainNode", timeout_s=LIMIT_S
                )
                forwarded = await ForwardingStub(real.connect("admin", caller)).Forward(request)
                assert forwarded.code == ("" if node_model.call(config, "admin", caller, True) else "PERMISSION_DENIED")
        await AdminStub(real.connect("socket", "sue")).ForgetNode(pb.ForgetNodeRequest(name="peer"))
        await compare_calls(real, config)
        await compare_calls(real, config | {"revoked": ["peer", "tom"], "file ca.crt": ["new"]})


@pytest.mark.slow
async def test_a_stream_of_events_ends_with_the_rights_of_its_caller() -> None:
    config = draw_configuration(Dice(1)) | OPEN
    async with prepare_node(config) as real, real.running(), asyncio.timeout(LIMIT_S):
        streams = [AdminStub(real.connect("admin", it)).WatchEvents(pb.WatchEventsRequest()) for it in ("sue", "elder")]
        for stream in streams:
            await stream.initial_metadata()
        await reload(real, config | {"revoked": ["sue"], "file ca.crt": ["new"]})
        real.node.events.close()
        for stream in streams:
            with pytest.raises(grpc.aio.AioRpcError, match="not a member"):
                _ = [event async for event in stream]


@pytest.mark.slow
@pytest.mark.parametrize("option", SILENCE_OPTIONS)
async def test_only_ports_close_a_silent_connection(option: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SILENCE_OPTIONS, option, 200)
    async with prepare_node(draw_configuration(Dice(1))) as real, real.running(), asyncio.timeout(LIMIT_S):
        context = real.identities["sue"].client_context()
        context.set_alpn_protocols(["h2"])
        tls = {"ssl": context, "server_hostname": ""} if "idle" in option else {}
        local = real.connect("socket", "sue")
        await AdminStub(local).GetStatus(pb.GetStatusRequest())
        for address in ("admin", "gossip"):
            reader, writer = await asyncio.open_connection("127.0.0.1", real.get_port(address), **tls)
            with closing(writer), suppress(ConnectionError):
                writer.write(HTTP2_OPENING if tls else b"")
                await reader.read()
        assert local.get_state() is grpc.ChannelConnectivity.READY
