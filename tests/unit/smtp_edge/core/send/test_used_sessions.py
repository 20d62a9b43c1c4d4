"""A host that ends a session's allowance with a 4yz reply gets the message in a new session."""

import pytest

from router.decision import Hop, HopKind
from smtp_edge.core.send.attempt import DeliveryTarget
from tests.unit.smtp_edge.core.send.jobs import codes, job, target
from tests.unit.smtp_edge.core.send.mx_lab import DOMAIN, TWO, lab
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import Script, smtp_servers

USED_UP = {"mail": "452 4.5.3 Too many recipients: Too many messages sent", "data": "452 4.4.5 No more"}


@pytest.mark.parametrize("is_mx", [False, True])
@pytest.mark.parametrize("command", USED_UP)
async def test_the_message_goes_on_in_a_new_session(command, is_mx):
    async with smtp_servers(Script()) as (server,), lab(TWO, server.port) as made:
        where = DeliveryTarget(Hop(HopKind.MX, DOMAIN), DOMAIN, made.port) if is_mx else target(server)
        await send_and_wait(made.client, where, job())
        setattr(server.script, command, USED_UP[command])
        server.script = Script()  # for new sessions
        results = [await send_and_wait(made.client, where, job()) for _ in range(2)]
    assert ([*map(codes, results)], server.seen.connections) == ([[250], [250]], 2)


@pytest.mark.parametrize(("code", "expected"), [(454, [250, 250, 454]), (452, [250, 250, 250])])
async def test_a_reply_is_believed_if_an_earlier_session_has_carried_more_before_it(code, expected):
    async with smtp_servers(Script()) as (server,), lab(TWO, server.port) as made:
        results = []
        for count in (3, 2, 1):  # each new session has carried the refused message too
            for _ in range(count):
                await send_and_wait(made.client, target(server), job())
            server.script.mail = f"{code} Maximum sending rate exceeded"
            server.script = Script()
            results += codes(await send_and_wait(made.client, target(server), job()))
    assert results == expected
