"""How often a smart host is asked for a session while there is no mail for it."""

from dataclasses import replace

import pytest

from gossip.linkstate import LinkStatus, Snapshot
from router.decision import AttemptOutcome, ExitHop, HopState, OutcomeKind, RouteQuery
from tests.support.simulation.example_meshes import (
    CLASS,
    build,
    build_engine,
    host,
    link,
    peer,
    pick_hop,
    record,
    succeed,
)

SPAN_S = 1800
REPORT_S = 10.0
"""Another relay's record changes this often, and is old in between."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "sessions_max"),
    [
        (OutcomeKind.ACCEPTED, SPAN_S / 60 + 1),
        (OutcomeKind.LOGIN_REFUSED, 6),  # after 1, 2, 4, 8 and 16 minutes
        (OutcomeKind.HOP_TEMPFAIL, SPAN_S / 36 + 8),  # 45 s less a fifth, after the first pauses
        (OutcomeKind.TLS_FAILED, SPAN_S / 36 + 8),
    ],
)
@pytest.mark.parametrize("reported", [LinkStatus.UP, LinkStatus.DOWN])
def test_an_idle_host_is_asked_as_rarely_as_documented_whatever_others_report(
    kind: OutcomeKind, sessions_max: float, reported: LinkStatus
) -> None:
    engine, sessions = build_engine(1), 0
    engine.record(AttemptOutcome(host("a"), OutcomeKind.ACCEPTED, began=0.0, latency_s=0.01), CLASS, now=0.0)
    other = record(2, [link(host("a"), status=reported)])
    for now in range(1, SPAN_S):
        for age_s, at in ((0.0, now), (6.0, now + 0.5)):
            if now % REPORT_S == 0:
                engine.apply(Snapshot(f"{at}", (record(1), replace(other, age_s=age_s))), now=at)
            engine.on_timer(now=at)
            for hop in engine.probes_due(now=at):
                of_host = hop == host("a")
                sessions += of_host
                engine.record(
                    AttemptOutcome(hop, kind if of_host else OutcomeKind.ACCEPTED, began=at, probe=True),
                    class_id="",
                    now=at,
                )
    assert sessions <= sessions_max


def test_mx_hosts_that_are_down_are_retried_by_due_mail_and_not_by_probes() -> None:
    engine = build_engine(1, hosts=(), direct=True)
    query = RouteQuery("mx:dead.test")
    hop = pick_hop(engine, query, now=0.0)
    assert hop is not None
    engine.begin(hop, query.class_id, now=0.0)
    engine.record(AttemptOutcome(hop, OutcomeKind.CONNECT_FAILED, began=0.0, reason="refused"), query.class_id, now=0.1)
    due = engine.next_timer(now=0.1)
    assert due is not None
    engine.on_timer(now=due)
    assert engine.adjacency.state_of(hop) is HopState.HALF_OPEN
    assert engine.next_timer(now=due) is None
    assert not engine.probes_due(now=due + 60)


@pytest.mark.slow
def test_among_a_thousand_dead_hosts_one_that_just_worked_is_advertised_and_tried_soon() -> None:
    engine, probed = build_engine(1, [*(f"dead{number}" for number in range(1000)), "z"]), 0
    while hops := engine.probes_due(now=1.0):
        probed += len(hops)
        for hop in hops:
            kind = OutcomeKind.ACCEPTED if hop == host("z") else OutcomeKind.CONNECT_FAILED
            engine.record(AttemptOutcome(hop, kind, began=1.0, probe=True), class_id="", now=1.0)
    assert probed == 1001
    engine.record(AttemptOutcome(host("z"), OutcomeKind.CONNECT_FAILED, began=1.5), CLASS, now=1.5)
    advertised = [item.hop for item in engine.links(now=1.5)]
    assert (len(advertised), advertised[-1]) == (200, "host:z")
    engine.on_timer(now=2.5)
    assert engine.adjacency.state_of(host("z")) is HopState.HALF_OPEN


def test_a_pause_that_a_second_retry_after_has_extended_still_ends() -> None:
    engine = build_engine(1)
    refused = AttemptOutcome(host("a"), OutcomeKind.LOGIN_REFUSED, began=0.0, retry_after_s=600)
    engine.record(replace(refused, probe=True), class_id="", now=1.0)
    engine.record(refused, CLASS, now=2.0)
    engine.on_timer(now=601.5)
    assert engine.adjacency.state_of(host("a")) is HopState.REFUSING
    engine.on_timer(now=602.0)
    assert engine.adjacency.state_of(host("a")) is HopState.HALF_OPEN


def test_accounts_at_one_server_are_probed_in_turn() -> None:
    accounts = [ExitHop(host(f"a{number}"), "account", server="smtp.example") for number in range(5)]
    engine = build(*accounts, ExitHop(host("other"), "other", server="other.example"))
    rounds = []
    for now in (1.0, 2.0, 3.0):
        probed = engine.probes_due(now)
        assert not engine.probes_due(now + 0.1)
        for hop in probed:
            engine.record(AttemptOutcome(hop, OutcomeKind.ACCEPTED, now, latency_s=0.2, probe=True), "", now + 0.2)
        rounds.append([hop.name for hop in probed])
    assert rounds == [["a0", "a1", "other"], ["a2", "a3"], ["a4"]]


def test_a_link_to_a_peer_is_advertised_unchanged_while_its_measurements_hardly_change() -> None:
    engine = build_engine(1)
    engine.apply(Snapshot("s", (record(2),)), now=0.0)
    advertised = []
    for now in range(1, 60):
        succeed(engine, peer(2), now=now)
        advertised.append(engine.links(now)[-1])
    assert len(set(advertised)) < 10


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_silent_host_is_not_probed_if_that_would_exceed_the_connections_of_the_cluster(is_shared: bool) -> None:
    engine = build(ExitHop(host("a"), "a", window_max=2, shared_window=is_shared))
    succeed(engine, host("a"), now=1.0)
    engine.begin(host("a"), CLASS, now=2.0, count=2)
    probed_at = []
    for now in range(4, 100):
        engine.on_timer(now)
        probed_at += [now for _ in engine.probes_due(now)]
    assert probed_at == ([] if is_shared else [5])
