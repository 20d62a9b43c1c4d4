"""Which share of the mail each exit of one engine gets, with hosts that differ in speed, capacity and losses."""

import heapq
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count

import pytest

from router.decision import AttemptOutcome, ExitHop, Hop, HopKind, OutcomeKind, RouteQuery
from router.engine import RoutingEngine
from router.policy import RouteRule, RouteTable
from router.settings import RouterSettings
from tests.support.simulation.example_meshes import CLASS, build_engine, fail, host, pick_hop, succeed

QUICK_S = 0.05
SPELL_S = (10.0, 25.0)
"""When the trouble of a host begins and ends."""


@dataclass
class Host:
    """Answers after `latency_s`, one message after another if its capacity is limited, and loses some replies."""

    latency_s: float = QUICK_S
    capacity_mps: float = math.inf
    lost: float = 0.0
    free_at: float = 0.0
    taken: list[float] = field(default_factory=list)
    """The times at which it accepted a message."""

    def answer_at(self, now: float) -> float:
        """Return when the reply comes to a message that is sent now."""
        self.free_at = max(now, self.free_at) + 1 / self.capacity_mps
        return self.free_at + self.latency_s

    def rate(self, since: float, until: float) -> float:
        """Return how many messages a second the host accepted."""
        return sum(since <= at < until for at in self.taken) / (until - since)


class Relay:
    """An engine with some hosts, and clients whose mail comes at random."""

    def __init__(self, hosts: list[Host], rate_mps: float) -> None:
        self.hosts, self._rate_mps = hosts, rate_mps
        self._hops = [Hop(HopKind.SMART_HOST, f"h{number}") for number in range(len(hosts))]
        self._engine = RoutingEngine(
            node_id="0" * 32,
            node_name="a",
            table=RouteTable([RouteRule("default", ("*",), tuple(hop.name for hop in self._hops))]),
            exits=[ExitHop(hop, hop.name) for hop in self._hops],
            settings=RouterSettings(),
            rng=random.Random(1),
            now=0.0,
        )
        self._rng, self._order = random.Random(1), count()
        self._events: list[tuple[float, int, Callable[[float], None]]] = []
        self._waiting: list[float] = []
        self.delays: list[tuple[float, float]] = []
        """(when it came, how long it took) of each delivered message."""
        self._at(at=0.0, act=self._receive)

    def run(self, until: float) -> None:
        """Let time pass."""
        while self._events[0][0] < until:
            now, _, act = heapq.heappop(self._events)
            act(now)
            self._engine.on_timer(now)
            self._send(now)

    def p95_s(self, since: float, until: float) -> float:
        """Return the delay that 95 % of the mail does not exceed."""
        found = sorted(delay for at, delay in self.delays if since <= at < until)
        return found[int(0.95 * len(found))]

    def _at(self, at: float, act: Callable[[float], None]) -> None:
        heapq.heappush(self._events, (at, next(self._order), act))

    def _receive(self, now: float) -> None:
        self._waiting.append(now)
        self._at(now + self._rng.expovariate(self._rate_mps), self._receive)

    def _send(self, now: float) -> None:
        while self._waiting:
            hop = pick_hop(self._engine, RouteQuery("default"), now)
            if hop is None:
                return
            self._engine.begin(hop, "default", now)
            host = self.hosts[self._hops.index(hop)]
            self._at(host.answer_at(now), partial(self._end, hop, host, now, self._waiting.pop(0)))

    def _end(self, hop: Hop, host: Host, began: float, came: float, now: float) -> None:
        if self._rng.random() < host.lost:
            outcome = AttemptOutcome(hop, OutcomeKind.IN_DOUBT, began)
            self._waiting.insert(0, came)
        else:
            outcome = AttemptOutcome(hop, OutcomeKind.ACCEPTED, began, latency_s=now - began)
            host.taken.append(now)
            self.delays.append((came, now - came))
        self._engine.record(outcome, "default", now)


@pytest.mark.slow
@pytest.mark.parametrize("rate_mps", [5, 20, 200])
def test_the_quicker_host_carries_what_it_can(rate_mps: float) -> None:
    quick, slow = Host(), Host(latency_s=2.0)
    relay = Relay([quick, slow], rate_mps)
    relay.run(until=20)
    assert relay.p95_s(since=8, until=18) <= 1.5 * QUICK_S
    assert slow.taken, "now and then a message shows whether it still is slow"


def test_mail_that_comes_once_a_minute_uses_the_quicker_host() -> None:
    for order in (1, -1):
        quick, slow = Host(), Host(latency_s=2.0)
        Relay([quick, slow][::order], rate_mps=1 / 60).run(until=3600)
        assert len(slow.taken) <= 2 < 30 < len(quick.taken)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trouble", "rate_mps"),
    [
        (Host(latency_s=2.0), 5),
        (Host(latency_s=2.0), 20),
        (Host(latency_s=2.0), 100),
        (Host(lost=0.1), 5),
        (Host(lost=0.1), 20),
        (Host(lost=0.5), 20),
        (Host(capacity_mps=1.0), 20),
    ],
    ids=lambda value: f"{value.latency_s} s, {value.lost}, {value.capacity_mps}" if isinstance(value, Host) else None,
)
def test_a_host_in_trouble_gets_little_and_half_a_minute_after_it_the_same_as_others(
    trouble: Host, rate_mps: float
) -> None:
    well, ill = Host(), Host()
    relay = Relay([well, ill], rate_mps)
    begins, ends = SPELL_S
    relay.run(until=begins)
    ill.latency_s, ill.lost, ill.capacity_mps = trouble.latency_s, trouble.lost, trouble.capacity_mps
    relay.run(until=ends)
    ill.latency_s, ill.lost, ill.capacity_mps, ill.free_at = QUICK_S, 0.0, math.inf, 0.0
    relay.run(until=ends + 40)
    assert ill.rate(since=begins + 2, until=ends) < 0.35 * well.rate(since=begins + 2, until=ends)
    assert relay.p95_s(since=ends, until=ends + 39) <= 1.5 * QUICK_S
    assert ill.rate(since=ends + 30, until=ends + 40) == pytest.approx(
        well.rate(since=ends + 30, until=ends + 40), rel=0.25
    )


@pytest.mark.slow
def test_hosts_of_unequal_capacity_are_both_used_below_their_limits() -> None:
    small, large = Host(latency_s=0.01, capacity_mps=40), Host(latency_s=0.01, capacity_mps=80)
    relay = Relay([small, large], rate_mps=96)
    relay.run(until=40)
    assert small.rate(since=10, until=40) < 0.95 * 40
    assert large.rate(since=10, until=40) < 0.95 * 80
    assert relay.p95_s(since=10, until=39) < 0.15


def test_a_host_that_is_back_gets_mail_although_the_others_have_little_to_do() -> None:
    engine, chosen = build_engine(1, "abcde"), list[Hop]()
    fail(engine, host("a"), now=0.0)
    engine.on_timer(now=2.0)
    for _ in range(3):
        engine.record(AttemptOutcome(host("a"), OutcomeKind.ACCEPTED, began=2.0, probe=True), class_id="", now=2.0)
    for step in range(15, 200):
        hop = pick_hop(engine, RouteQuery(CLASS), now=step / 5)
        succeed(engine, hop, now=step / 5)
        chosen.append(hop)
    assert chosen[-50:].count(host("a")) == pytest.approx(10, abs=2)
