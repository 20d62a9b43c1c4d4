"""What a modelled client connects to: servers with a capacity and faults, and the links that lead there."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from router.decision import Hop
from smtp_edge.client.attempt import DeliveryJob
from smtp_edge.client.transaction.result import choose_worst, find_closing
from smtp_edge.reply import Reply

CONNECTIONS_MAX = 20


@dataclass(frozen=True, slots=True)
class EnvelopeReplies:
    """Negative replies before the mail data."""

    mail: Reply | None = None
    rcpt: tuple[Reply | None, ...] = ()
    """One for each recipient; None = accepted."""

    @property
    def ending(self) -> tuple[str, Reply] | None:
        """Command and reply that end the transaction here; None if the mail data can follow."""
        if self.mail is not None:
            return "MAIL", self.mail
        refused = [reply for reply in self.rcpt if reply is not None]
        last = choose_worst(refused) if refused and len(refused) == len(self.rcpt) else find_closing(refused)
        return None if last is None else ("RCPT", last)

    def with_final(self, reply: Reply) -> tuple[Reply, ...]:
        """The reply that counts for each recipient, with that to the final dot."""
        return tuple(refusal or reply for refusal in self.rcpt)


@dataclass(eq=False)
class ModelledServer:
    """An SMTP server: a smart host, or the listener of a relay for its peers."""

    hop: Hop
    capacity_mps: float = float("inf")
    """Messages per second that it takes from all clients together."""
    connections_max: int = CONNECTIONS_MAX
    """That one relay opens to it."""
    error_rate: float = 0.0
    """Share of transactions that it answers 451 to MAIL."""
    speed: float = 1.0
    """Current factor on its capacity."""
    reply_delay_s: float = 0.0
    """From the final dot to its reply, as with a slow content filter. The message is taken at the dot."""
    refusing: bool = False
    """The process is dead and its machine is not: connections are refused."""
    silent: bool = False
    """Packets to it are dropped."""
    generation: int = 0
    """Counts restarts, each of which ends all connections."""
    free_at: float = 0.0
    """When it has worked off the messages that it is receiving."""
    transactions: dict[asyncio.Future[bool], None] = field(default_factory=dict)
    """What waits for it now: False breaks the connection."""

    def greet(self) -> Reply | None:
        """The negative greeting of a new connection; None = 220."""
        return None

    def answer_envelope(self, job: DeliveryJob) -> EnvelopeReplies | None:
        """The negative replies to MAIL and RCPT; None = all are accepted."""
        return None

    async def accept(self, job: DeliveryJob, client: str) -> Reply | None:
        """Take a message from a client (its node id) at the final dot; None if the server died before its reply."""
        raise NotImplementedError

    def break_connections(self) -> None:
        """Reset all connections."""
        self.generation += 1
        self.free_at = 0.0
        for waiting in list(self.transactions):
            finish(waiting, False)


@dataclass
class ModelledLink:
    """From one relay to one next hop."""

    latency_s: float = 0.002
    """One direction."""
    capacity_mps: float = float("inf")
    speed: float = 1.0
    """Current factor on its capacity."""
    loss: float = 0.0
    """Share of transactions whose connection breaks before the final dot."""
    lost_replies: float = 0.0
    """Share of transactions whose connection breaks after it, when the message was accepted."""
    blocked: bool = False
    missing: bool = False
    """There is no such link, and `heal` makes none."""
    free_at: float = 0.0
    """When it has carried the messages that it is carrying."""
    taken: int = 0
    """Messages that were accepted at its end."""
    stalled: dict[asyncio.Future[bool], None] = field(default_factory=dict)
    """Transactions that wait for the end of a block, or for a silent server: True goes on, False ends them."""

    @property
    def closed(self) -> bool:
        """Nothing passes now."""
        return self.blocked or self.missing

    def unblock(self) -> None:
        """Packets pass again, when the senders' retransmission timers send them again."""
        self.blocked = False
        self.retransmit()

    def retransmit(self) -> None:
        """Let stalled transactions try again."""
        for waiting in list(self.stalled):
            finish(waiting, True)


def finish(waiting: asyncio.Future[bool], goes_on: bool) -> None:
    """Wake a transaction up, unless something else did."""
    if not waiting.done():
        waiting.set_result(goes_on)
