"""The API for sinks: the class to derive from, what its events are given, and what they may answer.

A *sink* is a class whose async methods are named after events; the keyword arguments of its constructor are its
settings. A *binding* (`[[sink]]` in the configuration) says when the sink is asked: its rule, priority, time limit, and
what a failure means. A sink overrides the events that it needs and no others.

    class Static(Sink):
        '''Sends everything through one smart host.'''

        def __init__(self, host: str) -> None:
            self.host = host

        async def route(self, delivery: RouteRequest) -> Route:
            return Route((NextHop(f"host:{self.host}"),))

    before the 250    connect helo auth mail rcpt command data
    after it          expand originate route deliver
    notifications     outcome link disconnect

The first answer that is not None wins. The mesh's own router is an ordinary `route` sink, asked last.

Everything that a sink needs can be imported from here; other modules of smtpmesh may change without notice. The manual
is `docs/sinks.md`, the test kit `smtp_edge.sinks.testing`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from smtp_edge.config.networks import Networks
from smtp_edge.envelope import BodyType, Client, Envelope, Forwarded, Notify, Recipient, verp_tag
from smtp_edge.queue.errors import StoreError
from smtp_edge.queue.spool import MailDataLost
from smtp_edge.reply import Reply
from smtp_edge.sinks.loop_watchdog import offload
from smtp_edge.sinks.message.delivery import Delivery
from smtp_edge.sinks.message.message import Headers, Message
from smtp_edge.sinks.message.protection import ProtectedError, Protection, Signed

if TYPE_CHECKING:
    from router.planning.graph_copy import MeshGraph

__all__ = [
    "Accept",
    "Avoid",
    "Become",
    "BodyType",
    "Client",
    "Command",
    "Delivery",
    "DeliveryOutcome",
    "Discard",
    "Disconnect",
    "Envelope",
    "Expansion",
    "Forwarded",
    "Headers",
    "LinkOutcome",
    "Mail",
    "MailDataLost",
    "Message",
    "Networks",
    "NextHop",
    "NodeServices",
    "Notify",
    "ProtectedError",
    "Protection",
    "Quarantine",
    "RankedHop",
    "Recipient",
    "Reject",
    "Reply",
    "Route",
    "RouteRequest",
    "Signed",
    "Sink",
    "StoreError",
    "TempFail",
    "Unreachable",
    "Verb",
    "Verdict",
    "offload",
    "verp_tag",
]

BEFORE_250 = ("connect", "helo", "auth", "mail", "rcpt", "command", "data")
AFTER_250 = ("expand", "originate", "route", "deliver")
REPORTS = ("outcome", "link", "disconnect")
EVENTS = BEFORE_250 + AFTER_250 + REPORTS
PRIORITY_DEFAULT = 24575
PRIORITY_MAX = 32767


# -- verdicts ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Accept:
    """A sink's answer that lets the event pass, so that no further sink is asked about it."""


@dataclass(frozen=True, slots=True)
class Reject:
    """A permanent refusal. Raises ValueError for a code that is not 5yz or a status that does not match it."""

    text: str
    code: int = 550
    status: str = "5.7.1"

    def __post_init__(self) -> None:
        _check(self.code, self.text, self.status, "5")

    @property
    def reply(self) -> Reply:
        """The SMTP reply."""
        return Reply(self.code, self.text, self.status)


@dataclass(frozen=True, slots=True)
class TempFail:
    """A temporary refusal. Raises ValueError for a code that is not 4yz or a status that does not match it."""

    text: str
    code: int = 451
    status: str = "4.3.0"

    def __post_init__(self) -> None:
        _check(self.code, self.text, self.status, "4")

    @property
    def reply(self) -> Reply:
        """The SMTP reply."""
        return Reply(self.code, self.text, self.status)


@dataclass(frozen=True, slots=True)
class Discard:
    """Answer 250 and drop the message."""


@dataclass(frozen=True, slots=True)
class Quarantine:
    """Accept the message and hold it until an operator decides."""

    reason: str


@dataclass(frozen=True, slots=True)
class Disconnect:
    """Answer 421 and close the connection."""

    text: str = "closing connection"

    @property
    def reply(self) -> Reply:
        """The SMTP reply."""
        return Reply(421, self.text, "4.7.0")


Verdict = Accept | Reject | TempFail | Discard | Quarantine | Disconnect


def _check(code: int, text: str, status: str, family: str) -> None:
    if str(code)[0] != family:
        raise ValueError(f"code {code} is not {family}yz")
    if any(character in text for character in "\r\n"):
        raise ValueError("a verdict's text is one line")
    Reply(code, text, status)


# -- what events are given ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Verb:
    """An SMTP command that a sink answers (`Sink.verbs`)."""

    name: str
    """The command word, of at most 12 upper-case letters and digits."""
    keyword: str = ""
    """The verb's line in the EHLO reply. If empty, the command is not advertised."""
    argument_max: int = 512
    """Longest argument in octets; a longer one gets 501."""
    hello_first: bool = True
    """If True, the command gets 503 before EHLO or HELO."""
    in_transaction: bool = False
    """If False, the command gets 503 between MAIL and the end of the message."""
    peers_only: bool = False
    """If True, only authenticated relays of this cluster may use the command, and other clients do not see it.

    If False, the command is offered only to clients that are not relays of the cluster.
    """
    origins: Networks | None = None
    """The networks from which clients may use the command, or None for all clients.

    The address of the connection decides, even if XCLIENT has since named another client.
    """


@dataclass(frozen=True, slots=True)
class Command:
    """One use of a sink's verb. Commands that the client pipelined after it wait for the answer."""

    verb: str
    """The command word in upper case."""
    argument: str
    client: Client


@dataclass(frozen=True, slots=True)
class Become:
    """Answer to a command: the session continues as that of another client (XCLIENT, XFORWARD)."""

    client: Client
    reply: Reply
    anew: bool = True
    """If True, the session starts again: the reply is a greeting, and the client has to send EHLO."""


@dataclass(frozen=True, slots=True)
class RankedHop:
    """A next hop as the mesh's router sees it for one delivery (`RouteRequest.ranking`)."""

    hop: str
    """The id of the next hop: `peer:NODE_ID`, `host:NAME` or `mx:DOMAIN`."""
    label: str = ""
    """The name of the smart host or relay, for display."""
    tags: tuple[str, ...] = ()
    """`tags` of the smart host or relay in the configuration."""
    weight: float = 0.0
    """The fraction of this destination's mail that the router plans to send through the hop, from 0 to 1."""
    free: bool = True
    """True if the router would use the hop now: it is up, has a free connection, and leads to the destination."""
    reason: str = ""
    """Why the router chose the hop or not, for display."""
    cost: int = 0
    """The `cost` that the operator has configured for the smart host."""
    reliability: float = 1.0
    """Share of attempts that ended in a final 2yz reply, 0 to 1."""
    latency_s: float | None = None
    """Time from MAIL to the final reply; None if not measured yet."""
    backlog: int = 0
    """For a peer, the number of messages for this destination that wait in its queue. 0 for a smart host."""


def _unranked(_request: RouteRequest) -> tuple[RankedHop, ...]:
    return ()


def _build_lone_relay(request: RouteRequest) -> MeshGraph:
    """Build a routing graph that has only this relay and no links.

    `RouteRequest.graph` returns it if no router supplied the request, as in tests.
    """
    from router.planning.graph_copy import build_read_only  # networkx is slow to import, and most sinks do not need it

    relay = {"name": "test", "kind": "relay", "zone": "default", "tags": (), "transit": True}
    attributes = {"source": "peer:test", "class_id": request.class_id, "database_root": ""}
    return build_read_only({"peer:test": relay}, {}, attributes)


@dataclass(frozen=True, slots=True)
class RouteRequest:
    """A delivery that needs a next hop now."""

    queue_id: str
    sender: str
    """Reverse-path; empty for the null reverse-path."""
    recipients: tuple[Recipient, ...]
    class_id: str
    """Name of the `[[route]]` that the recipients match, or `mx:DOMAIN` where that route delivers by MX."""
    size_bytes: int
    trace: tuple[str, ...]
    """Node ids of the relays that had the message before, oldest first."""
    attempts: int
    """Number of earlier attempts."""
    avoid: tuple[str, ...] = ()
    """Hop ids that failed for this delivery a moment ago."""
    prefer: str = ""
    """Hop id of an in-doubt transfer (the connection was lost before the final reply), to be tried first; empty if
    none."""
    hand_over: bool = False
    """True if only another relay (`peer:...`) may take the delivery now.

    That is the case when this relay is draining and passes on mail whose next attempt is not due yet.
    """
    user: str = ""
    """Who authenticated to submit the message. Empty if nobody did, and at relays that got it from another relay."""
    refused_by: tuple[str, ...] = ()
    """Hop ids of exits that refused this delivery a moment ago, for a reason that another exit may not share."""
    rank: Callable[[RouteRequest], tuple[RankedHop, ...]] = field(default=_unranked, repr=False, compare=False)
    """The function that computes the result of `ranking`, the list of next hops. Tests may replace it."""
    graph_of: Callable[[RouteRequest], MeshGraph] = field(default=_build_lone_relay, repr=False, compare=False)
    """The function that computes the result of `graph`, the routing graph. Tests may replace it."""

    def graph(self) -> MeshGraph:
        """Return a read-only `networkx.DiGraph` of the links that may carry mail of this class now.

        Nodes are hop ids, and `graph.graph["source"]` is this relay. Measurements are up to a second old.
        `docs/routing.md` lists the attributes.
        """
        return self.graph_of(self)

    def ranking(self) -> tuple[RankedHop, ...]:
        """Return every next hop of this relay, the router's own choice first. Takes a fraction of a millisecond."""
        return self.rank(self)


@dataclass(frozen=True, slots=True)
class NextHop:
    """One next hop with its weight among the alternatives."""

    hop: str
    """`peer:NODE_ID`, `host:NAME` (a `[[smart_host]]`) or `mx:DOMAIN`."""
    weight: float = 1.0
    """Used in a `weighted` route. A hop of weight 0 is taken only if no other hop can take the mail."""


@dataclass(frozen=True, slots=True)
class Route:
    """Next hops for a delivery, which goes to the first one that has a free connection.

    If none has one, the sinks are asked again later. Raises ValueError for a `weighted` route with a negative or
    infinite weight.
    """

    hops: tuple[NextHop, ...]
    """The next hops in order of preference, the best first."""
    weighted: bool = False
    """If True, the hops are tried in a random order that is drawn for each delivery.

    A hop of weight 3 comes first three times as often as one of weight 1.
    """

    def __post_init__(self) -> None:
        if self.weighted and not all(0 <= hop.weight < float("inf") for hop in self.hops):
            raise ValueError("the weight of a hop is a number from 0")


@dataclass(frozen=True, slots=True)
class Avoid:
    """A `route` sink's answer that excludes some next hops and leaves the choice to the next sink.

    Raises ValueError for an invalid hop id.
    """

    hops: tuple[str, ...]
    """The ids of the next hops to exclude, such as `host:NAME`."""

    def __post_init__(self) -> None:
        for hop in self.hops:
            kind, _, name = hop.partition(":")
            if kind not in ("peer", "host", "mx") or not name:
                raise ValueError(f"{hop!r} is not a hop id such as host:uplink-1")


@dataclass(frozen=True, slots=True)
class Unreachable:
    """There is no next hop: the delivery waits, without counting an attempt, or bounces."""

    reason: str
    for_good: bool = False
    """If True, the message is bounced now. Otherwise it waits for a next hop."""
    status: str = "5.4.4"
    """Enhanced status code of the bounce."""
    retry_in_s: float | None = None
    """Seconds until the sinks are asked again.

    With None, until a connection becomes free or a link or backlog changes.
    """
    whole_class: bool = False
    """If True, the answer also applies now to all mail with the same `class_id`, `trace`, `avoid`, `refused_by` and
    `prefer`, so that the sink is not asked about each message."""


@dataclass(frozen=True, slots=True)
class Mail:
    """A message that a sink sends."""

    sender: str
    """Reverse-path; empty for the null reverse-path."""
    recipients: tuple[Recipient, ...]
    content: bytes
    """The whole message: header, empty line and body, with CRLF line ends and without dot-stuffing."""
    verp: bool = False
    """If True, each recipient gets its own reverse-path (VERP): `local+user=domain@sender-domain`.

    If that local part would exceed 64 octets or need quoting, `sender` is used unchanged.
    """
    verp_key: str = ""
    """A secret key that makes VERP reverse-paths impossible to guess, so that bounces cannot be forged.

    With `verp`, the reverse-path is then `local+TAG@sender-domain`, where TAG is `verp_tag(verp_key, recipient)`. The
    sender's local part may have up to 47 octets.
    """


@dataclass(frozen=True, slots=True)
class Expansion:
    """An `expand` sink's answer: the recipients and further messages that replace one recipient.

    All of them are queued in one transaction, or none. An empty expansion consumes the message, which suits a command
    to a mailing list, for example.
    """

    recipients: tuple[Recipient, ...] = ()
    """The new recipients, who get the message with the sink's edits. Each is expanded again, so aliases may be
    nested."""
    sender: str | None = None
    """Reverse-path of the new recipients' copies. With None it is unchanged, and bounces go to the original sender."""
    verp: bool = False
    """Give each recipient a reverse-path of its own, as `Mail.verp` does. Needs a `sender`."""
    verp_key: str = ""
    """Key for reverse-paths that cannot be guessed; see `Mail.verp_key`."""
    also: tuple[Mail, ...] = ()
    """Further messages that are queued together with the expansion, such as a list's notices."""


@dataclass(frozen=True, slots=True)
class DeliveryOutcome:
    """The result of a delivery attempt, which sinks receive in the `outcome` event."""

    queue_id: str
    key: str
    """Identifies the message on every relay and in every attempt, as `Delivery.key` does."""
    sender: str
    hop: str
    """The id of the next hop that was tried, such as `host:NAME`. Empty if there was none."""
    state: str
    """`relayed`, `deferred`, `failed`, `expired` or `held`."""
    reply: str = ""
    recipients: tuple[Recipient, ...] = field(default=())
    """The recipients of the delivery; after `deferred`, only those that will be retried."""


@dataclass(frozen=True, slots=True)
class LinkOutcome:
    """A change of a next hop's state (`link`)."""

    hop: str
    """The id of the next hop whose state changed, such as `host:NAME`."""
    before: str
    after: str
    """The hop's new state: `unknown`, `up`, `suspect`, `down`, `half-open` or `draining`."""
    reason: str = ""


class NodeServices(Protocol):
    """What a sink may ask of its node (`Sink.node`)."""

    @property
    def node_id(self) -> str:
        """Identifies the node; it never changes."""
        ...

    @property
    def hostname(self) -> str:
        """The node's name in its greeting."""
        ...

    @property
    def data_dir(self) -> Path:
        """A directory that only this configured sink uses. It already exists, and its files survive restarts."""
        ...

    async def submit(self, mail: Mail) -> str:
        """Send a message, and return its queue id once it is on stable storage.

        Raises StoreError if it is not queued.
        """
        ...

    async def flush(self, domains: Sequence[str]) -> int:
        """Retry deferred mail to these domains now, and return the number of deliveries.

        A domain with a leading dot, such as `.example.org`, includes its subdomains.
        """
        ...


# -- the class to derive from ------------------------------------------------------------------------------------------


class Sink:
    """Base class of all sinks. Override the events that you need."""

    node: NodeServices
    """The services of the node that runs the sink. They are available from `start` on, not in the constructor."""
    verbs: Sequence[Verb] = ()
    """The SMTP commands that the sink answers in `command`."""
    events: Sequence[str] = ()
    """The names of the events at which the sink wants to be called, which may depend on its settings.

    If empty, the sink is called at every event whose method it overrides.
    """

    signs: bool = False
    """True if the sink signs messages at `data`. Only other signers may be asked after it."""
    alone: bool = False
    """True if the sink keeps state that several processes would not share, and so needs `node.workers = 1`."""
    owns: Sequence[str] = ()
    """Header fields that only this sink may write. They are removed from incoming messages before any `data` sink is
    asked, also if this sink then fails."""

    async def start(self) -> None:
        """Prepare the sink. Called once before the first event, on the node's event loop.

        An exception keeps the node from starting, or makes it refuse a reload.
        """

    async def stop(self) -> None:
        """Release the sink's resources. Called once after the last event."""

    async def connect(self, client: Client) -> Verdict | None:
        """Judge a client that has connected, before the greeting."""
        return None

    async def helo(self, client: Client) -> Verdict | None:
        """Judge a client that has sent HELO or EHLO."""
        return None

    async def auth(self, client: Client) -> Verdict | None:
        """Judge a client that has logged in."""
        return None

    async def mail(self, client: Client, envelope: Envelope) -> Verdict | None:
        """Judge a transaction at MAIL FROM."""
        return None

    async def rcpt(self, client: Client, envelope: Envelope, recipient: Recipient) -> Verdict | None:
        """Judge one recipient at RCPT TO."""
        return None

    async def command(self, command: Command) -> Reply | Become | Disconnect | None:
        """Answer a command that is in `verbs`. With None the client gets 500, as for an unknown command.

        The reply must be 2yz, 4yz or 5yz in printable ASCII. For anything else, and for an exception, the client gets
        451.
        """
        return None

    async def data(self, message: Message) -> Verdict | None:
        """Judge or edit a message after its final dot, before anything is stored."""
        return None

    async def expand(self, message: Message) -> Expansion | None:
        """Replace the single recipient in `message.envelope`, as lists and aliases do. Return None to leave it alone.

        The sink is asked once, after the 250, at the relay that took the mail from its client. After a crash it may be
        asked again about the same `message.key`. Nothing of its first answer has been queued in that case.
        """
        return None

    async def originate(self, message: Message) -> None:
        """Edit the header of a message that begins at this relay, before it is queued.

        These are messages that sinks send, delivery reports, and copies that `expand` has edited or given another
        reverse-path. If the sink fails, an expansion is tried again, `NodeServices.submit` raises StoreError, and a
        report is sent without the edits.
        """

    async def route(self, delivery: RouteRequest) -> Route | Unreachable | Avoid | None:
        """Choose the next hop."""
        return None

    async def deliver(self, delivery: Delivery) -> Reply | Sequence[Reply | Quarantine] | None:
        """Deliver a message, and return the result.

        The result is one reply for all recipients, one reply for each recipient in order, or None if all were
        delivered. 2yz means delivered, 4yz is retried, 5yz bounces, and `Quarantine` holds the message for an operator.
        After a crash the sink may be asked about a message that it has delivered, with the same `delivery.key`.
        """
        return None

    async def outcome(self, outcome: DeliveryOutcome) -> None:
        """Take note of an attempt that has ended. Notifications are not guaranteed: a node that crashes sends none."""

    async def link(self, outcome: LinkOutcome) -> None:
        """Take note of a change in a next hop's state. Notifications are not guaranteed."""

    async def disconnect(self, client: Client) -> None:
        """Take note of a session that has ended."""
