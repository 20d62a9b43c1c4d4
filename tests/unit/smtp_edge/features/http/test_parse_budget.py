"""Which requests are parsed at once."""

import asyncio
import random

from smtp_edge.features.http.parse_budget import ParseBudget


class Requests:
    """Requests that hold their room in a budget of 100 bytes until they are told to end."""

    def __init__(self) -> None:
        self.budget = ParseBudget(100)
        self.parsed: dict[str, int] = {}
        """The sizes of the requests that have room now."""
        self.tasks: dict[str, asyncio.Task[None]] = {}

    async def begin(self, **sizes: int) -> None:
        for name, size_bytes in sizes.items():
            self.tasks[name] = asyncio.create_task(self._hold(name, size_bytes))
        await asyncio.sleep(0)

    async def end(self, *names: str) -> None:
        tasks = [self.tasks.pop(name) for name in names]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.sleep(0)

    async def end_all(self) -> None:
        await self.end(*self.tasks)
        assert (self.budget.free_bytes, self.budget.waiting, self.budget.excess) == (100, [], None)

    async def _hold(self, name: str, size_bytes: int) -> None:
        async with self.budget.hold(size_bytes):
            self.parsed[name] = size_bytes
            try:
                await asyncio.Event().wait()
            finally:
                del self.parsed[name]


async def test_requests_that_fit_are_parsed_together_and_larger_ones_in_turn() -> None:
    requests = Requests()
    await requests.begin(first=1000, second=1000, third=60, a=20, b=20, c=20)
    assert list(requests.parsed) == ["first", "a", "b", "c"]
    await requests.end("first")
    assert list(requests.parsed) == ["a", "b", "c", "second"]
    await requests.end_all()


async def test_large_requests_that_wait_do_not_hold_up_a_small_one() -> None:
    requests = Requests()
    await requests.begin(**{f"large{number}": 25 for number in range(20)})
    await requests.begin(small=5)
    assert list(requests.parsed) == ["large0", "large1", "large2", "large3", "small"]
    await requests.end_all()


async def test_a_stream_of_small_requests_does_not_starve_a_large_one() -> None:
    requests = Requests()
    await requests.begin(**{f"early{number}": 10 for number in range(10)})
    await requests.begin(large=1000)
    await requests.begin(**{f"late{number}": 10 for number in range(20)})
    await requests.end(*(f"early{number}" for number in range(10)))
    assert "large" in requests.parsed
    await requests.end_all()


async def test_room_that_is_offered_to_a_cancelled_request_goes_to_the_next() -> None:
    requests = Requests()
    await requests.begin(first=1000, second=1000, third=1000)
    await requests.end("first", "second")
    assert list(requests.parsed) == ["third"]
    await requests.end_all()


async def test_in_any_order_at_most_the_budget_and_one_request_are_parsed_and_none_waits_in_vain() -> None:
    rng = random.Random(159)
    requests = Requests()
    for number in range(1000):
        if requests.tasks and rng.random() < 0.48:
            await requests.end(rng.choice(list(requests.tasks)))
        else:
            await requests.begin(**{str(number): rng.choice([0, 1, 10, 30, 50, 51, 1000])})
        assert sum(sorted(requests.parsed.values())[:-1]) <= 100
        assert bool(requests.parsed) == bool(requests.tasks)
    await requests.end_all()
