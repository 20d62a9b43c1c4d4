"""Silence: bounds, phi in between, and no accusation for one's own pause."""

from gossip.protocol.silence import Silence, TimeoutFactor
from gossip.settings import GossipSettings

SETTINGS = GossipSettings()


def heard(*intervals_s: float) -> Silence:
    silence, now = Silence(SETTINGS, 0.0), 0.0
    for interval in intervals_s:
        now += interval
        silence.record_hello(now)
    return silence


def test_regular_frames_are_missed_after_the_lower_bound() -> None:
    silence = heard(*[1.0] * 20)
    assert silence.limit_s == SETTINGS.silence_min_s
    assert 20 + 3.0 - silence.heard_at <= silence.limit_s
    assert 20 + 3.01 - silence.heard_at > silence.limit_s


def test_irregular_frames_are_given_more_time() -> None:
    assert SETTINGS.silence_min_s < heard(*[0.5, 2.5] * 10).limit_s < SETTINGS.silence_max_s


def test_no_session_is_waited_for_longer_than_the_upper_bound() -> None:
    assert heard(*[0.1, 30.0] * 10).limit_s == SETTINGS.silence_max_s


def test_a_local_pause_does_not_count_as_silence_of_a_peer() -> None:
    silence = heard(*[1.0] * 10)
    silence.touch(100.0)
    assert 102.9 - silence.heard_at <= silence.limit_s
    assert 103.1 - silence.heard_at > silence.limit_s


def test_many_frames_in_a_row_do_not_make_it_hasty() -> None:
    assert heard(*[0.001] * 200).limit_s >= SETTINGS.silence_min_s


def test_repeated_delays_lengthen_the_timeouts_more_and_for_longer_than_one_long_delay() -> None:
    frozen = TimeoutFactor()
    starved = TimeoutFactor()
    for _ in range(2):  # one pause is reported both as such and as a late timer
        frozen.record_lag(20, now=100)
    for now in range(50, 101, 10):
        starved.record_lag(2, now)
    assert (frozen.factor(now=101), frozen.factor(now=120)) == (3, 1)
    assert [starved.factor(now) for now in (100, 120, 161)] == [8, 6, 1]
