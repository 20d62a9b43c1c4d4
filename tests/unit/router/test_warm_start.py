"""A backlog begins with the connections that a smart host took last time, and a limit that has fallen costs little."""

import heapq
import random
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import pytest

from gossip.linkstate import Snapshot, TakenConnections
from router.decision import AttemptOutcome, ExitHop, Hop, HopKind, HopState, OutcomeKind, RouteQuery
from router.engine import RoutingEngine
from router.links.warm_start import recall
from router.reading import About, Reading, Stage
from tests.support.simulation.example_meshes import CLASS, build, host, link, pick_hop, record

A = host("a")
DAY_S = 86_400
WALL = 1_800_000_000
EXIT = ExitHop(A, "a", window_max=50, account="one")
ACCEPTED = AttemptOutcome(A, OutcomeKind.ACCEPTED, began=0.0)
REFUSED = AttemptOutcome(A, OutcomeKind.CONNECT_FAILED, began=0.0)
GREETED_421 = replace(REFUSED, kind=OutcomeKind.HOP_TEMPFAIL)


class Refusal(NamedTuple):
    """How a host turns a connection away, and how long that takes."""

    after_s: float
    outcome: AttemptOutcome


TURNED_AWAY = {
    "too many": Refusal(after_s=0.2, outcome=replace(GREETED_421, reading=Reading(About.CONNECTIONS, Stage.CONNECT))),
    "not available": Refusal(after_s=0.2, outcome=replace(GREETED_421, reading=Reading(About.HOST, Stage.CONNECT))),
    "refused": Refusal(after_s=0.1, outcome=REFUSED),
    "silent": Refusal(after_s=2.5, outcome=REFUSED),
}


def taken(count: int, age_s: int = 0, lasted_s: int = 10, account: str = "one") -> TakenConnections:
    return TakenConnections(count, WALL - age_s - lasted_s, WALL - age_s, account)


def restart(report: TakenConnections | None, exit_hop: ExitHop = EXIT, listens_s: float = 0.0) -> RoutingEngine:
    engine = build(exit_hop)
    engine.limits.set_wall_clock(WALL, now=0.0)
    engine.limits.warm_start.restore({A.id: report} if report else {}, listens_s)
    engine.on_timer(now=0.0)
    return engine


def receive_reports(engine: RoutingEngine, reports: list[TakenConnections | None], now: float) -> None:
    """Apply the advertisements of other relays, one for each report."""
    others = [record(number, [replace(link(A), taken=report)]) for number, report in enumerate(reports, 2)]
    engine.apply(Snapshot("s", (record(1, [link(A)]), *others)), now)
    engine.on_timer(now)


@dataclass
class Provider:
    """A host that needs 0.6 s for a handshake and about 0.5 s for a message, and turns away surplus connections."""

    engine: RoutingEngine
    connections_max: int = 1000
    refusal: str = "refused"
    workers: int = 1000
    seed: int = 1
    now: float = 0.0
    turned_away: int = 0
    states: set[HopState | None] = field(default_factory=set)
    windows: list[int] = field(default_factory=list)

    def deliver(self, count: int, limit_s: float = 300.0) -> float:
        """Offer a backlog to the engine, and return the seconds until it is delivered or `limit_s` has passed."""
        engine, rng, began, idle, opened = self.engine, random.Random(self.seed), self.now, 0, 0
        running, free_at, measured = list[tuple[float, float, float, bool]](), [0.0] * self.workers, engine.link(A)
        assert measured is not None
        tick_at = self.now + 0.5
        while (count or running) and self.now < began + limit_s:
            while count and pick_hop(engine, RouteQuery(CLASS), self.now) == A:
                engine.begin(A, CLASS, self.now)
                count -= 1
                if not idle and opened >= self.connections_max:
                    heapq.heappush(running, (self.now + TURNED_AWAY[self.refusal].after_s, self.now, 0.0, False))
                    continue
                mail_at, idle, opened = (self.now, idle - 1, opened) if idle else (self.now + 0.6, 0, opened + 1)
                done_at = max(mail_at, free_at[0]) + 0.35 * rng.lognormvariate(0, 0.45)
                heapq.heapreplace(free_at, done_at)
                heapq.heappush(running, (done_at + 0.1, self.now, done_at + 0.1 - mail_at, True))
            if running and running[0][0] < tick_at:
                self.now, at, latency_s, accepted = heapq.heappop(running)
                outcome = ACCEPTED if accepted else TURNED_AWAY[self.refusal].outcome
                engine.record(replace(outcome, began=at, latency_s=latency_s), CLASS, self.now)
                idle, count, self.turned_away = (
                    idle + accepted,
                    count + (not accepted),
                    self.turned_away + (not accepted),
                )
            else:
                self.now, tick_at = tick_at, tick_at + 0.5
                engine.on_timer(self.now)
                if measured.awaits_probe and self.connections_max and engine.probes_due(self.now):
                    engine.record(replace(ACCEPTED, began=self.now, probe=True), class_id="", now=self.now)
            self.states.add(measured.breaker.state)
            self.windows.append(measured.window.size)
        return self.now - began

    def rest(self, seconds: float) -> None:
        self.now += seconds
        self.engine.on_timer(self.now)

    def report(self) -> TakenConnections:
        self.rest(seconds=10)
        return self.engine.limits.warm_start.known()[A.id]


@pytest.mark.parametrize(
    ("own", "others", "part"),
    [
        pytest.param(None, [None], 0, id="nobody knows"),
        pytest.param(taken(count=50, age_s=DAY_S), [], 50, id="a day old"),
        pytest.param(taken(count=50, age_s=2 * DAY_S), [], 25, id="two days old"),
        pytest.param(taken(count=50, age_s=30 * DAY_S), [], 0, id="a month old"),
        pytest.param(taken(count=50, age_s=-3600), [], 0, id="from the future"),
        pytest.param(taken(count=50), [None, None], 16, id="one relay has had it all"),
        pytest.param(None, [taken(count=50)], 25, id="from a peer"),
        pytest.param(
            taken(count=50), [taken(count=50, age_s=2), taken(count=50, age_s=5)], 50, id="all at the same time"
        ),
        pytest.param(taken(count=50), [taken(count=50, age_s=11)], 25, id="one after the other"),
        pytest.param(taken(count=50, age_s=600), [taken(count=12)], 6, id="the limit has fallen"),
        pytest.param(taken(count=10), [taken(count=50)], 10, id="this address gets fewer"),
    ],
)
def test_a_relay_recalls_its_part_of_the_last_backlog(
    own: TakenConnections | None, others: list[TakenConnections | None], part: int
) -> None:
    assert recall(own, others, WALL) == part


@pytest.mark.parametrize(
    ("report", "exit_hop", "slots"),
    [
        (None, EXIT, 5),
        (taken(count=40), EXIT, 40),
        (taken(count=40), replace(EXIT, window_max=12), 12),
        (taken(count=40, account="another"), EXIT, 5),
        (taken(count=40, age_s=30 * DAY_S), EXIT, 5),
    ],
)
def test_the_first_window_after_a_restart(report: TakenConnections | None, exit_hop: ExitHop, slots: int) -> None:
    assert restart(report, exit_hop).adjacency.free_slots(A, now=0.0) == slots


def test_a_backlog_is_reported_and_light_mail_is_not() -> None:
    provider = Provider(restart(report=None))
    provider.deliver(count=2)
    provider.rest(seconds=60)
    assert provider.engine.links(provider.now)[0].taken is None
    provider.deliver(count=600)
    report = provider.report()
    assert (report.count, provider.engine.links(provider.now)[0].taken) == (50, report)
    provider.rest(seconds=60)
    provider.deliver(count=8)
    assert provider.report() == report


def test_the_window_of_a_running_relay_ages_too() -> None:
    provider, slots = Provider(restart(report=None)), []
    provider.deliver(count=600)
    for days in (1, 2, 30):
        provider.rest(days * DAY_S)
        slots.append(provider.engine.adjacency.free_slots(A, provider.now))
    assert slots == [50, 25, 5]


def test_a_relay_learns_from_peers_with_the_same_account() -> None:
    engine = restart(report=None)
    receive_reports(engine, [taken(count=50, account="another")], now=1.0)
    assert engine.adjacency.free_slots(A, now=1.0) == 5
    receive_reports(engine, [taken(count=50), None], now=2.0)
    assert (engine.adjacency.free_slots(A, now=2.0), engine.links(now=2.0)[0].taken) == (16, None)


def test_a_relay_that_looks_for_its_cluster_does_not_take_all_connections() -> None:
    joined, alone = restart(taken(count=50), listens_s=5), restart(taken(count=50), listens_s=5)
    assert joined.adjacency.free_slots(A, now=0.0) == 5
    receive_reports(joined, [None], now=1.0)
    alone.on_timer(now=5.0)
    assert (joined.adjacency.free_slots(A, now=1.0), alone.adjacency.free_slots(A, now=5.0)) == (25, 50)


def test_mx_hosts_are_not_remembered() -> None:
    domain = Hop(HopKind.MX, "example.org")
    engine = build(EXIT, ExitHop(domain, "example.org"))
    engine.limits.set_wall_clock(WALL, now=0.0)
    engine.limits.warm_start.restore({domain.id: taken(count=20, account="")}, listens_until=0.0)
    engine.on_timer(now=0.0)
    assert (engine.adjacency.free_slots(domain, now=0.0), engine.limits.warm_start.known()) == (2, {})


@pytest.mark.slow
def test_the_quick_replies_of_the_first_round_do_not_close_a_remembered_window() -> None:
    for seed in range(10):
        provider = Provider(restart(taken(count=50)), seed=seed)
        provider.deliver(count=800)
        assert min(provider.windows) >= 45, seed


@pytest.mark.slow
def test_a_host_that_now_lets_mail_wait_is_remembered_with_fewer_connections() -> None:
    provider = Provider(restart(taken(count=50)), workers=4)
    provider.deliver(count=1500)
    assert provider.report().count <= 15


@pytest.mark.parametrize("refusal", TURNED_AWAY)
@pytest.mark.parametrize(("count", "most_s"), [(60, 7.0), (1000, 60.0)])
def test_a_limit_that_has_fallen_takes_no_host_out_of_use(refusal: str, count: int, most_s: float) -> None:
    provider = Provider(restart(taken(count=50)), connections_max=10, refusal=refusal)
    assert provider.deliver(count) < most_s  # ten connections deliver 20 messages a second
    assert provider.states <= {HopState.UNKNOWN, HopState.UP}
    assert provider.turned_away <= 46
    assert count < 100 or provider.report().count in (10, 11)


def test_a_host_that_refuses_every_connection_is_down_and_starts_slowly_afterwards() -> None:
    provider = Provider(engine := restart(taken(count=50)), connections_max=0)
    provider.deliver(count=100, limit_s=0.6)
    assert (HopState.DOWN in provider.states, provider.turned_away) == (True, 50)
    assert not engine.limits  # the outage has left no learned limit
    provider.connections_max = 1000
    provider.deliver(count=4)
    provider.rest(seconds=1)
    assert engine.adjacency.state_of(A) is HopState.UP
    assert engine.adjacency.free_slots(A, provider.now) < 10


def test_a_probe_that_is_refused_beside_a_backlog_does_not_count_as_a_failure() -> None:
    engine = restart(taken(count=50))
    engine.begin(A, CLASS, now=0.0, count=50)
    engine.record(replace(REFUSED, probe=True), class_id="", now=0.1)
    assert engine.adjacency.state_of(A) is HopState.UNKNOWN
