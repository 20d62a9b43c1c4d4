"""Describes a small cluster as users have it: its providers, its mail and its faults. `str()` of each is for people."""

import enum
import random
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

NODES = "abc"
COMMON_SENDER = "noreply"
TAGGED_SENDER = "news+reader{}=news.test"
"""A sender with an address of its own for each message (VERP)."""
TEXT_BYTES = (2000, 20_000)
"""The bounds on the size of a message without an attachment."""
Tier = Literal["equal", "costlier", "backup"]
Preset = Literal["plain", "ses", "m365"]
Chooser = Literal["route", "table", "sink"]
Firewall = Literal["drops", "refuses"]


class Habit(enum.StrEnum):
    """Something that a provider always does, and of which the nodes are not told."""

    SLOW_TAIL = "answers 2 % of the final dots after 8 or 25 s"
    SLOW_EHLO = "needs 4 s for EHLO"
    SLOW_RCPT = "needs 3 s for RCPT"
    SHORT_SESSIONS = "takes 10 messages in a session"
    RATE_BY_SECOND = "takes 1 message a second"
    RATE_BY_MINUTE = "takes 30 messages a minute"
    RATE_BY_RECIPIENTS = "takes 4 recipients a second"
    STRICT = "refuses the invoices for a doubled header field"
    FILTERS_SPAM = "refuses the offers as spam"
    REFUSES_SENDER = "refuses the sender of the news"
    REFUSES_DOMAIN = "refuses the domain of the news"
    SLOW_DOMAIN = "leaves RCPT unanswered for the domain of the news"
    CANNOT_PARSE = "refuses the news in unknown words"
    DEFERS_SOME = "defers three messages in ten"
    HANGS_SOME = "hangs at RCPT for one message in five"
    CATCHES_SOME = "hangs after the dot for one message in five"
    LOSES_REPLIES = "loses one final reply in five"
    DEFERS_GONE = "defers a tenth of the addresses of the news"


REFUSED_STREAMS = {
    Habit.STRICT: "invoices",
    Habit.FILTERS_SPAM: "offers",
    Habit.REFUSES_SENDER: "news",
    Habit.REFUSES_DOMAIN: "news",
    Habit.SLOW_DOMAIN: "news",
    Habit.CANNOT_PARSE: "news",
}
HIDDEN_RATES = {
    Habit.RATE_BY_SECOND: "1/second",
    Habit.RATE_BY_MINUTE: "30/minute",
    Habit.RATE_BY_RECIPIENTS: "4 recipients/second",
}


@dataclass(frozen=True)
class Cap:
    """A limit beyond which a provider refuses mail with 550, in unknown words. At RCPT, it counts recipients."""

    count: int
    period_s: float
    stage: str
    is_rolling: bool = False

    def __str__(self) -> str:
        return (
            f"a {'rolling' if self.is_rolling else 'fixed'} cap of {self.count} in {self.period_s:g} s at {self.stage}"
        )


@dataclass(frozen=True)
class Provider:
    name: str
    tier: Tier = "equal"
    preset: Preset = "plain"
    rate: str = ""
    """A limit that the nodes have in their configuration, beside those of the preset."""
    reply_s: float = 0.1
    habits: tuple[Habit, ...] = ()
    nodes: str = NODES
    """The nodes that have this provider, as far as the cluster has them."""
    is_default: bool = True
    """Whether the default route has the provider."""
    is_direct: bool = False
    """Whether it stands for the MX hosts of the mail's only domain. The other providers are then its fallbacks."""
    cap: Cap | None = None

    def __str__(self) -> str:
        parts = [self.tier, self.preset, self.rate, f"replies in {self.reply_s:g} s", *self.habits]
        if self.cap:
            parts.append(str(self.cap))
        if self.nodes != NODES:
            parts.append(f"only at {self.nodes}")
        if self.is_direct:
            parts.append("as MX hosts")
        if not self.is_default:
            parts.append("not in the default route")
        return f"provider {self.name}: {', '.join(filter(None, parts))}"

    def refuses(self, stream: Stream) -> bool:
        return any(REFUSED_STREAMS.get(habit) == stream.name for habit in self.habits)


@dataclass(frozen=True)
class Stream:
    """Mail of one kind. The `codes` have high priority. It is the same mail if only its providers differ."""

    name: Literal["shop", "codes", "invoices", "offers", "staff", "news"]
    rate_mps: float
    since: float
    until: float
    nodes: str = NODES
    """The nodes to which the clients submit in turn, as far as the cluster has them."""
    recipients: int = 1
    via: tuple[str, ...] = field(default=(), compare=False)
    """The providers that `chooser` names for this mail. Without any, it has those of the default route."""
    chooser: Chooser = "route"
    sender: str = ""
    """The local part of the sender, if it is not the usual one. `{}` stands for the number of the message."""

    def __str__(self) -> str:
        parts = [f"{self.rate_mps:g} a second from {self.since:g} to {self.until:g} s"]
        if self.nodes != NODES:
            parts.append(f"only at {self.nodes}")
        if self.recipients > 1:
            parts.append(f"to {self.recipients} recipients")
        if self.sender:
            parts.append(f"from {self.sender}")
        if self.via:
            parts.append(f"by a {self.chooser} to {' '.join(self.via)}")
        return f"mail {self.name}: {', '.join(parts)}"

    @property
    def own_domain(self) -> str:
        """The domain by which routes and providers select this mail, or an empty string if it shares some."""
        return f"{self.name}.test" if self.via or self.name in ("codes", "news") else ""


class Trouble(enum.StrEnum):
    """What goes wrong for a while with a provider, or with a node."""

    DOWN = "refuses connections"
    SILENT = "drops all packets"
    HANGS = "hangs"
    SLOW = "needs 15 s for each message"
    DEFERS = "defers all mail"
    PAUSED = "has paused the account"
    UNEXPLAINED = "refuses all mail in unknown words"
    WRONG_LOGIN = "refuses the login"
    CUT_OFF = "cannot be reached"
    DEAD_NODE = "is dead"


@dataclass(frozen=True)
class Fault:
    trouble: Trouble
    since: float
    until: float
    provider: str = ""
    node: str = ""
    """The node that is dead, or that cannot reach the provider."""
    stage: str = ""
    """The step at which the provider hangs."""
    stays_dead: bool = False
    """Whether the sessions that hang get no answer even when the provider has recovered."""

    def __str__(self) -> str:
        parts = [self.provider or f"node {self.node}", self.trouble]
        if self.stage:
            parts.append(f"at {self.stage}")
        if self.provider and self.node:
            parts.append(f"from node {self.node}")
        parts.append(f"from {self.since:g} to {self.until:g} s")
        if self.stays_dead:
            parts.append("and those sessions stay dead")
        return f"fault: {' '.join(parts)}"


class Change(enum.StrEnum):
    """How the waiting mail of a node gets to another process."""

    RESTART = "is stopped and started"
    KILL = "is killed and started"
    TAKEOVER = "dies, and a keeper takes its mail over"
    HAND_OVER = "is drained"


@dataclass(frozen=True)
class Interruption:
    change: Change
    node: str
    at: float
    down_s: float = 12
    """The time until the node is started again, if it is."""

    def __str__(self) -> str:
        return f"at {self.at:g} s, node {self.node} {self.change}"


class BusyTime(NamedTuple):
    """A time in which other people use the uplink of a node, or in which it has less bandwidth."""

    node: str
    since: int
    until: int
    bandwidth_share: float
    other_uploads: int
    other_downloads: int

    def __str__(self) -> str:
        others = f"{self.other_uploads} other uploads and {self.other_downloads} downloads"
        return (
            f"from {self.since} s to {self.until} s, {self.node} has {self.bandwidth_share:.0%} of its uplink, {others}"
        )


@dataclass(frozen=True)
class Lines:
    """The bandwidths of a cluster, and the sizes of its mail."""

    uplinks_mbps: tuple[float, ...]
    """From each node to all providers together."""
    peers_mbps: float
    """From each node to each other one."""
    attachment_bytes: int
    attachment_share: float
    """The part of the mail that has an attachment, apart from codes and news."""
    buffer_s: float = 0.0
    """The buffer of each line. With one, sockets have buffers too, and firewalls forget idle connections."""
    busy_times: tuple[BusyTime, ...] = ()

    def __str__(self) -> str:
        uplinks = ", ".join(f"{mbps:g}" for mbps in self.uplinks_mbps)
        attachments = f"{self.attachment_share:.0%} of the mail has {self.attachment_bytes // 1000} kB"
        text = f"lines: {uplinks} Mbit/s to the providers, {self.peers_mbps:g} between nodes; {attachments}"
        buffers = [f"buffers of {self.buffer_s:g} s"] if self.buffer_s else []
        return "; ".join([text, *buffers, *map(str, self.busy_times)])

    def draw_size_bytes(self, message: Message) -> int:
        """Return the size of a message, which is the same in all set-ups that have its stream."""
        rng = random.Random(f"size {message.stream.name} {message.at}")
        if message.stream.name not in ("codes", "news") and rng.random() < self.attachment_share:
            return self.attachment_bytes
        return rng.randint(*TEXT_BYTES)


class Message(NamedTuple):
    """One message. It is the same in all set-ups that have its stream."""

    at: float
    stream: Stream
    number: int


@dataclass(frozen=True)
class Setup:
    nodes: str
    providers: tuple[Provider, ...]
    streams: tuple[Stream, ...]
    faults: tuple[Fault, ...] = ()
    has_one_sender: bool = False
    """Whether all mail but the news has the same sender. Otherwise each stream has its own."""
    interruptions: tuple[Interruption, ...] = ()
    firewall: Firewall | None = None
    """With a firewall, all nodes have all providers but reach only their own, and each reaches only its neighbours."""
    lines: Lines | None = None
    """Without them, bytes take no time."""
    reserve: str = ""
    """The two nodes whose link is a reserve, if any. A firewall leaves that link open."""

    def describe(self) -> list[str]:
        senders = "one sender" if self.has_one_sender else "several senders"
        parts = (*self.providers, *self.streams, *self.faults, *self.interruptions, *filter(None, [self.lines]))
        row = f" in a row, behind a firewall that {self.firewall}" if self.firewall else ""
        reserve = [f"a reserve between {' and '.join(self.reserve)}"] if self.reserve else []
        return [f"nodes: {self.nodes}{row}", *reserve, *map(str, parts), senders]

    def list_messages(self, seed: int) -> list[Message]:
        """Return all mail in the order in which clients submit it, at random times."""
        messages = []
        for stream in self.streams:
            rng = random.Random(f"{seed} {stream.name} {stream.since}")
            count = max(1, round(stream.rate_mps * (stream.until - stream.since)))
            times = sorted(rng.uniform(stream.since, stream.until) for _ in range(count))
            messages += [Message(at, stream, number) for number, at in enumerate(times)]
        return sorted(messages, key=lambda message: message.at)

    def find_node(self, message: Message) -> str:
        """Return the node to which the client first offers a message."""
        nodes = [node for node in message.stream.nodes if node in self.nodes] or self.nodes
        return nodes[message.number % len(nodes)]

    def name_sender(self, message: Message) -> str:
        stream = message.stream
        usual = COMMON_SENDER if self.has_one_sender and stream.name != "news" else stream.name
        return f"{stream.sender.format(message.number) or usual}@client.test"

    def list_providers(self, stream: Stream) -> list[Provider]:
        """Return the providers that the configuration allows for some mail."""
        if stream.via:
            return [provider for provider in self.providers if provider.name in stream.via]
        return [provider for provider in self.providers if provider.is_default]
