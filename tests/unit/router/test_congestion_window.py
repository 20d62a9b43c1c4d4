"""The window of a link opens while more transactions help, and closes when they only wait at the next hop."""

import heapq
import random
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from router.links.congestion_window import CongestionWindow


def build(size: int = 2, size_max: int = 20) -> CongestionWindow:
    return CongestionWindow(size, size_max, queued=2, latency_floor_s=0.02)


def answer(window: CongestionWindow, latency_s: float, count: int, *, filled: bool = True) -> None:
    for _ in range(count):
        if filled:
            window.note_filled()
        window.observe(latency_s, wall_s=0.0)


def keep_busy(window: CongestionWindow, latency_s: Callable[[], float], until: float, now: float = 0.0) -> list[int]:
    """Keep the window full until a time, and return its size after each reply."""
    sizes = []
    while now < until:
        took_s = latency_s()
        now += took_s / window.size
        window.note_filled()
        window.observe(took_s, now)
        sizes.append(window.size)
    return sizes


def test_a_new_window_triples_up_to_20_and_then_doubles() -> None:
    window = build(size_max=50)
    answer(window, latency_s=0.4, count=9)
    assert window.size == 20
    answer(window, latency_s=0.4, count=20)
    assert window.size == 40
    answer(window, latency_s=0.4, count=10)
    assert window.size == 50


def start_cold(seed: int, workers: int) -> list[int]:
    """Return the sizes of a new window during four seconds, at a host whose handshake takes 0.6 s."""
    window = build(size=5, size_max=50)
    rng = random.Random(seed)
    now = 0.0
    sizes = []
    free_at, connections, running = [0.0] * workers, 0, list[tuple[float, float]]()
    while now < 4:
        while len(running) < window.size:
            began = now + (0.6 if len(running) >= connections else 0.0)
            ended = max(began, free_at[0]) + 0.35 * rng.lognormvariate(0, 0.45)
            heapq.heapreplace(free_at, ended)
            heapq.heappush(running, (ended + 0.16, began))
            connections = max(connections, len(running))
        window.note_filled()
        now, began = heapq.heappop(running)
        window.observe(now - began, now)
        sizes.append(window.size)
    return sizes


def test_a_new_window_is_soon_open_at_a_distant_host_but_not_at_one_that_queues() -> None:
    assert sum(start_cold(seed, workers=100)[-1] == 50 for seed in range(20)) >= 17
    assert max(max(start_cold(seed, workers=4)) for seed in range(20)) <= 35


def test_a_window_that_our_mail_does_not_fill_stays() -> None:
    window = build()
    answer(window, latency_s=0.01, count=100, filled=False)
    assert window.size == 2


def test_window_settles_where_a_few_messages_queue() -> None:
    window = build(size_max=50)
    sizes = keep_busy(window, lambda: 0.05 * window.size, until=100)  # a hop that serves one at a time in 50 ms
    assert 3 <= max(sizes[-100:]) <= 7


def test_window_shrinks_when_only_the_latency_grows() -> None:
    window = build()
    answer(window, latency_s=0.03, count=100)
    assert window.size == 20
    answer(window, latency_s=0.3, count=400)
    assert window.size <= 7


@pytest.mark.parametrize("seed", range(3))
def test_varying_reply_times_do_not_shrink_the_window(seed: int) -> None:
    rng = random.Random(seed)
    sizes = keep_busy(
        build(size_max=50), lambda: 5 if rng.random() < 0.005 else 0.35 * rng.lognormvariate(0, 0.45), until=200
    )
    assert sum(sizes) / len(sizes) > 47


def test_the_quick_replies_that_arrive_first_are_not_taken_for_the_normal_ones() -> None:
    for seed in range(30):
        window = build(size=5, size_max=50)
        rng = random.Random(seed)
        now = 0.0
        running = []
        while now < 15:
            while len(running) < window.size:
                heapq.heappush(running, (now + rng.lognormvariate(-0.1, 0.45), now))
            window.note_filled()
            now, began = heapq.heappop(running)
            window.observe(now - began, now)
        assert window.size >= 45, f"seed {seed}"


@pytest.mark.parametrize(("workers", "sizes"), [(100, range(20, 21)), (2, range(3, 7))])
def test_a_slower_hop_is_distinguished_from_one_that_queues(workers: int, sizes: range) -> None:
    window = build()
    answer(window, latency_s=0.1, count=100)
    keep_busy(window, lambda: 0.4 * max(1, window.size / workers), until=280)
    assert window.size in sizes


@pytest.mark.parametrize("began", [3.0, 17.0])
def test_all_relays_halve_their_windows_at_the_same_time(began: float) -> None:
    window = build()
    keep_busy(window, lambda: 0.4, until=299.9, now=began)
    assert (window.size, window.settled) == (20, True)
    keep_busy(window, lambda: 0.4, until=300.1, now=299.9)
    assert (window.size, window.settled) == (10, False)


def test_a_fast_hop_may_jitter() -> None:
    window = build()
    answer(window, latency_s=0.001, count=10)
    answer(window, latency_s=0.019, count=100)
    assert window.size == 20


def test_a_window_begins_again_small_and_fast_after_an_outage() -> None:
    window = build()
    answer(window, latency_s=0.01, count=100)
    for _ in range(40):
        window.shrink()
    assert window.size == 1
    window.reopen(size=2)
    answer(window, latency_s=0.01, count=3)
    assert window.size == 8


@given(st.lists(st.floats(0, 10), max_size=200))
def test_window_stays_within_its_bounds(latencies_s: list[float]) -> None:
    window = build()
    for number, latency_s in enumerate(latencies_s):
        window.note_filled()
        window.observe(latency_s, wall_s=5.0 * number)
        assert 1 <= window.size <= 20
    window.shrink()
    assert 1 <= window.size <= 20


def test_a_window_that_is_far_too_large_takes_no_new_baseline_from_its_own_queue() -> None:
    window = build(size_max=50)
    answer(window, latency_s=0.2, count=30)
    keep_busy(window, lambda: 0.2 * window.size, until=50, now=15)  # the host works on one message at a time
    assert window.baseline_s == pytest.approx(0.2)


def test_a_host_that_has_become_slow_is_not_long_left_with_one_message_at_a_time() -> None:
    window = build(size=5)
    answer(window, latency_s=0.2, count=30, filled=False)
    sizes = keep_busy(window, lambda: 4.0, until=90)
    assert sizes.count(1) <= 3
    assert window.baseline_s == pytest.approx(4.0)
