import asyncio
import socket
from dataclasses import replace

import pytest

from gossip.round_trips import Queueing
from router.decision import Hop, HopKind
from router.reading import Step
from smtp_edge.base.runtime.timeouts import within
from smtp_edge.core.send.busy_lines import BusyLines
from smtp_edge.core.send.connection.tcp_state import read_round_trip_s
from smtp_edge.core.send.patience import Patience
from smtp_edge.core.send.silence import SilenceWatch
from smtp_edge.simulation import run
from tests.unit.smtp_edge.core.send.jobs import job
from tests.unit.smtp_edge.core.send.silences import Listener

MAIN = Hop(HopKind.SMART_HOST, "main")
BACKUP = Hop(HopKind.SMART_HOST, "backup")
TWIN = Hop(HopKind.SMART_HOST, "twin")
"""A second server of the provider of `MAIN`, which has failed with it."""
API = Hop(HopKind.SMART_HOST, "api")


async def time_connection(only_exits, witness_s, backup_trip_s=0.03, main_trip_s=0.03):
    """Return after how many seconds a connection to a silent main host is given up, whose quiet limit is 1."""
    now = asyncio.get_running_loop().time
    lines = BusyLines()
    lines.list_only_exits = lambda: only_exits
    lines.record_connection(MAIN, "a", main_trip_s, asyncio.Event().wait, now())
    lines.record_connection(TWIN, "c", 0.02, asyncio.Event().wait, now())
    for round_trip_s in (0.03, backup_trip_s):
        lines.record_connection(BACKUP, "b", round_trip_s, lambda: asyncio.sleep(witness_s), now())
    began = now()
    with pytest.raises(TimeoutError), lines.connecting(MAIN):
        async with within(1, lines.get(MAIN).stretch):
            await asyncio.Event().wait()
    return round(now() - began)


@pytest.mark.parametrize(
    ("facts", "expected_s"),
    [
        pytest.param(({MAIN, BACKUP}, 0.03), 1, id="the witness answers"),
        pytest.param(({MAIN, TWIN, BACKUP}, 0.03), 1, id="one of two witnesses answers"),
        pytest.param(({MAIN, BACKUP}, 1.5), 7, id="the witness is late too"),
        pytest.param(({MAIN}, 0.03), 1, id="there is no other exit"),
        pytest.param(({MAIN, API}, 1.5), 1, id="the other exit cannot be asked"),
        pytest.param((set(), 1.5), 1, id="another node has an exit"),
        pytest.param((set(), 1.5, 1.53), 10, id="the line to another host is busy"),
        pytest.param(({MAIN, BACKUP}, 1.5, 0.03, 0.001), 1, id="the host is in this network"),
    ],
)
def test_a_late_host_gets_more_time_only_if_its_line_may_be_busy(facts, expected_s):
    assert run(time_connection(*facts)) == expected_s


def test_a_distant_address_of_a_host_is_no_sign_of_a_busy_line():
    lines = BusyLines()
    lines.record_round_trip(MAIN, "near", 0.01, 0)
    lines.record_round_trip(MAIN, "far", 0.25, 1)
    assert lines.list_busy(1) == {}
    lines.record_round_trip(MAIN, "far", 1.25, 2)
    assert (lines.list_busy(2), lines.list_busy(22)) == ({MAIN: 1.0}, {})


@pytest.mark.parametrize(("queueing_s", "expected_s"), [(0, 2.5), (1.5, 11.5), (30, 14.5)])
def test_a_silence_is_reported_later_on_a_busy_line(queueing_s, expected_s):
    line = Queueing()
    line.record(queueing_s, 0)
    watch = SilenceWatch(Patience(line=line), replace(job(), on_silence=Listener()), 1)
    times = (tick / 4 for tick in range(5, 100))
    assert next(now for now in times if watch.check(Step.GREETING, 0, now)) == expected_s


@pytest.mark.skipif(not hasattr(socket, "TCP_INFO"), reason="only Linux tells the round trip")
def test_the_kernel_tells_the_round_trip_of_a_new_connection():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        round_trip_s = read_round_trip_s(client)
    assert round_trip_s is not None
    assert round_trip_s > 0
    assert read_round_trip_s(client) is None
