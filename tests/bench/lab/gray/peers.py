"""Plays the faults of a node that is half dead, one after the other, in a cluster of three."""

import asyncio
import os
import signal
import subprocess
import time
from collections.abc import Sequence

from tests.bench.lab.bars import MISSED, Row
from tests.bench.lab.figures import percentile
from tests.bench.lab.gray.lane import Lane, Span, wait_delivered
from tests.bench.lab.gray.provider import Behaviour, nft
from tests.bench.lab.gray.site import FIRST_GROUP, MESH_PORT, Node, Site
from tests.bench.lab.relays.contender import RelayError

AFTER_S = 8.0
LATE_S = 6.0
SPARED = {"disk": 4, "port": 1, "oneway": 1, "frozen": 1}
"""The faults, and how many messages may be late in each. One may arrive twice."""
HUNG_DISK = """#include <unistd.h>
#include <sys/syscall.h>
static int held(int call, int file) { while (!access("disk-hangs", F_OK)) usleep(50000); return syscall(call, file); }
int fsync(int file) { return held(SYS_fsync, file); }
int fdatasync(int file) { return held(SYS_fdatasync, file); }
"""


async def play(site: Site, faults: Sequence[str], fault_s: float, *, copies: bool) -> list[Row]:
    """Send mail to the first node while the peer that it prefers has each fault. Return the table with its heading."""
    inner = await site.add_lane("inner", inner=True)
    lanes = [await site.add_lane("own"), inner]
    for lane in lanes:
        for provider in lane.providers:
            await provider.behave(Behaviour(dot_s=0.2))
    library = str(site.folder / "disk.so")
    command = ["gcc", "-shared", "-fPIC", "-o", library, "-xc", "-"]
    await asyncio.to_thread(subprocess.run, command, input=HUNG_DISK, text=True, check=True)
    entry, *peers = await site.start_nodes(3, lanes, "[queue]\ncopies = 2\n" if copies else "", library)
    spans = {}
    for fault in faults:
        victim = await _find_preferred(inner, entry, peers)
        await _switch(fault, victim, on=True)
        spans[fault] = Span(time.monotonic(), time.monotonic() + fault_s)
        load = asyncio.gather(*(lane.offer([entry.relay.port], 1, fault_s + AFTER_S) for lane in lanes))
        await asyncio.sleep(fault_s)
        await _switch(fault, victim, on=False)
        await load
    await wait_delivered(lanes, 30)
    heading = ["fault", "exits", "mail", "p50", "p90", "max", "late", "twice", "bar"]
    return [heading, *(_judge(fault, lane, span) for fault, span in spans.items() for lane in lanes)]


async def _find_preferred(inner: Lane, entry: Node, peers: Sequence[Node]) -> Node:
    """Send some mail through the peers, and return the one that has delivered most of it."""

    def count(node: Node) -> int:
        return node.relay.log.read_text().count("host:inner")

    before = {node: count(node) for node in peers}
    await inner.offer([entry.relay.port], 0.25, 4, even=True)
    if not await wait_delivered([inner], 20):
        raise RelayError("mail did not flow before the fault")
    return max(peers, key=lambda node: count(node) - before[node])


async def _switch(fault: str, node: Node, *, on: bool) -> None:
    match fault:
        case "disk" if on:
            (node.relay.folder / "disk-hangs").touch()
        case "disk":
            (node.relay.folder / "disk-hangs").unlink()
        case "port":
            await nft(f"{'add' if on else 'delete'} element ip lab dead_ports {{ {node.address} . {MESH_PORT} }}")
        case "oneway" if on:
            await nft(f"add rule ip lab out meta skgid {FIRST_GROUP} ip daddr {node.address} meta mark set 1")
        case "oneway":
            await nft("flush chain ip lab out")
        case "frozen":
            os.kill(node.relay.pid, signal.SIGSTOP if on else signal.SIGCONT)


def _judge(fault: str, lane: Lane, span: Span) -> Row:
    messages = lane.list_offered(span)
    delays_s = [message.compute_delay_s() for message in messages]
    late = sum(delay_s > LATE_S for delay_s in delays_s)
    twice = sum(len(message.takers) > 1 for message in messages)
    figures = [f"{percentile(delays_s, share):.1f}" for share in (0.5, 0.9, 1)]
    verdict = MISSED if late > SPARED[fault] or twice > 1 else "met"
    return [fault, lane.name, str(len(messages)), *figures, str(late), str(twice), verdict]
