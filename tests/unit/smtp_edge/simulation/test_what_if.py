"""What-if against reality: predict, make it happen, measure."""

from collections.abc import Callable, Iterator

import pytest

from router.decision import Hop, HopKind
from router.explain.whatif import Hypothesis, WhatIfAnswer
from smtp_edge.simulation import Mesh
from tests.long_form import FULL, for_release

pytestmark = pytest.mark.slow

LOAD = {"a": 25.0, "b": 20.0, "c": 20.0}
BUSY_S, SETTLED_S, END_S = 30.0, 35.0, 55.0
"""Gossip holds back small changes of a measured capacity for ten seconds, so the first estimates must have passed."""


def host(name: str) -> Hop:
    return Hop(HopKind.SMART_HOST, name)


@pytest.fixture
def mesh() -> Iterator[Mesh]:
    """Busy enough for every host to have been seen at its limit: 75 a second are offered, 70 can be delivered."""
    with Mesh(seed=3) as made:
        for name, mps in (("s1", 10), ("s2", 20), ("s3", 40)):
            made.host(name, mps)
        made.relay("a", exits=["s1", "s2", "s3"])
        made.relay("b", exits=["s2", "s3"])
        made.relay("c", exits=["s3"])
        for relay, mps in LOAD.items():
            made.load(relay, mps + 10 / 3, until=BUSY_S, even=True)
            made.load(relay, mps, since=BUSY_S, even=True)
        yield made


def ask(mesh: Mesh, hypothesis: Hypothesis) -> WhatIfAnswer:
    asked = mesh.relays["a"]
    (answer,) = asked.engine.explanations.what_if(hypothesis, asked.now(), load_mps=sum(LOAD.values()))()
    return answer


CASES = [
    pytest.param(
        Hypothesis(exits_down=frozenset({host("s3")})),
        lambda mesh: mesh.kill("s3"),
        id="the largest host dies",
        marks=pytest.mark.release,
    ),
    pytest.param(
        Hypothesis(factors={host("s3"): 0.5}),
        lambda mesh: mesh.degrade("s3", speed=0.5, error_rate=0.0),
        id="the largest host at half its speed",
    ),
    pytest.param(
        Hypothesis(exits_down=frozenset({host("s2")})), lambda mesh: mesh.kill("s2"), id="the second host dies"
    ),
]


@pytest.mark.release
@pytest.mark.parametrize(("hypothesis", "happen"), CASES if FULL else CASES[:2])
def test_predicted_throughput_and_shares_are_what_happens(
    mesh: Mesh, hypothesis: Hypothesis, happen: Callable[[Mesh], None]
) -> None:
    mesh.run(BUSY_S)
    answer = ask(mesh, hypothesis)
    happen(mesh)
    mesh.run(END_S - mesh.now)
    seen = mesh.throughput_mps(SETTLED_S, END_S)
    assert answer.then.delivered_mps == pytest.approx(seen, rel=0.1)
    assert answer.then.delivered_mps <= answer.then.bound_mps * 1.001
    shares = mesh.shares(since=SETTLED_S)
    for name in ("s1", "s2", "s3"):
        assert answer.then.share(host(name)) == pytest.approx(shares[name], abs=0.1 * max(shares.values())), name


@pytest.mark.release
@pytest.mark.parametrize("load_mps", [*for_release(45), 90], ids=["the others can carry the load", "mail waits"])
def test_the_clients_of_a_relay_that_dies_turn_to_the_others(load_mps: float) -> None:
    with Mesh(seed=3) as mesh:
        for name in "abc":
            mesh.host(f"s{name}", 30)
            mesh.relay(name, exits=[f"s{name}"])
        for name in "abc":
            mesh.load(name, 31, until=BUSY_S, even=True)
            for others in ("ac", "ca"):
                mesh.load(name, load_mps / 6, since=BUSY_S, fallback=list(others), even=True)
        mesh.run(BUSY_S)
        asked, hypothesis = mesh.relays["a"], Hypothesis(relays_down=frozenset({mesh.relays["b"].node_id}))
        (answer,) = asked.engine.explanations.what_if(hypothesis, asked.now(), load_mps=load_mps)()
        mesh.kill("b")
        mesh.run(END_S - mesh.now)
        assert answer.then.offered_mps == pytest.approx(load_mps)
        assert answer.then.delivered_mps == pytest.approx(mesh.throughput_mps(SETTLED_S, END_S), rel=0.1)
