"""A small world in virtual time: relays with real engines, smart hosts that serve one at a time, instant gossip.

Seeded and deterministic. Peers take 4 ms, hosts queue: their latency grows with what waits before them, as a real
rate-limited host's does.

The builders take the number of a relay first: `build_engine(1)` is the engine of relay 1, `record(2)` is what relay 2
advertises, and `peer(2)` is the hop that leads to it.
"""

import heapq
import itertools
import random
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from gossip.linkstate import LinkState, LinkStatus, NodeId, NodeInfo, NodeRecord, Snapshot, Version
from router.decision import (
    NO_HINT,
    AttemptOutcome,
    Credit,
    ExitHop,
    Hop,
    HopKind,
    OutcomeKind,
    Pick,
    RouteQuery,
    RoutingChanges,
    Source,
    Transition,
)
from router.engine import RoutingEngine
from router.explain.reports import RouteRow
from router.health.streaks import Refusal
from router.policy import RouteRule, RouteTable
from router.reading import About, Reading, Stage
from router.settings import RouterSettings

CLASS = "default"


def node_id(number: int) -> str:
    return f"{number:x}" * 32


def host(name: str) -> Hop:
    return Hop(HopKind.SMART_HOST, name)


def peer(number: int) -> Hop:
    return Hop(HopKind.PEER, node_id(number))


def build_engine(
    number: int,
    hosts: Sequence[str] = ("a",),
    *,
    via: Sequence[str] | None = None,
    direct: bool = False,
    settings: RouterSettings | None = None,
) -> RoutingEngine:
    routes = ("mx",) if direct else tuple(via if via is not None else hosts)
    return RoutingEngine(
        node_id=node_id(number),
        node_name=f"r{number}",
        table=RouteTable([RouteRule(CLASS, ("*",), routes)]),
        exits=[ExitHop(host(name), name) for name in hosts],
        settings=settings or RouterSettings(window_first_smart_host=2),  # two messages fill any new link
        rng=random.Random(number),
        now=0.0,
    )


def record(
    number: int,
    links: Sequence[LinkState] = (),
    *,
    no_transit: bool = False,
    direct_mx: bool = False,
    age_s: float = 0.1,
) -> NodeRecord:
    info = NodeInfo(f"r{number}", "g", "m", no_transit=no_transit, direct_mx=direct_mx)
    return NodeRecord(NodeId(node_id(number)), info, tuple(links), version=Version(epoch=1, sequence=1), age_s=age_s)


def link(hop: Hop, status: LinkStatus = LinkStatus.UP, capacity_mmps: int = 50_000) -> LinkState:
    classes = (CLASS,) if hop.kind is HopKind.SMART_HOST else ()
    return LinkState(
        hop.id,
        status,
        availability_permille=1000,
        reliability_permille=1000,
        capacity_mmps=capacity_mmps,
        latency_us=5000,
        samples=10,
        cost=0,
        classes=classes,
    )


def pick_hop(engine: RoutingEngine, query: RouteQuery, now: float) -> Hop | None:
    """Return the hop that the engine picks for a message, or None if the message waits."""
    answer = engine.pick(query, now)
    return answer.hop if isinstance(answer, Pick) else None


def receive_credit(engine: RoutingEngine, hop: Hop, credit: Credit, now: float, *, urgent: bool = False) -> None:
    """Transfer one message to a peer, which grants this credit in its reply."""
    engine.begin(hop, CLASS, now, source=Source(node_id="", urgent=urgent), hint=NO_HINT)
    outcome = AttemptOutcome(hop, OutcomeKind.ACCEPTED, now, latency_s=0.001, urgent=urgent, credit=credit)
    engine.record(outcome, CLASS, now)


@dataclass
class Mail:
    began: float
    trace: tuple[str, ...] = ()
    avoid: dict[Hop, float] = field(default_factory=dict)


class World:
    """Relays attached to named hosts of given rates (messages per second)."""

    def __init__(
        self, attached: Sequence[Sequence[str]], rates: dict[str, float], *, seed: int = 1, gossips: bool = True
    ) -> None:
        every = tuple(rates)
        self.engines = [
            build_engine(n + 1, hosts, via=every, settings=RouterSettings()) for n, hosts in enumerate(attached)
        ]
        self.rates, self.rng = dict(rates), random.Random(seed)
        self.free_at = dict.fromkeys(rates, 0.0)
        self.dead: set[str] = set()
        self.queues: list[deque[Mail]] = [deque() for _ in attached]
        self.inflight = [0] * len(attached)
        self.arrived = [0] * len(attached)
        """From clients, since the last tick."""
        self.delivered: list[tuple[float, str, float]] = []
        """(when, host, delay)"""
        self.attempts: list[tuple[float, int, Hop]] = []
        self.transitions: list[tuple[float, int, Transition]] = []
        self.errors: dict[str, float] = {}
        """Host -> share of its messages that end in a 421."""
        self.transfers = 0
        self.revisits = 0
        self.now = 0.0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        self.gossips = True
        self._tick()
        self.gossips = gossips

    def at(self, when: float, action: Callable[[], None]) -> None:
        self._count += 1
        heapq.heappush(self._events, (when, self._count, action))

    def offer(self, relay: int, rate_mps: float, *, until: float, start: float = 0.0) -> None:
        """Poisson arrivals at a relay."""

        def arrive() -> None:
            self.queues[relay].append(Mail(self.now))
            self.arrived[relay] += 1
            self.pump(relay)
            following = self.now + self.rng.expovariate(rate_mps)
            if following < until:
                self.at(following, arrive)

        self.at(start + self.rng.expovariate(rate_mps), arrive)

    def run(self, until: float) -> None:
        while self._events and self._events[0][0] <= until:
            self.now, _, action = heapq.heappop(self._events)
            action()

    def shares(self, start: float, end: float) -> dict[str, float]:
        chosen = Counter(name for when, name, _ in self.delivered if start <= when < end)
        return {name: chosen[name] / max(1, chosen.total()) for name in self.rates}

    def throughput(self, start: float, end: float) -> float:
        return sum(start <= when < end for when, _, _ in self.delivered) / (end - start)

    def waiting(self) -> int:
        return sum(map(len, self.queues)) + sum(self.inflight)

    def slots_taken(self) -> int:
        """Return the number of attempts that the engines consider in flight."""
        rows = [row for engine in self.engines for row in list_rows(engine, self.now)]
        return sum(candidate.inflight for row in rows for candidate in row.decision.candidates)

    # -- inner workings ------------------------------------------------------------------------------------------------

    def _snapshot(self) -> Snapshot:
        return Snapshot(
            "view",
            tuple(
                NodeRecord(
                    NodeId(node_id(n + 1)),
                    NodeInfo(f"r{n + 1}", "g", "m"),
                    engine.links(self.now),
                    engine.load(self.now),
                    Version(epoch=1, sequence=1),
                    age_s=0.1,
                )
                for n, engine in enumerate(self.engines)
            ),
        )

    def _tick(self) -> None:
        if self.gossips:
            snapshot = self._snapshot()
            for n, engine in enumerate(self.engines):
                self._act(n, engine.apply(snapshot, self.now))
        for n, engine in enumerate(self.engines):
            engine.note_submissions({CLASS: self.arrived[n]}, self.now)
            self.arrived[n] = 0
            changes = engine.on_timer(self.now)
            for hop in engine.probes_due(self.now):
                self._probe(n, hop)
            self._act(n, changes)
        self.at(self.now + 0.25, self._tick)

    def _act(self, n: int, changes: RoutingChanges) -> None:
        """Route waiting mail again, but only if the engine reports a change."""
        self.transitions += [(self.now, n, change) for change in changes.transitions]
        if changes:
            self.pump(n)

    def _probe(self, n: int, hop: Hop) -> None:
        kind = OutcomeKind.CONNECT_FAILED if hop.name in self.dead else OutcomeKind.ACCEPTED
        outcome = AttemptOutcome(hop, kind, self.now, latency_s=0.002, probe=True)
        self.at(self.now + 0.002, lambda: self._act(n, self.engines[n].record(outcome, class_id="", now=self.now)))

    def pump(self, n: int) -> None:
        queue, engine = self.queues[n], self.engines[n]
        started = True
        while queue and started:
            started = False
            engine.backlogs.set_own(CLASS, len(queue) + self.inflight[n])
            asked = set()
            for mail in list(itertools.islice(queue, 8)):
                avoid = tuple(hop for hop, until in mail.avoid.items() if until > self.now)
                if (mail.trace, avoid) in asked:  # the same question has just found no next hop
                    continue
                asked.add((mail.trace, avoid))
                chosen = pick_hop(engine, RouteQuery(CLASS, mail.trace, avoid), self.now)
                if chosen is not None:
                    queue.remove(mail)
                    self._begin(n, mail, chosen)
                    started = True
                    break

    def _begin(self, n: int, mail: Mail, hop: Hop) -> None:
        self.engines[n].begin(hop, CLASS, self.now, source=Source(mail.trace[-1] if mail.trace else "", urgent=False))
        self.inflight[n] += 1
        self.attempts.append((self.now, n, hop))
        began = self.now
        if hop.name in self.dead:
            self.at(began + 0.001, lambda: self._end(n, mail, hop, began, OutcomeKind.CONNECT_FAILED))
            return
        ready = began + 0.002
        if hop.kind is HopKind.SMART_HOST:
            ready = self.free_at[hop.name] = max(began, self.free_at[hop.name]) + 1 / self.rates[hop.name]
        failed = self.rng.random() < self.errors.get(hop.name, 0.0)
        kind = OutcomeKind.HOP_TEMPFAIL if failed else OutcomeKind.ACCEPTED
        self.at(ready + 0.002, lambda: self._end(n, mail, hop, began, kind))

    def _end(self, n: int, mail: Mail, hop: Hop, began: float, kind: OutcomeKind) -> None:
        self.inflight[n] -= 1
        if hop.name in self.dead and kind is OutcomeKind.ACCEPTED:
            kind = OutcomeKind.DISCONNECTED
        credit = self._transfer(n, mail, hop) if kind is OutcomeKind.ACCEPTED and hop.kind is HopKind.PEER else None
        outcome = AttemptOutcome(hop, kind, began, self.now - began, credit=credit)
        self._act(n, self.engines[n].record(outcome, CLASS, self.now))
        if credit is not None and not credit.count:
            self.at(self.now + credit.pause_s + 0.001, lambda: self.pump(n))
        if kind is not OutcomeKind.ACCEPTED:
            mail.avoid[hop] = self.now + 1
            self.queues[n].appendleft(mail)
            self.at(self.now + 1.001, lambda: self.pump(n))
        elif hop.kind is not HopKind.PEER:
            self.delivered.append((self.now, hop.name, self.now - mail.began))
        self.pump(n)

    def _transfer(self, n: int, mail: Mail, hop: Hop) -> Credit:
        there = next(m for m in range(len(self.engines)) if node_id(m + 1) == hop.name)
        self.transfers += 1
        self.revisits += hop.name in mail.trace
        trace = (*mail.trace, node_id(n + 1))
        self.queues[there].append(Mail(began=mail.began, trace=trace))
        self.pump(there)
        waiting = sum(other.trace[-1:] == trace[-1:] for other in self.queues[there])
        return self.engines[there].grant_credit(RouteQuery(CLASS, trace), waiting, self.now)


def refuse(
    engine: RoutingEngine, name: str, class_id: str = CLASS, now: float = 0.0, about: About = About.ACCOUNT
) -> None:
    """Let a smart host refuse two messages with a reply that says why, so that it is suspended."""
    for number in range(2):
        refusal = Refusal(f"m{number}", "ann@example.org", Reading(about, Stage.MAIL, permanent=True), "550 no", now)
        engine.refusals.note_refused(host(name), class_id, refusal, now)


def list_rows(engine: RoutingEngine, now: float) -> list[RouteRow]:
    """Return the whole routing table."""
    return [engine.dry_runs.row(class_id, now) for class_id in engine.views.class_ids]


def fail(engine: RoutingEngine, hop: Hop, now: float = 0.0) -> None:
    engine.begin(hop, CLASS, now, hint=NO_HINT)
    engine.record(AttemptOutcome(hop, OutcomeKind.CONNECT_FAILED, now, reason="refused"), CLASS, now)


def succeed(engine: RoutingEngine, hop: Hop, now: float = 0.0, latency_s: float = 0.005) -> None:
    engine.begin(hop, CLASS, now, hint=NO_HINT)
    engine.record(AttemptOutcome(hop, OutcomeKind.ACCEPTED, now, latency_s), CLASS, now)


def with_peers(
    *records: NodeRecord, hosts: tuple[str, ...] = ("a",), via: tuple[str, ...] | None = None
) -> RoutingEngine:
    engine = build_engine(1, hosts, via=via)
    engine.apply(Snapshot("root", (record(1), *records)), now=0.0)
    return engine


def build(*exits: ExitHop) -> RoutingEngine:
    rules = RouteTable([RouteRule(CLASS, ("*",), tuple(exit_hop.hop.name for exit_hop in exits))])
    return RoutingEngine(
        node_id=node_id(1),
        node_name="r1",
        table=rules,
        exits=exits,
        settings=RouterSettings(),
        rng=random.Random(1),
        now=0.0,
    )
