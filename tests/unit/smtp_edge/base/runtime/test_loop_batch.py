"""Work at the end of a turn of the event loop."""

import asyncio

from smtp_edge.base.runtime.loop_batch import LULL_TURNS_MAX, LULL_WAIT_S, Batch, get_loop_batch


async def test_a_callback_added_by_another_runs_in_the_same_turn() -> None:
    loop, done = asyncio.get_running_loop(), []
    turn = get_loop_batch(loop)

    def first() -> None:
        loop.call_soon(done.append, "next turn")
        turn.call(lambda: done.append("third"))
        done.append("first")

    turn.call(first)
    turn.call(lambda: done.append("second"))
    assert done == []
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert done == ["first", "second", "third", "next turn"]


async def test_a_call_can_go_before_those_that_wait() -> None:
    turn, done = get_loop_batch(asyncio.get_running_loop()), []
    turn.call(lambda: turn.call(lambda: done.append("urgent"), first=True))
    turn.call(lambda: done.append("waiting"))
    await asyncio.sleep(0)
    assert done == ["urgent", "waiting"]


async def test_a_call_that_fails_is_reported_and_holds_up_no_other() -> None:
    loop, done, errors = asyncio.get_running_loop(), [], []
    loop.set_exception_handler(lambda _loop, context: errors.append(type(context["exception"])))
    for number in (1, 2):
        get_loop_batch(loop).call(lambda: 1 / 0)
        get_loop_batch(loop).call(lambda number=number: done.append(number))
        await asyncio.sleep(0)
    assert done == [1, 2]
    assert errors == [ZeroDivisionError] * 2


async def test_a_batch_holds_the_items_of_one_turn() -> None:
    handled = []
    batch = Batch(handled.append)
    batch.add(1)
    batch.add(2)
    await asyncio.sleep(0)
    batch.add(3)
    await asyncio.sleep(0)
    assert handled == [[1, 2], [3]]


async def test_items_that_were_flushed_are_not_handled_again() -> None:
    handled = []
    batch = Batch(handled.append)
    batch.add(1)
    batch.flush()
    assert handled == [[1]]
    await asyncio.sleep(0)
    assert handled == [[1]]


async def keep_busy(batch, turns, *, pause=lambda: None) -> None:
    """Add an item to the batch in each turn, beside other work."""
    for number in range(turns):
        batch.add(number)
        get_loop_batch(asyncio.get_running_loop()).call(lambda: None)
        pause()
        await asyncio.sleep(0)


async def test_a_batch_grows_while_the_loop_is_busy_and_ends_with_the_first_lull(monkeypatch) -> None:
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: 0.0)
    handled = []
    await keep_busy(Batch(handled.append), 3)
    await asyncio.sleep(0)
    assert handled == [[0, 1, 2]]


async def test_a_loop_that_stays_busy_holds_a_batch_for_a_limited_number_of_turns(monkeypatch) -> None:
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: 0.0)
    handled = []
    await keep_busy(Batch(handled.append), 3 * LULL_TURNS_MAX)
    assert len(handled) >= 2
    assert all(1 < len(items) <= LULL_TURNS_MAX + 1 for items in handled)


async def test_long_turns_do_not_hold_a_batch(monkeypatch) -> None:
    pauses, handled = [], []
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: sum(pauses))
    await keep_busy(Batch(handled.append), 3, pause=lambda: pauses.append(2 * LULL_WAIT_S))
    assert handled == [[0], [1], [2]]
