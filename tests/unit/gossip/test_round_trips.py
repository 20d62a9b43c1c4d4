import math
import random

import pytest

from gossip.protocol.quarantine import VerifyBudget
from gossip.protocol.session import GossipSession
from gossip.protocol.silence import Silence
from gossip.round_trips import Queueing, ShortestTrip, stretch
from gossip.settings import GossipSettings
from gossip.wire.frames import Hello


@pytest.mark.parametrize(
    ("limit_s", "queueing_s", "expected_s"), [(2.5, 0, 2.5), (2.5, 1.5, 11.5), (1, 9, 13), (15, 2, 20), (60, 2, 60)]
)
def test_a_limit_grows_with_the_queueing_within_bounds(limit_s, queueing_s, expected_s):
    assert stretch(limit_s, queueing_s) == expected_s


@pytest.mark.parametrize(
    ("samples", "now", "expected_s"),
    [
        ({0: 0.09}, 1, 0),
        ({0: 1.5}, 19, 1.5),
        ({0: 1.5}, 20, 0),
        ({0: 1.5, 2: 0.0}, 2, 1.5),
        ({0: 1.5, 2: 0.0, 3: 0.0}, 3, 0),
    ],
)
def test_queueing_ignores_jitter_and_a_short_drain_and_is_forgotten(samples, now, expected_s):
    queueing = Queueing()
    for at, sample_s in samples.items():
        queueing.record(sample_s, at)
    assert queueing.estimate_s(now) == expected_s


def test_a_line_that_has_become_longer_counts_as_long_and_quiet_within_an_hour():
    shortest = ShortestTrip()
    shortest.record(0.25, 0)
    excess_s = [shortest.record(1.0, 60 * minute) for minute in range(1, 61)]
    assert (excess_s[58], excess_s[59], shortest.seconds) == (0.75, 0, 1.0)


def build_session() -> GossipSession:
    return GossipSession(Silence(GossipSettings(), 0), 0, VerifyBudget(1, 1, 0), VerifyBudget(1, 1, 0))


def greet(sender: GossipSession, receiver: GossipSession, now: float, delay_s: float, lag_ms: int = 0) -> Hello:
    hello = sender.next_hello(0, 0, now, lag_ms=lag_ms, wanted=True)
    receiver.record_hello(hello, now + delay_s)
    return hello


@pytest.mark.parametrize(("delay_s", "ahead_s"), [(0, 300), (72, None)])
def test_a_hello_that_has_waited_tells_nothing_of_the_peers_clock(delay_s, ahead_s):
    own, peer = build_session(), build_session()
    greet(own, peer, 0, 0)
    own.record_hello(peer.next_hello(0, 0, 1, lag_ms=0, wanted=True, wall=1301), 1 + delay_s)
    assert own.measure_clock_ahead_s(100, 1100) == ahead_s


def test_a_lease_never_has_more_grace_than_the_peer_has_promised():
    rng = random.Random(1)
    owner, voter = build_session(), build_session()
    graces_s = set()
    for now in range(0, 400, 2):
        greet(owner, voter, now, rng.choice([0.01, 0.01, 0.9]))
        greet(voter, owner, now + 1, 0.01)
        graces_s.add(owner.grace_s)
        assert owner.confirmed_at + owner.grace_s <= max(voter.hello_at, voter.line.excused_until)
    assert min(graces_s) == 0
    assert max(graces_s) == pytest.approx(5.34, abs=0.02)


@pytest.mark.parametrize(("is_paused", "lag_ms", "expected_s"), [(False, 0, 2), (True, 0, 0), (False, 2000, 0)])
def test_a_node_that_is_late_itself_does_not_make_its_line_seem_busy(is_paused, lag_ms, expected_s):
    own, peer = build_session(), build_session()
    greet(own, peer, 0, 0)
    greet(peer, own, 0, 0)
    greet(own, peer, 1, 2)
    if is_paused:
        own.restart_timeouts(3)
    greet(peer, own, 3, 0, lag_ms)
    assert math.isclose(own.line.queueing.estimate_s(3), expected_s)
