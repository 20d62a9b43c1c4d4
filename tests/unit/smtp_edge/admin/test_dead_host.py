"""The admin API does not call a dead host busy."""

from router.decision import AttemptOutcome, OutcomeKind
from smtp_edge.admin.responses.convert import convert_row
from tests.support.simulation.example_meshes import CLASS, build_engine, host


def test_a_dead_host_is_down_while_a_probe_tests_it():
    engine = build_engine(1, ("a",), via=("a",))
    engine.record(AttemptOutcome(host("a"), OutcomeKind.CONNECT_FAILED, began=0.0, probe=True), CLASS, now=0.1)
    engine.on_timer(60.0)
    assert engine.link(host("a")).awaits_probe
    (hop,) = convert_row(engine.dry_runs.row(CLASS, 60.0)).next_hops
    assert (hop.state, hop.verdict) == ("down", "edge-down")
