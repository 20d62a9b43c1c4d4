"""Which domains a relay remembers, and which of them it advertises."""

import pytest

from gossip.linkstate import LinkStatus, Snapshot
from router import domains
from router.decision import AttemptOutcome, Hop, HopState, OutcomeKind, RouteQuery
from router.engine import RoutingEngine
from router.links import advertisement
from router.reading import About, Reading, Stage
from tests.support.simulation.example_meshes import build_engine, fail, host, link, pick_hop, record

DAY_S = 86_400.0


def attempt(engine: RoutingEngine, name: str, now: float, kind: OutcomeKind = OutcomeKind.ACCEPTED) -> Hop:
    hop = Hop.parse(f"mx:{name}")
    assert pick_hop(engine, RouteQuery(hop.id), now) == hop
    engine.begin(hop, hop.id, now)
    engine.record(AttemptOutcome(hop, kind, now, latency_s=0.01), hop.id, now)
    return hop


def build_direct(*, with_peer: bool = False) -> RoutingEngine:
    engine = build_engine(1, hosts=(), direct=True)
    if with_peer:
        engine.apply(Snapshot("root", (record(1), record(2))), now=0.0)
    return engine


def remembered(engine: RoutingEngine, now: float) -> list[str]:
    engine.on_timer(now)
    return sorted(measured.hop.name for measured in engine.measured_links() if measured.is_exit)


def advertised(engine: RoutingEngine, now: float) -> dict[str, LinkStatus]:
    engine.on_timer(now)
    return {state.hop: state.status for state in engine.links(now) if state.hop.startswith("mx:")}


def test_an_idle_domain_leaves_no_link_class_or_site() -> None:
    engine, forgotten = build_direct(), list[str]()
    engine.domains.on_forget = forgotten.extend
    hop = attempt(engine, "a.example", now=0)
    assert (remembered(engine, now=299), engine.views.class_ids, forgotten) == (["a.example"], [hop.id], [])
    assert (remembered(engine, now=301), engine.views.class_ids, forgotten) == ([], [], [hop.id])
    assert (len(engine.views), engine.sites.get(hop), list(engine.sites.all())) == (0, None, [])


def test_a_forgotten_domain_gets_a_new_link_and_is_known_to_have_worked() -> None:
    engine = build_direct()
    attempt(engine, "a.example", now=5)
    assert (remembered(engine, now=400), engine.adjacency.domain_answered_at) == ([], 5)
    measured = engine.link(attempt(engine, "a.example", now=500, kind=OutcomeKind.CONNECT_FAILED))
    assert measured is not None
    assert (measured.breaker.state, measured.breaker.succeeded_at) == (HopState.DOWN, 5)


def test_a_flood_of_new_domains_is_bounded_and_spares_the_busy_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(domains, "IDLE_MAX", 3)
    engine = build_direct()
    for _ in range(10):
        attempt(engine, "busy.example", now=0)
    for number in range(1, 9):
        attempt(engine, f"d{number}.example", now=number)
    assert remembered(engine, now=20) == ["busy.example", "d7.example", "d8.example"]


def test_a_domain_is_remembered_while_it_has_mail_an_attempt_or_a_pin() -> None:
    engine = build_direct()
    deferred, queued, sending, pinned, _ = (attempt(engine, f"{name}.example", now=0) for name in "abcde")
    engine.domains.list_waiting = lambda: {deferred.id}
    engine.backlogs.set_own(queued.id, count=1)
    engine.begin(sending, sending.id, now=0)
    engine.orders.pin(pinned.id, pinned, until=2 * DAY_S, now=0)
    assert remembered(engine, now=DAY_S) == ["a.example", "b.example", "c.example", "d.example"]


def test_a_failed_domain_is_remembered_for_an_hour() -> None:
    engine = build_direct()
    attempt(engine, "a.example", now=0, kind=OutcomeKind.CONNECT_FAILED)
    assert [remembered(engine, now) for now in (5, 3500, 3700)] == [["a.example"], ["a.example"], []]


def test_a_throttled_domain_is_remembered_until_its_pause_is_over() -> None:
    engine = build_direct()
    hop, reading = attempt(engine, "a.example", now=0), Reading(About.RATE, Stage.RCPT)
    engine.begin(hop, hop.id, now=0)
    engine.record(
        AttemptOutcome(hop, OutcomeKind.MESSAGE_REFUSED, began=0, reading=reading, retry_after_s=7200), hop.id, now=0
    )
    assert remembered(engine, now=7000) == ["a.example"]
    engine.on_timer(now=DAY_S)
    assert remembered(engine, now=DAY_S + 2) == []


def test_domains_with_mail_are_bounded_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(domains, "DOMAINS_MAX", 2)
    engine = build_direct()
    waiting = {attempt(engine, f"d{number}.example", now=number).id for number in range(5)}
    engine.domains.list_waiting = lambda: waiting
    assert remembered(engine, now=10) == ["d3.example", "d4.example"]


def test_the_class_of_a_domain_that_peers_deliver_to_is_forgotten_with_its_mail() -> None:
    engine = build_engine(1)
    engine.backlogs.set_own("mx:waiting.example", count=1)
    for name in ("mx:waiting.example", "mx:gone.example"):
        engine.pick(RouteQuery(name), now=0)
    engine.on_timer(now=1)
    assert [name for name in engine.views.class_ids if name.startswith("mx:")] == ["mx:waiting.example"]


@pytest.mark.parametrize("with_peer", [False, True])
def test_only_what_a_peer_would_not_assume_is_advertised(with_peer: bool) -> None:
    engine = build_direct(with_peer=with_peer)
    attempt(engine, "once.example", now=0)
    attempt(engine, "dead.example", now=0, kind=OutcomeKind.CONNECT_FAILED)
    assert ("mx:dead.example" in {state.hop for state in engine.links(now=0)}) == with_peer
    for _ in range(10):
        attempt(engine, "busy.example", now=0)
    expected = {"mx:busy.example": LinkStatus.UP, "mx:dead.example": LinkStatus.DOWN}
    assert advertised(engine, now=0.1) == (expected if with_peer else {})


def test_a_working_domain_is_advertised_while_a_peer_reports_it_down() -> None:
    engine = build_direct(with_peer=True)
    hop = attempt(engine, "a.example", now=0)
    engine.apply(Snapshot("next", (record(1), record(2, [link(hop, LinkStatus.DOWN)]))), now=1)
    attempt(engine, "a.example", now=1)
    assert advertised(engine, now=2) == {hop.id: LinkStatus.UP}


def test_only_the_last_used_domains_are_advertised(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(advertisement, "DOMAINS_ADVERTISED_MAX", 2)
    engine = build_direct(with_peer=True)
    for second, name in enumerate(("old.example", "z.example", "a.example")):
        attempt(engine, name, now=second, kind=OutcomeKind.CONNECT_FAILED)
    assert [state.hop for state in engine.links(now=2) if state.classes] == ["mx:a.example", "mx:z.example"]


def test_small_backlogs_of_domains_leave_room_for_routes_in_the_advertisement() -> None:
    engine = build_direct()
    for number in range(300):
        engine.backlogs.set_own(f"mx:d{number}.example", count=1)
    engine.backlogs.set_own("mx:large.example", count=50)
    engine.backlogs.set_own("relay", count=1)
    assert [item.class_id for item in engine.load(now=0).classes] == ["mx:large.example", "relay"]


def test_dead_domains_do_not_slow_the_retries_of_a_smart_host() -> None:
    engine = build_engine(1, hosts=("a",), direct=True)
    for number in range(200):
        attempt(engine, f"d{number}.example", now=0, kind=OutcomeKind.CONNECT_FAILED)
    fail(engine, host("a"))
    engine.on_timer(now=1)
    assert engine.adjacency.state_of(host("a")) is HopState.HALF_OPEN


def test_a_row_of_the_routing_table_names_no_other_domain() -> None:
    engine = build_direct()
    hop, _ = attempt(engine, "a.example", now=0), attempt(engine, "b.example", now=0)
    assert [candidate.hop for candidate in engine.dry_runs.row(hop.id, now=0).decision.candidates] == [hop]
