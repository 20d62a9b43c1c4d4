"""`Mesh(records=True)` lists the calls and answers of each relay's engine, and changes nothing in the run."""

import pytest

from smtp_edge.simulation import Mesh


def play(*, records):
    """Play a drain of a host and a restart of the relay. Return the recordings, and the arrivals of mail."""
    with Mesh(seed=5, records=records) as mesh:
        mesh.host("s1", 15)
        mesh.host("s2", 15)
        mesh.relay("a", exits=["s1", "s2"])
        mesh.load("a", 5, until=3)
        mesh.drain("s2", at=2)
        mesh.kill("a", at=4)
        mesh.restart("a", at=5)
        mesh.run(6)
        return mesh.relays["a"].recordings, mesh.ledger.arrived


@pytest.fixture(scope="module")
def recorded():
    return play(records=True)


def test_each_process_of_a_relay_has_the_calls_and_answers_of_its_engine(recorded):
    (first, second), _ = recorded
    chosen = {call.answer.split()[0] for call in first.calls if call.method == "pick"}
    assert {"host:s1", "host:s2"} <= chosen
    assert [call.arguments[0].id for call in first.calls if call.method == "drain_hop"] == ["host:s2"]
    assert "on_timer" in {call.method for call in second.calls}


def test_a_call_that_the_engine_makes_itself_is_left_out(recorded):
    (_, second), _ = recorded
    count = len(second.calls)
    second.engine.dry_runs.row("default", now=6.0)  # it calls `decide`
    assert [call.method for call in second.calls[count:]] == ["row"]


def test_recording_changes_nothing_in_the_run(recorded):
    _, arrivals = recorded
    assert arrivals
    assert play(records=False) == ([], arrivals)
