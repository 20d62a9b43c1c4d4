"""Tries blocked mail again when a slot or a link has changed."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection

from smtp_edge.dispatch.class_queues import ClassQueue, ClassQueues
from smtp_edge.dispatch.context import Context

FEW_QUEUES, PER_QUEUE_S = 20, 0.001
"""With more than `FEW_QUEUES` blocked queues, passes over all of them are `PER_QUEUE_S` per queue apart."""


class BlockedQueues:
    """Decides when the queues that wait for a free slot or a working link are served again."""

    def __init__(self, context: Context, queues: ClassQueues, serve: Callable[[ClassQueue], None]) -> None:
        self._context = context
        self._queues = queues
        self._serve = serve
        self._news, self._back = False, set[str]()
        """The arguments of `ask_again`, collected for the next pass."""
        self._pass_planned, self._next_pass_at = False, -math.inf

    def ask_again(self, *, news: bool = False, back: Collection[str] = ()) -> None:
        """Serve all blocked queues again, the longest first.

        With `news` (a link opened or closed), deliveries that back off are tried, too. `back` names hops that are up
        again; back-offs from them end.
        """
        if not self._queues:
            return
        self._news |= news
        self._back.update(back)
        wait_s = self._next_pass_at - self._context.now()
        if wait_s <= 0:
            self._serve_all()
        elif not self._pass_planned:
            self._pass_planned = True
            self._context.tasks.spawn(self._serve_all_later(wait_s))

    def ask_after_attempt(self, class_id: str) -> None:
        """Offer a freed slot to blocked mail. The class that freed it is served now even if the others have to wait."""
        self.ask_again()
        if self._pass_planned:
            for queue in self._queues.of_class(class_id):
                self._serve(queue)

    async def _serve_all_later(self, wait_s: float) -> None:
        await self._context.tasks.pause(wait_s)
        self._pass_planned = False
        self._serve_all()

    def _serve_all(self) -> None:
        """Serve every queue. The more there are, the less often this is done: a free slot matters to few of them."""
        news, back, self._news, self._back = self._news, self._back, False, set()
        now = self._context.now()
        if len(self._queues) > FEW_QUEUES:
            self._next_pass_at = now + PER_QUEUE_S * len(self._queues)
        for queue in self._queues.in_order():
            if back:
                queue.clear_backoff(back)
            if news:
                queue.end_rest(now, everybody=True)
            self._serve(queue)
