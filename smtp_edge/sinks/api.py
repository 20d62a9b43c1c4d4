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
from smtp_edge.queue.spool_read import MailDataLost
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
    """Ask no further sink about this event."""


@dataclass(frozen=True, slots=True)
class Reject:
    """A permanent refusal. ValueError for a code that is not 5yz or a status that does not match it."""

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
    """A transient refusal: the client may try again. ValueError for a code that is not 4yz or a status that does not
    match it."""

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
    """Upper-case letters and digits, at most 12."""
    keyword: str = ""
    """Its line in the EHLO reply; empty = the command is not advertised."""
    argument_max: int = 512
    """Octets of the argument; a longer one is answered with 501."""
    hello_first: bool = True
    """Before EHLO or HELO the command is answered with 503."""
    in_transaction: bool = False
    """False: between MAIL and the end of the message the command is answered with 503."""
    peers_only: bool = False
    """Only relays of this cluster may use it, after mutual TLS; for all other clients the command does not exist.
    Relays of the cluster do not see the other verbs."""
    origins: Networks | None = None
    """Only clients whose connection comes from these networks may use it, whatever client XCLIENT has named since.
    None = all clients."""


@dataclass(frozen=True, slots=True)
class Command:
    """One use of a sink's verb. Commands that the client pipelined after it wait for the answer."""

    verb: str
    """Upper case."""
    argument: str
    client: Client


@dataclass(frozen=True, slots=True)
class Become:
    """Answer to a command: the session continues as that of another client (XCLIENT, XFORWARD)."""

    client: Client
    reply: Reply
    anew: bool = True
    """The session starts again: the reply is a greeting, and the client has to send EHLO."""


@dataclass(frozen=True, slots=True)
class RankedHop:
    """A next hop as the mesh's router sees it for one delivery (`RouteRequest.ranking`)."""

    hop: str
    """Hop id, as in `NextHop`."""
    label: str = ""
    """Name for people: of the smart host, or of the relay."""
    tags: tuple[str, ...] = ()
    """`tags` of the smart host or relay in the configuration."""
    weight: float = 0.0
    """Share of this destination's mail that the router plans for it, 0 to 1."""
    free: bool = True
    """The router would use it now: it is up, has a free connection, and leads to the destination."""
    reason: str = ""
    """Why the router chose it or not, for people."""
    cost: int = 0
    """`cost` of the smart host."""
    reliability: float = 1.0
    """Share of attempts that ended in a final 2yz reply, 0 to 1."""
    latency_s: float | None = None
    """From MAIL to the final reply; None = not measured yet."""
    backlog: int = 0
    """Messages for this destination that wait at that relay; 0 for a smart host."""


def _unranked(_request: RouteRequest) -> tuple[RankedHop, ...]:
    return ()


def _build_lone_relay(request: RouteRequest) -> MeshGraph:
    """Build the graph of a relay without links, for a request that no router made."""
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
    """Earlier attempts."""
    avoid: tuple[str, ...] = ()
    """Hop ids that failed for this delivery a moment ago."""
    prefer: str = ""
    """Hop id of an in-doubt transfer (the connection was lost before the final reply), to be tried first; empty if
    none."""
    hand_over: bool = False
    """This relay is draining and the delivery's next attempt is not due: only another relay (`peer:...`) may take it
    now."""
    user: str = ""
    """Who authenticated to submit the message. Empty if nobody did, and at relays that got it from another relay."""
    refused_by: tuple[str, ...] = ()
    """Hop ids of exits that refused it a moment ago, for a reason that may be theirs: another exit may take it."""
    rank: Callable[[RouteRequest], tuple[RankedHop, ...]] = field(default=_unranked, repr=False, compare=False)
    """Behind `ranking`; tests may set it."""
    graph_of: Callable[[RouteRequest], MeshGraph] = field(default=_build_lone_relay, repr=False, compare=False)
    """The function that `graph` calls; tests may set it."""

    def graph(self) -> MeshGraph:
        """Return a read-only `networkx.DiGraph` of the links that may carry mail of this class now.

        Nodes are hop ids, and `graph.graph["source"]` is this relay. Measurements are up to a second old.
        `docs/routing.md` lists the attributes.
        """
        return self.graph_of(self)

    def ranking(self) -> tuple[RankedHop, ...]:
        """Every next hop of this relay, the router's own choice first. It costs a fraction of a millisecond."""
        return self.rank(self)


@dataclass(frozen=True, slots=True)
class NextHop:
    """One next hop with its weight among the alternatives."""

    hop: str
    """`peer:NODE_ID`, `host:NAME` (a `[[smart_host]]`) or `mx:DOMAIN`."""
    weight: float = 1.0
    """Counts in a `Route` that is `weighted`: 0 = only if no other hop can take the mail."""


@dataclass(frozen=True, slots=True)
class Route:
    """Next hops. The delivery goes to the first one that has a free connection; if none has, it is asked about again.

    ValueError for a `weighted` route with a negative or infinite weight.
    """

    hops: tuple[NextHop, ...]
    """Best first."""
    weighted: bool = False
    """The order is drawn for each delivery instead: a hop of weight 3 comes first three times as often as one of
    weight 1."""

    def __post_init__(self) -> None:
        if self.weighted and not all(0 <= hop.weight < float("inf") for hop in self.hops):
            raise ValueError("the weight of a hop is a number from 0")


@dataclass(frozen=True, slots=True)
class Avoid:
    """Leave these hops out and ask the next sink. ValueError for an invalid hop id."""

    hops: tuple[str, ...]
    """Hop ids."""

    def __post_init__(self) -> None:
        for hop in self.hops:
            kind, _, name = hop.partition(":")
            if kind not in ("peer", "host", "mx") or not name:
                raise ValueError(f"{hop!r} is no hop id, as host:uplink-1")


@dataclass(frozen=True, slots=True)
class Unreachable:
    """There is no next hop: the delivery waits, without counting an attempt, or bounces."""

    reason: str
    for_good: bool = False
    """Report the failure to the sender now."""
    status: str = "5.4.4"
    """Enhanced status code of that report."""
    retry_in_s: float | None = None
    """When to ask again; None = when a connection becomes free, or a link or a backlog changes."""
    whole_class: bool = False
    """The same holds now for all mail of this `class_id` that has the same `trace`, `avoid`, `refused_by` and `prefer`:
    the sink is not asked about each message."""


@dataclass(frozen=True, slots=True)
class Mail:
    """A message that a sink sends."""

    sender: str
    """Reverse-path; empty for the null reverse-path."""
    recipients: tuple[Recipient, ...]
    content: bytes
    """Header, empty line, body. Lines end in CRLF; dots are not doubled."""
    verp: bool = False
    """Each recipient gets a reverse-path of its own: `local+user=domain@sender-domain`. Where that would be no valid
    local part (over 64 octets, or quoted) it is `sender` itself."""
    verp_key: str = ""
    """With `verp`: the reverse-path is `local+TAG@sender-domain`, where TAG is `verp_tag(verp_key, recipient)`. Only
    somebody who has seen it can bounce to it, and it fits behind a local part of up to 47 octets."""


@dataclass(frozen=True, slots=True)
class Expansion:
    """What replaces a recipient (`expand`). The queue takes all of it in one transaction, or none.

    Without recipients and mail the message ends here: it was a command to a list, say.
    """

    recipients: tuple[Recipient, ...] = ()
    """They get the message instead, with the sink's edits. Each is expanded again: an alias may name another."""
    sender: str | None = None
    """Reverse-path of their copies; None = unchanged, so that reports go to the original sender."""
    verp: bool = False
    """As in `Mail`; needs a `sender`."""
    verp_key: str = ""
    """As in `Mail`."""
    also: tuple[Mail, ...] = ()
    """Other mail to send."""


@dataclass(frozen=True, slots=True)
class DeliveryOutcome:
    """The end of an attempt (`outcome`)."""

    queue_id: str
    key: str
    """As in `Delivery.key`."""
    sender: str
    hop: str
    """Hop id; empty if there was none."""
    state: str
    """`relayed`, `deferred`, `failed`, `expired` or `held`."""
    reply: str = ""
    recipients: tuple[Recipient, ...] = field(default=())
    """Those of the delivery; after `deferred` those that are still to be served."""


@dataclass(frozen=True, slots=True)
class LinkOutcome:
    """A change of a next hop's state (`link`)."""

    hop: str
    """Hop id."""
    before: str
    after: str
    """`unknown`, `up`, `suspect`, `down`, `half-open` or `draining`."""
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
        """A directory for this binding alone. It exists, and its files outlive restarts."""
        ...

    async def submit(self, mail: Mail) -> str:
        """Send a message. Returns its queue id once it is on stable storage. StoreError: nothing was queued."""
        ...

    async def flush(self, domains: Sequence[str]) -> int:
        """Try deferred mail to these domains now (`.example.org`: and to all below it). Returns how many deliveries."""
        ...


# -- the class to derive from ------------------------------------------------------------------------------------------


class Sink:
    """Base class of all sinks. Override the events that you need."""

    node: NodeServices
    """Available from `start` on, not in the constructor."""
    verbs: Sequence[Verb] = ()
    """Commands that it answers (`command`)."""
    events: Sequence[str] = ()
    """The overridden events that it wants with its present settings; empty = all of them."""

    signs: bool = False
    """It signs messages at `data`: only other signers may be asked after it."""
    alone: bool = False
    """It keeps state that several processes would not share: it needs `node.workers = 1`."""
    owns: Sequence[str] = ()
    """Header fields that only this sink may write. They are removed from incoming messages before any `data` sink is
    asked, also if this sink then fails."""

    async def start(self) -> None:
        """Called once before the first event, on the node's event loop. An exception keeps the node from starting, or
        makes it refuse a reload."""

    async def stop(self) -> None:
        """Called once after the last event."""

    async def connect(self, client: Client) -> Verdict | None:
        """A client connected."""
        return None

    async def helo(self, client: Client) -> Verdict | None:
        """HELO or EHLO."""
        return None

    async def auth(self, client: Client) -> Verdict | None:
        """Authentication succeeded."""
        return None

    async def mail(self, client: Client, envelope: Envelope) -> Verdict | None:
        """MAIL FROM."""
        return None

    async def rcpt(self, client: Client, envelope: Envelope, recipient: Recipient) -> Verdict | None:
        """RCPT TO; the verdict is about this recipient."""
        return None

    async def command(self, command: Command) -> Reply | Become | Disconnect | None:
        """One of its `verbs`. None: this client may not use it, and gets 500 as for an unknown command.

        The reply is 2yz, 4yz or 5yz in printable ASCII; for anything else, and for an exception, the client gets 451.
        """
        return None

    async def data(self, message: Message) -> Verdict | None:
        """After the final dot; nothing is stored yet."""
        return None

    async def expand(self, message: Message) -> Expansion | None:
        """Replace the one recipient of `message.envelope` (lists, aliases); None: not an address of this sink.

        Asked after the 250, once, at the relay that took the mail from its client. After a crash it may be asked again
        about the same `message.key`: nothing of the first answer has been queued then.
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
        """Final delivery: one reply for all recipients, or one for each in their order; None = delivered to all.

        2yz: delivered; 4yz: try again later; 5yz: report to the sender; Quarantine: hold for an operator. After a crash
        it may be asked about a message that it has delivered: `delivery.key` is the same then.
        """
        return None

    async def outcome(self, outcome: DeliveryOutcome) -> None:
        """An attempt ended. A notification without guarantee: a node that crashes sends none."""

    async def link(self, outcome: LinkOutcome) -> None:
        """The state of a next hop changed. Without guarantee, as `outcome`."""

    async def disconnect(self, client: Client) -> None:
        """A session ended."""
