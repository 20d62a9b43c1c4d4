"""Each sink has its own threads for `offload`."""

import asyncio
import threading
from collections.abc import Iterator

import pytest

from smtp_edge.sinks.api import Sink, offload
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain, SinkTimeout
from smtp_edge.sinks.threads import THREADS_MAX
from tests.waiting import LIMIT_S, until


@pytest.fixture
def gate() -> Iterator[threading.Event]:
    gate = threading.Event()
    yield gate
    gate.set()


async def find_thread(configured: ConfiguredSink) -> threading.Thread:
    return await configured.ask("data", offload(threading.current_thread), threading.Thread)


async def test_a_sink_whose_threads_all_hang_stops_no_other(gate: threading.Event) -> None:
    hanging = ConfiguredSink("hanging", Sink(), timeout_s=0.01)
    calls = [hanging.ask("data", offload(gate.wait), bool) for _ in range(THREADS_MAX + 1)]
    assert {type(end) for end in await asyncio.gather(*calls, return_exceptions=True)} == {SinkTimeout}
    assert await find_thread(ConfiguredSink("other", Sink(), timeout_s=LIMIT_S)) is not threading.current_thread()


async def test_a_sink_keeps_its_threads_after_it_has_caused_a_call_of_another() -> None:
    outer = ConfiguredSink("outer", Sink())
    inner = ConfiguredSink("inner", Sink())

    async def submit() -> threading.Thread:
        await find_thread(inner)
        return await offload(threading.current_thread)

    thread = await outer.ask("data", submit(), threading.Thread)
    outer.threads.release()
    await until(lambda: not thread.is_alive())


async def test_a_stop_does_not_wait_for_the_threads_of_a_task_and_lets_them_end(gate: threading.Event) -> None:
    threads: list[threading.Thread] = []

    def hang() -> None:
        threads.append(threading.current_thread())
        gate.wait()

    class Polling(Sink):
        async def start(self) -> None:
            self.task = asyncio.create_task(offload(hang))

    sink = Polling()
    chain = SinkChain([ConfiguredSink("polling", sink)])
    await chain.start()
    await until(lambda: bool(threads))
    await chain.retire()
    assert threads[0].is_alive()
    gate.set()
    await sink.task
    await until(lambda: not threads[0].is_alive())
