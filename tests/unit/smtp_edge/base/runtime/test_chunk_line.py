"""Large messages take turns on the event loop."""

import asyncio
from collections import Counter

from smtp_edge.base.runtime.chunk_line import CHUNK_INTERVAL_S, ChunkLine
from smtp_edge.base.storage.spool import read_stored
from smtp_edge.envelope import MailData


class Loop:
    """Runs one iteration at a time, each of which takes as long as the test says."""

    def __init__(self) -> None:
        self.now, self.ready = 0.0, []

    def time(self) -> float:
        return self.now

    def call_soon(self, work, *arguments) -> None:
        self.ready.append((work, arguments))

    def iterate(self, took_s: float) -> None:
        self.now += took_s
        ready, self.ready = self.ready, []
        for work, arguments in ready:
            work(*arguments)


def count_admitted(iteration_s: float) -> list[int]:
    loop, admitted, counts = Loop(), [], []
    line = ChunkLine(loop)
    for number in range(6):
        line.call(lambda number=number: admitted.append(number))
    while loop.ready:
        loop.iterate(iteration_s)
        counts.append(len(admitted))
    assert admitted == list(range(6))
    return counts


def test_one_chunk_goes_on_in_each_short_iteration() -> None:
    assert count_admitted(CHUNK_INTERVAL_S / 4) == [0, 1, 2, 3, 4, 5, 6]


def test_more_chunks_go_on_when_other_work_makes_iterations_long() -> None:
    assert count_admitted(2.5 * CHUNK_INTERVAL_S) == [0, 3, 6]


async def test_readers_of_mail_data_share_the_line_and_survive_one_that_is_cancelled() -> None:
    chunks, iteration = Counter[int](), 0

    async def read() -> None:
        async for chunk in read_stored(MailData(5, inline=b"abcde"), 1):
            chunks[iteration] += chunk != b"a"

    readers = [asyncio.create_task(read()) for _ in range(20)]
    await asyncio.sleep(0)
    readers[0].cancel()
    while not all(reader.done() for reader in readers):
        iteration += 1
        await asyncio.sleep(0)
    assert chunks.total() == 19 * 4
    assert max(chunks.values()) == 1
