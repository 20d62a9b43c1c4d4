"""Asks a `route` sink about each recipient of a delivery, and groups the recipients by the answers.

Recipients with equal answers stay in one delivery, and so share a transaction. Recipients about whom the sink is slow
to answer become a delivery of their own, so that the others need not wait.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from smtp_edge.envelope import Recipient
from smtp_edge.sinks.api import Avoid, Route, RouteRequest, Unreachable

STALL_S = 1.0
"""If no further answer comes in this time, the recipients that have one go on without the others."""
YIELD_EVERY = 5
"""A task lets others run after this many answers, because a table in memory answers without waiting."""
KEEP_S = 5.0
"""How long an answer is kept for a part, which is first stored and loaded. Meanwhile the table may change."""
SinkAnswer = Route | Unreachable | Avoid | None


@dataclass(frozen=True, slots=True)
class Divided:
    """The result for a delivery whose recipients take different ways. Each part is to become a delivery."""

    parts: Sequence[tuple[Recipient, ...]]
    answers: Mapping[Recipient, SinkAnswer] = field(default_factory=dict, compare=False)

    def keep_answers(self, delivery: RouteRequest, kept: dict[RouteRequest, SinkAnswer]) -> None:
        """Put the answer for each part of a delivery into `kept`, and remove it after `KEEP_S`.

        A second question about a part could wait behind those that hang.
        """
        for part in self.parts:
            if part[0] in self.answers:
                request = replace(delivery, recipients=part)
                kept[request] = self.answers[part[0]]
                asyncio.get_running_loop().call_later(KEEP_S, kept.pop, request, None)


async def ask_each(
    recipients: Sequence[Recipient], ask: Callable[[Recipient], Awaitable[SinkAnswer]], calls_max: int, limit_s: float
) -> SinkAnswer | Divided:
    """Return the answer that all recipients have got, or else their groups.

    Up to `calls_max` calls of `ask` are open at once, each of which must end within `limit_s`. The asking ends at most
    `STALL_S` after that time. Raises CancelledError if `ask` has cancelled all the tasks.
    """
    answers: dict[Recipient, SinkAnswer] = {}
    unasked = iter(recipients)

    async def work() -> None:
        for count, recipient in enumerate(unasked, 1):
            answers[recipient] = await ask(recipient)
            if count % YIELD_EVERY == 0:
                await asyncio.sleep(0)

    loop = asyncio.get_running_loop()
    until = loop.time() + limit_s
    running = {loop.create_task(work()) for _ in range(calls_max)}
    try:
        while running:
            known_count = len(answers)
            _, running = await asyncio.wait(running, timeout=STALL_S)
            if answers and (len(answers) == known_count or loop.time() >= until):
                break
    finally:
        for task in running:
            task.cancel()
    if not answers:
        raise asyncio.CancelledError
    # The next round begins where this one has ended, or the same questions would hang in front of the others.
    rest = list(unasked)
    asked = recipients[: len(recipients) - len(rest)]
    return _group([*rest, *asked], answers)


def _group(recipients: Sequence[Recipient], answers: Mapping[Recipient, SinkAnswer]) -> SinkAnswer | Divided:
    parts: dict[Hashable, list[Recipient]] = {}
    for recipient in recipients:
        key = _build_key(answers[recipient]) if recipient in answers else "unanswered"
        parts.setdefault(key, []).append(recipient)
    return answers[recipients[0]] if len(parts) == 1 else Divided(list(map(tuple, parts.values())), answers)


def _build_key(answer: SinkAnswer) -> Hashable:
    """Return a value that equal answers share. A sink may have given its hops as a list, which has no hash."""
    if isinstance(answer, Route):
        return tuple(answer.hops), answer.weighted
    return (frozenset(answer.hops), answer.temporary) if isinstance(answer, Avoid) else answer
