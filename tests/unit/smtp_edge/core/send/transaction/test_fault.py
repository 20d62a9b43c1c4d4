"""Whose fault a reply is, and how long a session may take."""

import asyncio

import pytest

from router.decision import HopKind, OutcomeKind
from smtp_edge.core.send.connection import connector
from smtp_edge.core.send.connection.connector import ConnectTimeouts
from smtp_edge.core.send.transaction.result import judge_refusal
from smtp_edge.reply import Reply
from tests.support.parts.clients import build_client
from tests.unit.smtp_edge.core.send.jobs import job, target
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import HANG, Script, smtp_server

HOP, MESSAGE = OutcomeKind.HOP_TEMPFAIL, OutcomeKind.MESSAGE_REFUSED
HERE = ("192.0.2.1", 25)


@pytest.mark.parametrize(
    ("stage", "code", "status", "kind"),
    [
        ("RCPT", 451, "4.3.0", HOP),  # lookup failure
        ("RCPT", 452, "4.3.1", HOP),  # disk full
        ("RCPT", 451, "4.4.1", MESSAGE),  # the recipient's own host cannot be reached
        ("MAIL", 452, "4.3.1", HOP),
        ("MAIL", 450, "4.1.8", MESSAGE),  # sender domain not found
        ("DATA", 451, "4.3.0", HOP),
        ("final dot", 451, "4.7.1", MESSAGE),  # a content filter defers
        ("final dot", 451, "", HOP),
        ("final dot", 554, "5.3.0", MESSAGE),
    ],
)
def test_a_peer_says_when_it_is_at_fault_and_an_exit_does_not(
    stage: str, code: int, status: str, kind: OutcomeKind
) -> None:
    reply = Reply(code, "text", status)
    assert judge_refusal(HopKind.PEER, reply, stage) is kind
    assert judge_refusal(HopKind.SMART_HOST, reply, stage) is MESSAGE


def test_connections_that_time_out_together_double_the_timeout_once() -> None:
    told = ConnectTimeouts(10, 300)
    told.note_session(HERE, 0.5)
    for _ in range(40):
        told.note_timeout(HERE, 2.0, accepted=True)
    assert told.allow(HERE) == 4


@pytest.mark.rfc("5321 4.5.3.2b")
def test_a_known_host_gets_a_few_usual_times_and_more_after_a_timeout() -> None:
    told = ConnectTimeouts(10)
    assert told.allow(HERE) == 10, "nothing is known of it"
    told.note_timeout(HERE)
    assert told.allow(HERE) == 10, "a timeout of a stranger says nothing of what is usual"
    told.note_session(HERE, 0.01)
    assert told.allow(HERE) == connector.ALLOWED_MIN_S
    told.note_timeout(HERE)
    assert told.allow(HERE) == 2
    for _ in range(5):
        told.note_timeout(HERE)
    assert told.allow(HERE) == 10, "never more than what is configured"
    told.note_session(HERE, 0.5)
    assert 2 < told.allow(HERE) < 10, "faster again, but slowly"
    told.note_session(HERE, 2.25)
    assert told.allow(HERE) == 9, "a slow session counts at once"


def test_the_memory_for_hosts_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connector, "ENDPOINTS_MAX", 3)
    told = ConnectTimeouts(10)
    for port in range(10):
        told.note_session(("192.0.2.1", port), 0.01)
    assert sum(told.allow(("192.0.2.1", port)) < 10 for port in range(10)) <= 3


@pytest.mark.parametrize(
    ("script", "ended"),
    [(Script(mail=HANG), True), (Script(data=HANG), True), (Script(final=HANG), False)],
    ids=["MAIL", "DATA", "final dot"],
)
async def test_when_a_hop_is_down_what_hangs_there_ends_unless_it_is_in_doubt(script: Script, ended: bool) -> None:
    client = build_client(hostname="client.test", connect_timeout_s=5, attempt_timeout_s=1.5)
    async with smtp_server(script) as server:
        hop = target(server).hop
        attempt = asyncio.create_task(send_and_wait(client, target(server), job()))
        for _ in range(100):
            await asyncio.sleep(0.01)
            if server.seen.commands and not attempt.done():
                break
        await asyncio.sleep(0.1)
        client.forget(hop)
        done, _ = await asyncio.wait([attempt], timeout=0.5)
        assert bool(done) is ended
        result = await attempt
        assert result.kind is (OutcomeKind.DISCONNECTED if ended else OutcomeKind.IN_DOUBT)
        assert ("the next hop is down" in result.reason) is ended
    await client.close()
