"""Lets a test await `DeliveryClient.send`."""

import asyncio

from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.core.send.delivery_client import DeliveryClient


async def send_and_wait(client: DeliveryClient, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
    """Make one attempt and return its result, or raise the exception that it reports."""
    ended: asyncio.Queue[AttemptResult | Exception] = asyncio.Queue()
    handle = client.send(target, job, ended.put_nowait)
    try:
        outcome = await ended.get()
    finally:
        handle.cancel()
    if isinstance(outcome, Exception):
        raise outcome
    return outcome
