"""A lane is a route with two providers of its own, its own mail, and the record of what became of each message."""

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.bench.lab.gray.provider import Provider


class Span(NamedTuple):
    """When a fault began and ended, in monotonic seconds."""

    began: float
    ended: float


@dataclass
class Message:
    """What the client and the providers saw of one message."""

    offered_at: float
    accepted: bool = False
    taken_at: float = 0.0
    takers: list[Provider] = field(default_factory=list)

    def compute_delay_s(self, since: float = 0.0) -> float:
        """Return the time until a provider took the message, or until now. Time before `since` does not count."""
        return max(0.0, (self.taken_at or time.monotonic()) - max(self.offered_at, since))


@dataclass(eq=False)
class Lane:
    """The route for the domain `NAME.example`."""

    name: str
    rng: random.Random
    second_keys: str = ""
    """Further keys in the section of the second provider."""
    inner: bool = False
    """Whether the first node reaches the providers only through the other nodes."""
    providers: list[Provider] = field(default_factory=list)
    messages: dict[str, Message] = field(default_factory=dict)
    """The messages by recipient."""

    def record(self, recipient: str, provider: Provider) -> None:
        message = self.messages[recipient]
        message.taken_at = message.taken_at or time.monotonic()
        message.takers.append(provider)

    def list_offered(self, span: Span) -> list[Message]:
        return [message for message in self.messages.values() if span.began <= message.offered_at < span.ended]

    def count_missing(self) -> int:
        return sum(not message.takers for message in self.messages.values())

    async def offer(self, ports: Sequence[int], gap_s: float, duration_s: float, *, even: bool = False) -> None:
        """Offer a message every `gap_s`: at random times to a random port, or evenly and in turn."""
        due = time.monotonic()
        end = due + duration_s
        turns = itertools.cycle(ports)
        async with asyncio.TaskGroup() as clients:
            while due < end:
                clients.create_task(self._send(next(turns) if even else self.rng.choice(ports)))
                due += gap_s if even else self.rng.expovariate(1 / gap_s)
                await asyncio.sleep(min(due, end) - time.monotonic())

    async def _send(self, port: int) -> None:
        recipient = f"m{len(self.messages)}@{self.name}.example"
        self.messages[recipient] = Message(time.monotonic())
        text = f"From: app@example.org\r\nMessage-ID: <{recipient}>\r\nSubject: code\r\n\r\n123456\r\n."
        envelope = ("MAIL FROM:<app@example.org>", f"RCPT TO:<{recipient}>")
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(writer):
            for command in ("HELO app.example.org", *envelope, "DATA", text, "QUIT"):
                if not (await asyncio.wait_for(reader.readline(), 120)).startswith((b"2", b"3")):
                    return
                writer.write(f"{command}\r\n".encode())
        self.messages[recipient].accepted = True


async def wait_delivered(lanes: Sequence[Lane], limit_s: float) -> bool:
    """Wait until providers have all mail of the lanes. Return False if that takes longer than the limit."""
    end = time.monotonic() + limit_s
    while any(lane.count_missing() for lane in lanes):
        if time.monotonic() >= end:
            return False
        await asyncio.sleep(0.1)
    return True
