"""Postfix's smtp-sink as next hop: somebody else's idea of a server that refuses, hangs up, or knows little."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from router.decision import Hop, OutcomeKind
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.testing.ports import find_port
from tests.conftest import find_command
from tests.support.parts.clients import build_client
from tests.unit.smtp_edge.core.send.jobs import ANN, BOB, codes, job
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.peer("smtp-sink")


@asynccontextmanager
async def smtp_sink(*switches: str) -> AsyncIterator[int]:
    """Its port."""
    command = find_command("smtp-sink")
    assert command is not None
    port = find_port(set())
    process = await asyncio.create_subprocess_exec(
        command, *switches, "-u", "nobody", f"127.0.0.1:{port}", "10", stderr=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(LIMIT_S):
            while not await _listens(port):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        yield port
    finally:
        process.kill()
        await process.wait()


async def _listens(port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        return False
    writer.close()
    return True


@pytest.mark.parametrize(
    ("switches", "kind", "replies"),
    [
        ((), OutcomeKind.ACCEPTED, [250, 250]),
        (("-e",), OutcomeKind.ACCEPTED, [250, 250]),
        (("-p",), OutcomeKind.ACCEPTED, [250, 250]),
        (("-L",), OutcomeKind.ACCEPTED, [250, 250]),
        (("-f", "mail"), OutcomeKind.MESSAGE_REFUSED, [500, 500]),
        (("-f", "rcpt"), OutcomeKind.MESSAGE_REFUSED, [500, 500]),
        (("-f", "data"), OutcomeKind.MESSAGE_REFUSED, [500, 500]),
        (("-f", "."), OutcomeKind.MESSAGE_REFUSED, [500, 500]),
        (("-r", "mail"), OutcomeKind.MESSAGE_REFUSED, [450, 450]),
        (("-r", "rcpt"), OutcomeKind.MESSAGE_REFUSED, [450, 450]),
        (("-r", "data"), OutcomeKind.MESSAGE_REFUSED, [450, 450]),
        (("-r", "."), OutcomeKind.MESSAGE_REFUSED, [450, 450]),
        (("-q", "connect"), OutcomeKind.CONNECT_FAILED, []),
        (("-q", "ehlo"), OutcomeKind.ACCEPTED, [250, 250]),
        (("-q", "mail"), OutcomeKind.DISCONNECTED, []),
        (("-q", "rcpt"), OutcomeKind.DISCONNECTED, []),
        (("-q", "data"), OutcomeKind.DISCONNECTED, []),
        (("-q", "."), OutcomeKind.IN_DOUBT, []),
        (("-Q", "connect"), OutcomeKind.HOP_TEMPFAIL, []),
        (("-Q", "mail"), OutcomeKind.HOP_TEMPFAIL, [421, 421]),
        (("-Q", "."), OutcomeKind.HOP_TEMPFAIL, [421, 421]),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else "",
)
async def test_smtp_sink(switches: tuple[str, ...], kind: OutcomeKind, replies: list[int]) -> None:
    client = build_client(connect_timeout_s=2, attempt_timeout_s=2)
    async with smtp_sink(*switches) as port:
        protocol = "lmtp" if "-L" in switches else "smtp"
        target = DeliveryTarget(Hop.parse("host:sink"), "127.0.0.1", port, protocol=protocol)  # type: ignore[arg-type]
        result = await send_and_wait(client, target, job(ANN, BOB))
        assert (result.kind, codes(result)) == (kind, replies)
    await client.close()
