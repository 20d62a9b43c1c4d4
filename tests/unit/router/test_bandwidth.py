"""A line's bandwidth is what passes while uploads stand, and it limits the bytes that are on their way."""

import random

import pytest

from router.decision import AttemptOutcome, Hop, HopState, OutcomeKind
from router.links.bandwidth import TRIAL_PAUSE_S, Line
from router.links.measured_link import build_link
from router.settings import RouterSettings
from router.uploads import LineLoad, Progress, join_loads, sum_by_class

MB = 1_000_000
TICK_S = 0.1


class Network:
    """Moves the uploads of a line, and reports their progress as a client would."""

    def __init__(self, bytes_per_s, *, each_max=float("inf"), round_trip_s=0.001):
        self.line = Line()
        self.now = 0.0
        self.bytes_per_s = bytes_per_s
        self.each_max = each_max
        self.round_trip_s = round_trip_s
        self.began = {}

    def begin(self, size_bytes):
        upload = self.line.begin(size_bytes, self.now)
        self.began[upload] = self.now
        return upload

    def run(self, duration_s, *, refill=0, **state):
        """Let time pass. With `refill`, messages of that size begin whenever the line has room."""
        for _ in range(round(duration_s / TICK_S)):
            while refill and self.has_room(refill):
                self.begin(refill)
            self.now += TICK_S
            share = TICK_S * min(self.each_max, self.bytes_per_s / len(self.line.uploads))
            self.line.observe({it: self.report(it, share, state) for it in self.line.uploads}, self.now)
            for upload in [it for it in self.line.uploads if not it.unsent_bytes]:
                self.line.end(upload, self.now, is_accepted=True)

    def report(self, upload, share, state):
        unsent_bytes = max(0, round(upload.unsent_bytes - share))
        state = state or {"is_in_network": unsent_bytes > 0}
        return Progress(unsent_bytes, self.now - self.began[upload], self.round_trip_s, **state)

    def has_room(self, size_bytes, may_try_more=True):
        return self.line.has_room(size_bytes, self.now, may_try_more=may_try_more)


def test_half_a_second_of_a_queueing_upload_shows_the_bandwidth():
    network = Network(250_000)
    network.begin(4 * MB)
    network.run(0.4)
    assert network.line.bandwidth == 0
    network.run(0.2)
    assert network.line.bandwidth == pytest.approx(250_000)


def test_slow_start_on_a_long_line_is_no_bandwidth():
    network = Network(250_000, round_trip_s=0.3)
    network.begin(400_000)
    network.run(1.5)
    assert network.line.bandwidth == 0


def test_a_host_that_reads_slowly_has_no_narrow_line():
    network = Network(500_000)
    network.begin(5 * MB)
    assert not network.has_room(5 * MB)
    network.run(3, is_window_closed=True)
    assert network.line.bandwidth == 0
    assert network.has_room(5 * MB)


@pytest.mark.parametrize(("size_bytes", "has_room"), [(2000, True), (300_000, True), (MB, False), (40 * MB, False)])
def test_only_mail_of_a_smaller_size_class_begins_on_a_full_line(size_bytes, has_room):
    network = Network(250_000)
    network.begin(4 * MB)
    network.run(1)
    assert network.has_room(size_bytes, may_try_more=False) is has_room
    assert network.line.count_overtaken(size_bytes) == has_room


def test_a_shared_line_gets_a_second_upload_only_now_and_then():
    network = Network(250_000)
    network.run(2, refill=MB)
    assert len(network.line.uploads) == 2
    network.run(20, refill=MB)
    assert network.line.waiting_bytes <= 1.3 * MB
    assert network.line.describe_load(network.now).spare_count == 0
    assert network.line.describe_load(network.now + TRIAL_PAUSE_S).spare_count == 1


def test_connections_are_added_while_each_adds_bytes():
    network = Network(2 * MB, each_max=250_000)
    network.run(12, refill=10 * MB)
    assert network.line.bandwidth == pytest.approx(2 * MB, rel=0.05)
    assert len(network.line.uploads) <= 16


def test_an_upload_that_hangs_stops_holding_other_mail_back():
    network = Network(0)
    network.begin(4 * MB)
    network.run(2.5)
    assert not network.has_room(4 * MB)
    network.run(1)
    assert network.has_room(4 * MB)
    assert network.line.bandwidth == 0


def test_the_bandwidth_is_forgotten_when_much_more_passes():
    network = Network(250_000)
    network.begin(4 * MB)
    network.run(1)
    network.bytes_per_s = 100 * MB
    network.run(0.1)
    assert network.line.bandwidth == 0
    assert network.line.carried_bytes == 4 * MB


def test_a_load_drains_from_its_smallest_mail_on():
    load = LineLoad(100_000, sum_by_class([2000, 50_000, 300_000, 5 * MB]))
    assert [load.count_ahead(size) for size in (1000, 20_000, 200_000, MB)] == [2000, 52_000, 352_000, 5_352_000]
    assert load.drain(1).bytes_by_class == (0, 0, 252_000, 5 * MB, 0, 0)


def test_two_lines_have_room_for_two_large_messages():
    busy = LineLoad(100_000, sum_by_class([5 * MB]))
    idle = LineLoad(100_000, sum_by_class([]))
    assert join_loads([busy, idle]).has_room(5 * MB, 2)
    assert not join_loads([busy, busy]).has_room(5 * MB, 2)


@pytest.mark.parametrize(
    ("bytes_per_s", "waited_s", "state"),
    [(250_000, 1.0, HopState.UNKNOWN), (250_000, 0.01, HopState.DOWN), (0, 1.0, HopState.DOWN)],
    ids=["a timeout on a full line", "a refused connection", "a timeout while nothing moves"],
)
def test_a_full_line_is_not_a_failing_one(bytes_per_s, waited_s, state):
    hop = Hop.parse("host:main")
    link = build_link(hop, "main", window_max=20, settings=RouterSettings(), rng=random.Random(1), now=0.0)
    network = Network(bytes_per_s)
    link.line = network.line
    link.begin(0.0, count=2)
    network.begin(4 * MB)
    network.run(2)
    link.record(AttemptOutcome(hop, OutcomeKind.CONNECT_FAILED, began=network.now - waited_s), network.now)
    assert link.breaker.state is state


def measure_trusted_s(network):
    """Send one message, and return for how many idle seconds its result then keeps mail from the line."""
    network.begin(4 * network.bytes_per_s)
    while network.line.uploads:
        network.run(TICK_S)
    ended_at = network.now
    while network.line.describe_load(network.now) is not None:
        network.now += 1
    return network.now - ended_at


def test_a_line_that_stays_narrow_is_tested_ever_more_rarely():
    network = Network(100_000)
    assert [measure_trusted_s(network) for _ in range(3)] == pytest.approx([60, 600, 600], abs=1.5)


def test_a_line_is_tested_again_soon_after_a_dip():
    network = Network(1_000_000)
    assert [measure_trusted_s(network) for _ in range(3)][-1] > 500
    network.bytes_per_s = 100_000
    assert [measure_trusted_s(network) for _ in range(2)] == pytest.approx([5, 60], abs=1.5)


@pytest.mark.parametrize(("round_trip_s", "hidden_s"), [(0.0001, 20), (0.02, 0)])
def test_only_a_near_host_may_hide_a_line_which_all_uploads_share(round_trip_s, hidden_s):
    network = Network(1000 * MB, round_trip_s=round_trip_s)
    first = network.begin(400_000)
    network.begin(600_000)
    network.run(TICK_S)
    assert network.line.estimate_hidden_s(first) == hidden_s
