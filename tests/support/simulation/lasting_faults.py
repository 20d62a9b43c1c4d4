"""A small cluster with little mail, and up to three overlapping faults of a minute or more, all chosen by a seed.

A `Plan` is plain data. It tells what is broken at any time without asking a relay, and so is the truth against which
the findings are checked.
"""

import enum
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from router.decision import Hop, HopKind
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.config.settings import QueueSettings
from smtp_edge.control.queue_commands import QueueOrderError
from smtp_edge.control.queue_transitions import OrderAction, QueueOrder
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.node.node import Node
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.simulation.machine.disk import DiskFault
from smtp_edge.simulation.relay import OPERATOR, SimulatedRelay

BEGINS_S, LASTS_S = (3, 20), (66, 76)
MAIL_EVERY_S = 4.0
"""The time between two messages of one route."""
USER = "ann"


class Kind(enum.StrEnum):
    """The kinds of lasting faults."""

    HOST_DOWN = enum.auto()
    HOST_SILENT = enum.auto()
    SESSIONS_REFUSED = enum.auto()
    ACCOUNT_REFUSED = enum.auto()
    ALL_DEFERRED = enum.auto()
    RECIPIENTS_DEFERRED = enum.auto()
    """Every RCPT gets a 4yz reply without a reason, which a relay cannot tell from greylisting."""
    FULL_DISK = enum.auto()
    FAILING_DISK = enum.auto()
    KILL = enum.auto()
    POWER_CUT = enum.auto()
    FREEZE = enum.auto()
    STOP = enum.auto()
    HOST_BLOCKED = enum.auto()
    """One relay cannot reach one of its smart hosts."""
    PEER_BLOCKED = enum.auto()
    """One relay cannot send mail to another one, but they still gossip."""
    ISOLATE = enum.auto()
    DRAIN = enum.auto()
    HOST_DRAIN = enum.auto()
    PIN = enum.auto()
    HOLD = enum.auto()
    STOP_SENDER = enum.auto()


REPLIES = {
    Kind.SESSIONS_REFUSED: (
        ("535 5.7.8 Authentication credentials invalid", "auth"),
        ("554 5.7.1 No SMTP service here", "greeting"),
        ("421 4.3.2 Service not available", "greeting"),
    ),
    Kind.ACCOUNT_REFUSED: (
        ("554 5.7.1 Sending is paused for this account", "dot"),
        ("550 5.7.1 This account is suspended", "mail"),
        ("554 5.7.1 Access denied", "mail"),
    ),
    Kind.ALL_DEFERRED: (
        ("451 4.3.0 Temporary local error, try again later", "dot"),
        ("451 4.3.0 Internal server error", "mail"),
        ("451 Not now", "dot"),
    ),
    Kind.RECIPIENTS_DEFERRED: (("451 Not now", "rcpt"),),
}
OF_HOSTS = frozenset({Kind.HOST_DOWN, Kind.HOST_SILENT, *REPLIES})
OF_MESSAGES = frozenset(REPLIES) - {Kind.SESSIONS_REFUSED}
"""The faults of hosts that only a message shows, and not a probe."""
OF_DISKS = frozenset({Kind.FULL_DISK, Kind.FAILING_DISK})
OF_PROCESSES = frozenset({Kind.KILL, Kind.POWER_CUT, Kind.FREEZE, Kind.STOP})
OF_LINKS = frozenset({Kind.HOST_BLOCKED, Kind.PEER_BLOCKED, Kind.ISOLATE})
ORDERS = frozenset({Kind.DRAIN, Kind.HOST_DRAIN, Kind.PIN, Kind.HOLD, Kind.STOP_SENDER})


@dataclass(frozen=True, slots=True)
class Fault:
    """One lasting fault. Of `relay`, `hop` and `route`, it has those that its kind needs."""

    kind: Kind
    began: int
    ended: int
    relay: str = ""
    hop: str = ""
    """A smart host, or the relay at the far end of a link or a pin."""
    route: str = ""
    reply: tuple[str, ...] = ()
    """What the host answers, and to which command."""

    def __str__(self) -> str:
        words = " ".join(filter(None, (self.kind, self.relay, self.route, self.hop, *self.reply)))
        return f"{words} from {self.began} s to {self.ended} s"


@dataclass(frozen=True, slots=True)
class Plan:
    """The configuration and the faults of one seed."""

    seed: int
    exits: Mapping[str, Sequence[str]]
    """The smart hosts of each relay."""
    routes: Mapping[str, Sequence[str]]
    """The smart hosts of each route."""
    backups: Collection[str]
    copies: int
    entries: Mapping[str, Sequence[str]]
    """For each route, the relays that its clients try, in order."""
    faults: Sequence[Fault] = ()

    def list_owners(self, host: str) -> list[str]:
        """Return the relays that have a smart host as an exit."""
        return [relay for relay, hosts in self.exits.items() if host in hosts]

    def has_way(self, relay: str, route: str, faults: Collection[Fault]) -> bool:
        """Return True if the mail of a route can get from a relay to a host that takes it, despite `faults`."""
        reached = [relay]
        for here in reached:
            hops = (*(host for host in self.exits[here] if host in self.routes[route]), *self.exits)
            for hop in hops:
                if hop not in reached and not any(self._closes(fault, here, hop, route) for fault in faults):
                    if hop not in self.exits:
                        return True
                    reached.append(hop)
        return False

    def _closes(self, fault: Fault, here: str, hop: str, route: str) -> bool:
        if fault.kind in (*OF_HOSTS, Kind.HOST_DRAIN):
            return hop == fault.hop
        if fault.kind in (*OF_DISKS, *OF_PROCESSES, Kind.DRAIN):
            return hop == fault.relay
        if fault.kind is Kind.ISOLATE:
            return hop in self.exits and fault.relay in (here, hop)
        if fault.kind is Kind.PIN:
            return (here, route) == (fault.relay, fault.route) and hop != fault.hop
        return (here, hop) == (fault.relay, fault.hop)


def draw_plan(seed: int, only: Collection[int] | None = None) -> Plan:
    """Return the plan of a seed. With `only`, it has just the faults with these numbers, counted from 1."""
    rng = random.Random(f"lasting {seed}")
    relays, hosts = rng.choice(("ab", "abc")), ("one", "two")[: rng.choice((1, 2, 2))]
    owners = {host: rng.sample(relays, rng.randint(1, 2)) for host in hosts}
    exits = {relay: [host for host in hosts if relay in owners[host]] for relay in relays}
    routes = {"default": hosts} if rng.random() < 0.6 else {"special": hosts[-1:], "default": hosts}
    backups = hosts[1:] if rng.random() < 0.3 else ()
    entries = {route: rng.sample(relays, len(relays)) for route in routes}
    copies, faults = rng.choice((1, 1, 2)), dict[object, Fault]()
    for _ in range(rng.choice((1, 2, 2, 3))):
        fault = _draw_fault(rng, exits, routes)
        faults.setdefault(_find_part(fault), fault)
    ordered = sorted(faults.values(), key=lambda fault: fault.began)
    chosen = [fault for number, fault in enumerate(ordered, 1) if only is None or number in only]
    return Plan(seed, exits, routes, backups, copies, entries, chosen)


def _draw_fault(rng: random.Random, exits: Mapping[str, Sequence[str]], routes: Mapping[str, Sequence[str]]) -> Fault:
    kind, began = rng.choice([*Kind, Kind.ACCOUNT_REFUSED, Kind.ALL_DEFERRED]), rng.randint(*BEGINS_S)
    times = began, began + rng.randint(*LASTS_S)
    relay, route = rng.choice(list(exits)), rng.choice(list(routes))
    owner, host = rng.choice([(name, host) for name in exits for host in exits[name] if host in routes[route]])
    if kind in (*OF_HOSTS, Kind.HOST_DRAIN):
        return Fault(kind, *times, hop=host, reply=rng.choice(REPLIES.get(kind, [()])))
    if kind is Kind.HOST_BLOCKED:
        return Fault(kind, *times, owner, host)
    if kind is Kind.PEER_BLOCKED:
        return Fault(kind, *times, relay, rng.choice([name for name in exits if name != relay]))
    if kind is Kind.PIN:
        return Fault(kind, *times, relay, host if relay == owner else owner, route)
    return Fault(kind, *times, relay)


def _find_part(fault: Fault) -> object:
    """Return what a fault changes. A plan has one fault for each part, so that no repair undoes another fault."""
    if fault.kind in ORDERS:
        return fault.kind
    return "network" if fault.kind in OF_LINKS else fault.hop or fault.relay


@dataclass(frozen=True, slots=True)
class WatchedReply(HostReply):
    """A refusal that remembers the sessions and the messages that got it. Each message has a sender of its own."""

    given: set[object] = field(default_factory=set, compare=False)

    def concerns(self, sender: str, recipient: str) -> bool:
        self.given.add(sender or len(self.given))
        return True


class Stage:
    """The mesh of a plan, with the default timeouts and retries of a real node."""

    def __init__(self, plan: Plan, *, logs: bool = False) -> None:
        self.plan = plan
        self.mesh = mesh = Mesh(seed=plan.seed, queue=QueueSettings(copies=plan.copies), sample_s=0, logs=logs)
        self.refusals = {it: WatchedReply(*it.reply) for it in plan.faults if it.reply}  # type: ignore[arg-type]
        for host in plan.routes["default"]:
            mesh.host(host, backup=host in plan.backups)
        for relay, exits in plan.exits.items():
            mesh.relay(relay, exits)
        for route, hosts in plan.routes.items():
            mesh.route(route, ["*" if route == "default" else f"{route}.test"], hosts)
            first, *others = plan.entries[route]
            mesh.load(first, 1 / MAIL_EVERY_S, domain=f"{route}.test", even=True, fallback=others, user=USER)

    def step(self, early_s: float = 0.0) -> None:
        """Begin and end the faults that are due, and run until `early_s` before the next second."""
        now = round(self.mesh.run(0).now)
        for fault in self.plan.faults:
            if now in (fault.began, fault.ended):
                self._list_actions(fault)[now == fault.ended]()
        self.mesh.run(now + 1 - early_s - self.mesh.now)

    def _list_actions(self, fault: Fault) -> tuple[Callable[[], object], Callable[[], object]]:
        """Return the functions that begin and end a fault."""
        mesh, name, relay = self.mesh, fault.relay or fault.hop, self.mesh.relays.get(fault.relay)
        match fault.kind:
            case Kind.HOST_DOWN | Kind.KILL:
                return lambda: mesh.kill(name), lambda: mesh.restart(name)
            case Kind.HOST_SILENT | Kind.POWER_CUT:
                return lambda: mesh.silence(name), lambda: mesh.restart(name)
            case Kind.STOP:
                return lambda: mesh.stop(name), lambda: mesh.restart(name)
            case Kind.FREEZE:
                return lambda: mesh.freeze(name, fault.ended - fault.began + 0.5), lambda: None
            case Kind.SESSIONS_REFUSED | Kind.ACCOUNT_REFUSED | Kind.ALL_DEFERRED | Kind.RECIPIENTS_DEFERRED:
                return lambda: self._refuse(fault), lambda: self._accept_again(fault)
            case Kind.HOST_BLOCKED | Kind.PEER_BLOCKED:
                return lambda: mesh.block(name, fault.hop), mesh.heal
            case Kind.ISOLATE:
                return lambda: mesh.partition([name], [it for it in mesh.relays if it != name]), mesh.heal
            case Kind.DRAIN | Kind.HOST_DRAIN:
                return lambda: mesh.drain(name), lambda: mesh.undrain(name)
            case Kind.STOP_SENDER:
                return lambda: mesh.stop_sender(name, f"user:{USER}"), lambda: mesh.resume_sender(name, f"user:{USER}")
        assert relay is not None
        if fault.kind is Kind.HOLD:
            return lambda: relay.order(partial(_hold, relay)), lambda: [mesh.release(it) for it in mesh.relays]
        if fault.kind is Kind.PIN:
            peer = mesh.relays.get(fault.hop)
            hop = Hop(HopKind.PEER, peer.node_id) if peer else Hop(HopKind.SMART_HOST, fault.hop)
            return (
                lambda: relay.order(lambda node: node.overrides.pin(fault.route, hop, 3600, OPERATOR)),
                lambda: relay.order(lambda node: node.overrides.unpin(fault.route, OPERATOR)),
            )
        broken = DiskFault.FULL if fault.kind is Kind.FULL_DISK else DiskFault.FAILING
        return lambda: setattr(relay.disk, "fault", broken), lambda: setattr(relay.disk, "fault", None)

    def _refuse(self, fault: Fault) -> None:
        self.mesh.answer(fault.hop, self.refusals[fault])
        if fault.kind is Kind.SESSIONS_REFUSED:  # simulated sessions never expire, so no relay would open a new one
            self.mesh.restart(fault.hop)

    def _accept_again(self, fault: Fault) -> None:
        """End a host's refusals. A refused login is repaired as the manual says, with a reload."""
        self.mesh.answer(fault.hop)
        for name in self.plan.list_owners(fault.hop) if "auth" in fault.reply else ():
            self.mesh.relays[name].reload(self.mesh.relays[name].settings)


async def _hold(relay: SimulatedRelay, node: Node) -> None:
    """Hold all mail. The command fails if the keeper of the copies does not confirm it, but the mail is held here."""
    try:
        await node.queue_commands.carry_out_fully(QueueOrder(OrderAction.HOLD, Selection(), OPERATOR, all=True))
    except QueueOrderError as error:
        if relay.disk.fault is not None or not isinstance(error.__cause__, StoreError):
            raise
