"""Submits mail to a real node from an event loop, and waits for the outcome."""

import asyncio
import time
from collections.abc import Callable, Sequence

import aiosmtplib

from smtp_edge.testing.cluster import Relay

SESSIONS = 20


def connect(relay: Relay) -> aiosmtplib.SMTP:
    """A client that is to be connected."""
    return aiosmtplib.SMTP(hostname=relay.smtp[0], port=relay.smtp[1], timeout=60)


async def holds_within(condition: Callable[[], bool], limit_s: float) -> bool:
    """Wait until a condition holds, for at most `limit_s`. Return whether it holds."""
    limit = time.monotonic() + limit_s
    while not condition() and time.monotonic() < limit:  # noqa: ASYNC110  (it depends on a server's sessions)
        await asyncio.sleep(0.1)
    return condition()


async def submit(relay: Relay, pairs: Sequence[tuple[str, str]], sessions: int = SESSIONS) -> None:
    """Send a message for each (sender, recipient)."""
    left = iter(pairs)

    async def session() -> None:
        async with connect(relay) as client:
            for sender, recipient in left:
                await client.sendmail(sender, recipient, "Subject: x\r\n\r\nhello\r\n")

    await asyncio.gather(*(session() for _ in range(sessions)))
