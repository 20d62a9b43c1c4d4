"""Simulates SMTP servers and the network links that lead to them, each with a capacity and with faults that tests can
set.
"""

import asyncio
import random
from dataclasses import dataclass, field

from router.decision import Hop
from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.core.send.transaction.result import choose_worst, find_closing
from smtp_edge.envelope import Envelope
from smtp_edge.reply import Reply
from smtp_edge.simulation.smtp.hang import Hang
from smtp_edge.simulation.traffic import Buffer, Line, sum_delays_s
from smtp_edge.testing.faults import HangStage

REPLY_SPREAD = 0.45
"""How much the reply times of a simulated smart host vary by default: 90 % are between 0.43 and 1.9 times the mean."""


@dataclass(frozen=True, slots=True)
class EnvelopeReplies:
    """The negative replies that a simulated server gives to the MAIL, RCPT and DATA commands of one transaction."""

    mail: Reply | None = None
    rcpt: tuple[Reply | None, ...] = ()
    """The refusal of each recipient, or None for one that is accepted."""
    data: Reply | None = None
    """The refusal of the DATA command, if there is one."""

    @property
    def ending(self) -> tuple[str, Reply] | None:
        """The command and the reply that end the transaction, or None if the mail data can follow."""
        if self.mail is not None:
            return "MAIL", self.mail
        refused = [reply for reply in self.rcpt if reply is not None]
        last = choose_worst(refused) if refused and len(refused) == len(self.rcpt) else find_closing(refused)
        if last is not None:
            return "RCPT", last
        return None if self.data is None else ("DATA", self.data)

    def with_final(self, reply: Reply) -> tuple[Reply, ...]:
        """Return the reply that counts for each recipient, given the reply to the final dot."""
        return tuple(refusal or reply for refusal in self.rcpt)


@dataclass(eq=False)
class ModelledServer:
    """An SMTP server: a smart host, or the listener of a relay for its peers."""

    hop: Hop
    capacity_mps: float = float("inf")
    """The messages a second that the server accepts from all clients together."""
    connection_bandwidth_mbps: float = float("inf")
    """The megabits a second that the server reads on each connection."""
    error_rate: float = 0.0
    """The share of transactions in which MAIL gets 451."""
    speed: float = 1.0
    """The factor by which the server's capacity is currently multiplied; below 1 while it is degraded."""
    reply_delay_s: float = 0.0
    """The time from the final dot to its reply, as with a slow content filter. The message is accepted at the dot."""
    reply_spread: float = 0.0
    """The standard deviation of the logarithm of the time that a message takes. With 0, all take equally long."""
    rng: random.Random = field(default_factory=lambda: random.Random(0))
    refusing: bool = False
    """True while the server refuses connections, because its process is dead and its machine still runs."""
    silent: bool = False
    """True while all packets to the server are dropped."""
    generation: int = 0
    """Counts restarts, each of which ends all connections."""
    free_at: float = 0.0
    """The time at which the server will have received the messages that are on their way."""
    transactions: dict[asyncio.Future[bool], None] = field(default_factory=dict)
    """The futures on which transactions wait for this server, as an ordered set.

    The result False breaks a connection.
    """
    hangs: list[Hang] = field(default_factory=list)
    """The rules by which the server is silent now. At each stage, the first one that a session meets is used."""
    slow_steps: tuple[Hang, ...] = ()
    """The steps for which the server always needs some time. Unlike `hangs`, they are no fault, and never end."""

    @property
    def has_hung_disk(self) -> bool:
        return False

    def draw_hang(self, stage: HangStage, client: str, envelope: Envelope | None = None) -> Hang | None:
        """Return the hang that a session of the relay `client` meets at a stage, if any."""
        for hang in (*self.hangs, *self.slow_steps):
            if hang.at == stage and hang.concerns(client, envelope) and self.rng.random() < hang.share:
                hang.on_met()
                return hang
        return None

    def vary(self, mean_s: float) -> float:
        """Return a random duration with the mean `mean_s`, distributed as `reply_spread` says."""
        spread = self.reply_spread
        return mean_s * self.rng.lognormvariate(-(spread**2) / 2, spread) if spread else mean_s

    def greet(self, client: str) -> tuple[str, Reply] | None:
        """Return the command at which a new session is refused, with the reply, or None if it is accepted."""
        return None

    def refuse_used_session(self, carried: int) -> EnvelopeReplies | None:
        """Return the refusal of a further message in a session that has carried so many, or None."""
        return None

    def answer_envelope(self, job: DeliveryJob, client: str) -> EnvelopeReplies | None:
        """Return the negative replies to MAIL and RCPT, or None if there are none."""
        return None

    async def accept(self, job: DeliveryJob, client: str) -> Reply | None:
        """Accept a message from the relay with the node id `client`.

        Returns None if the server dies before it replies.
        """
        raise NotImplementedError

    def break_connections(self) -> None:
        """Reset all connections."""
        self.generation += 1
        self.free_at = 0.0
        for waiting in list(self.transactions):
            finish(waiting, False)


@dataclass
class ModelledLink:
    """The link from one relay to one next hop."""

    latency_s: float = 0.002
    """The latency of one direction."""
    capacity_mps: float = float("inf")
    line: Line = field(default_factory=Line)
    """The line that only this link uses, for mail and second copies."""
    uplinks: tuple[Line, ...] = ()
    """The lines that it shares with other links."""
    copies_line: Line = field(default_factory=Line)
    """A further line for the calls between relays, which mail does not use."""
    buffers: tuple[Buffer, ...] = ()
    """The buffers on the way to the next hop."""
    buffers_back: tuple[Buffer, ...] = ()
    forget_idle_s: float = float("inf")
    """For how long the firewalls of both directions let a connection be idle."""
    speed: float = 1.0
    """The factor by which the link's capacity is currently multiplied; below 1 while it is degraded."""
    loss: float = 0.0
    """Share of transactions whose connection breaks before the final dot."""
    lost_replies: float = 0.0
    """The share of transactions whose connection breaks after the message was accepted, and before the reply."""
    blocked: bool = False
    refuses: bool = False
    """True if the block refuses connections, and False if it drops their packets."""
    missing: bool = False
    """True if the relay can never reach this next hop. Unlike a block, this is not undone by `heal`."""
    is_firewalled: bool = False
    """True if the link is missing, and the relay has to find that out by itself."""
    free_at: float = 0.0
    """The time at which the link will have carried the messages that are on it."""
    taken: int = 0
    """The number of messages that the next hop has accepted."""
    stalled: dict[asyncio.Future[bool], None] = field(default_factory=dict)
    """The transactions that wait for a block or a silence to end. The result True resumes one, and False ends it."""

    @property
    def lines(self) -> tuple[Line, ...]:
        """The lines that mail has to pass."""
        return self.line, *self.uplinks

    @property
    def is_wide(self) -> bool:
        """Whether the link has a buffer or a firewall that forgets."""
        return bool(self.buffers) or self.forget_idle_s < float("inf")

    @property
    def queued_outward_s(self) -> float:
        """The time that a packet to the next hop now spends in buffers."""
        return sum_delays_s(self.buffers) if self.buffers else 0.0

    @property
    def queued_back_s(self) -> float:
        return sum_delays_s(self.buffers_back) if self.buffers else 0.0

    @property
    def queued_s(self) -> float:
        """The time that buffers now add to a round trip."""
        return self.queued_outward_s + self.queued_back_s if self.buffers else 0.0

    @property
    def outward_s(self) -> float:
        return self.latency_s + self.queued_outward_s

    @property
    def round_trip_s(self) -> float:
        return 2 * self.latency_s + self.queued_s

    def note_line(self, line: Line, *, is_opposite: bool = False) -> None:
        """Take on the buffers and the firewall of a line of this link, or of the link in the opposite direction."""
        self.forget_idle_s = min(self.forget_idle_s, line.forget_idle_s)
        if line.buffer is None or line.buffer_back is None:
            return
        outward, back = (line.buffer_back, line.buffer) if is_opposite else (line.buffer, line.buffer_back)
        if outward not in self.buffers:
            self.buffers += (outward,)
            self.buffers_back += (back,)

    @property
    def closed(self) -> bool:
        """True while no packets pass over the link."""
        return self.blocked or self.missing

    def unblock(self) -> None:
        """End a block. Packets pass again when their senders retransmit them."""
        self.blocked = False
        self.refuses = False
        self.retransmit()

    def retransmit(self) -> None:
        """Wake the transactions that are stalled because this link dropped their packets, so that they try again."""
        for waiting in list(self.stalled):
            finish(waiting, True)


def finish(waiting: asyncio.Future[bool], goes_on: bool) -> None:
    """Wake a simulated transaction that waits on this future, unless it was woken already.

    It continues if `goes_on` is True, and otherwise loses its connection.
    """
    if not waiting.done():
        waiting.set_result(goes_on)
