"""Simulates what a smart host does with a message after its 250: it delivers it, delays it, or swallows it.

Only canaries really go on, to the relays that are their MX hosts. For other mail, the ledger notes the fault.
"""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Coroutine, Sequence

from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.envelope import Client, ReceivedMessage
from smtp_edge.reply import Reply

TRANSIT_S = 0.5
"""The usual time from a host's 250 until it delivers a canary."""
RETRY_S = 60.0
"""While no relay takes a canary, its host tries again at this interval."""
TRIES_MAX = 60
"""How often a host tries to deliver a canary."""

Accept = Callable[[ReceivedMessage], Awaitable[Reply | None]]


class Onward:
    """The deliveries of all smart hosts. `list_mx` returns the listeners of the relays that a host can reach."""

    def __init__(
        self,
        rng: random.Random,
        spawn: Callable[[Coroutine[None, None, None]], object],
        list_mx: Callable[[str], Sequence[Accept]],
    ) -> None:
        self._rng = rng
        self._spawn = spawn
        self._list_mx = list_mx
        self.swallows: dict[str, float] = {}
        """The share of its mail that each host swallows."""
        self.delays: dict[str, tuple[float, float]] = {}
        """The share of its mail that each host delivers late, and the delay in seconds."""

    def draw_delay_s(self, host: str) -> float:
        """Return by how much a host delays the next message. The result is infinite if it swallows the message."""
        if host in self.swallows and self._rng.random() < self.swallows[host]:
            return math.inf
        share, delay_s = self.delays.get(host, (0.0, 0.0))
        return delay_s if share and self._rng.random() < share else 0.0

    def forward(self, host: str, job: DeliveryJob, delay_s: float) -> None:
        """Deliver a canary to one of its MX hosts after a delay."""
        if delay_s < math.inf:
            client = Client("198.51.100.1", helo=f"{host}.test", protocol="ESMTP", listener="smtp")
            self._spawn(self._forward(host, ReceivedMessage(client, job.envelope, job.data, stranger=True), delay_s))

    async def _forward(self, host: str, message: ReceivedMessage, delay_s: float) -> None:
        """Offer a canary to the reachable relays in random order, and retry until one of them gives a final reply."""
        await asyncio.sleep(TRANSIT_S + delay_s)
        for _ in range(TRIES_MAX):
            listeners = self._list_mx(host)
            for accept in self._rng.sample(listeners, len(listeners)):
                if (reply := await accept(message)) is not None and not reply.transient:
                    return
            await asyncio.sleep(RETRY_S)
