"""Simulated SMTP clients, which submit mail to the relays at a given rate and record which messages got 250."""

import asyncio
import itertools
import random
import zlib
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass

from smtp_edge.envelope import ReceivedMessage
from smtp_edge.simulation.faults.audit import Audit
from smtp_edge.simulation.ledger import Ledger
from smtp_edge.simulation.relay import SimulatedRelay
from smtp_edge.simulation.smtp.message import build_data, build_message, read_parcels
from smtp_edge.simulation.topology import MeshError, check_number

DOMAIN = "example.org"
"""The domain of recipients, unless a load names another one."""
RATE_STEP_S = 0.1
"""The interval at which a submission rate that is given as a function of time is evaluated."""
RATE_MAX_MPS = 1_000_000.0
"""The highest submission rate that a load may have."""

Rate = float | Callable[[float], float]
"""A submission rate in messages a second: a constant, or a function of the simulated time."""


@dataclass(frozen=True, slots=True)
class ClientLoad:
    """Describes a stream of mail that simulated clients submit. Raises MeshError for impossible values."""

    relays: tuple[str, ...]
    """Clients try these relays in order, until one accepts the message."""
    rate_mps: Rate
    sender: str
    """The reverse-path of all messages. If it is empty, each message has its own."""
    recipient: str
    since: float
    until: float
    size_bytes: int
    even: bool
    """True if messages are submitted at equal intervals, False if at random times (a Poisson process)."""
    domains: int = 1
    """If more than 1, the messages go in turn to this many subdomains of the recipient's domain: d0, d1 and so on."""
    user: str = ""
    """The name with which the clients log in, if they do."""
    stranger: bool = False

    def __post_init__(self) -> None:
        if not callable(self.rate_mps):
            check_number(self.rate_mps, "rate_mps", high=RATE_MAX_MPS, above=True)
        check_number(self.size_bytes, "size_bytes")
        check_number(self.domains, "domains", 1)
        if not 0 <= self.since < self.until:
            raise MeshError(f"a load cannot last from {self.since:g} s until {self.until:g} s")
        if not self.domain:
            raise MeshError(f"{self.recipient!r} is no address")

    @property
    def domain(self) -> str:
        """The recipient's domain, or the first one if there are several."""
        return self.build_recipient(0).rpartition("@")[2].lower()

    def build_recipient(self, number: int) -> str:
        """Return the recipient of the message with this number."""
        local, at, domain = self.recipient.rpartition("@")
        return self.recipient if self.domains == 1 else f"{local}{at}d{number % self.domains}.{domain}"


class LoadGenerator:
    """Submits messages to simulated relays at the rate and during the time that a `ClientLoad` describes."""

    def __init__(
        self,
        load: ClientLoad,
        relays: Sequence[Sequence[SimulatedRelay]],
        ledger: Ledger,
        audit: Audit,
        rng: random.Random,
        *,
        now: Callable[[], float],
        spawn: Callable[[Coroutine[object, object, None]], object],
        filled_bytes_max: float,
    ) -> None:
        self._load = load
        self._relays = relays
        self._ledger = ledger
        self._rng = rng
        self._audit = audit
        self._now = now
        self._spawn = spawn
        self._data = build_data(load.size_bytes, filled_bytes_max)
        self._numbers = itertools.count()
        self._prefix = f"{load.relays[0]}-{load.domain}"

    async def run(self) -> None:
        """Submit messages until the end time of the `ClientLoad`."""
        await asyncio.sleep(max(0.0, self._load.since - self._now()))
        while True:
            await self._wait_for_next()
            if self._now() >= self._load.until:
                return
            self._ledger.offered += 1
            self._spawn(self._submit(f"{self._prefix}-{self._ledger.offered}"))

    async def _wait_for_next(self) -> None:
        """Sleep until the next message is due, which is when the integral of the rate over time has reached `due`."""
        due = 1.0 if self._load.even else self._rng.expovariate(1.0)
        if not callable(self._load.rate_mps):
            await asyncio.sleep(due / self._load.rate_mps)
            return
        while self._now() < self._load.until:
            rate_mps = self._load.rate_mps(self._now())
            check_number(rate_mps, f"the rate at {self._now():g} s", high=RATE_MAX_MPS)
            if due <= rate_mps * RATE_STEP_S:
                await asyncio.sleep(due / rate_mps)
                return
            due -= rate_mps * RATE_STEP_S
            await asyncio.sleep(RATE_STEP_S)

    async def _submit(self, name: str) -> None:
        load = self._load
        sender = load.sender or f"{name}@client.test"
        recipient = load.build_recipient(next(self._numbers))
        message = build_message(
            name, sender, [recipient], self._data, load.user, stranger=load.stranger, size_bytes=load.size_bytes
        )
        await submit(message, self._relays, self._ledger, self._audit, self._now())


async def submit(
    message: ReceivedMessage, relays: Sequence[Sequence[SimulatedRelay]], ledger: Ledger, audit: Audit, now: float
) -> None:
    """Offer a message to one relay after the other, until one accepts it or refuses it with 5yz.

    Each item of `relays` has the workers of a relay, of which any running one may get the connection.
    """
    for workers in relays:
        alive = [worker for worker in workers if worker.alive and not worker.worker.retiring]
        if not alive:
            continue
        worker = alive[zlib.crc32(message.envelope.envid.encode()) % len(alive)]
        offer = audit.record_offer(worker, message)
        reply = await worker.accept(message)
        audit.record_answer(offer, reply)
        if reply is not None and reply.positive:
            ledger.accepted[message.envelope.envid] = now
            return
        if reply is not None and not reply.transient:
            break
    audit.record_failure(read_parcels(message.envelope, message.data))
    ledger.refused += 1
