"""Serves the queues in memory again when a connection is free or a link has changed, but not too often."""

import heapq
import math
import random
from collections.abc import Callable, Collection
from operator import attrgetter

from router.decision import MX, Hop
from smtp_edge.config.routes import find_classes
from smtp_edge.core.dispatch.class_queues import ClassQueue, ClassQueues
from smtp_edge.core.dispatch.context import Context

DOMAINS_PER_PASS_MAX = 100
"""Most domains that a pass over all waiting mail tries, of those that wait for their MX hosts.

`site_shell` serves each of them when its turn comes. The passes only notice other paths for their mail, as in a drain.
"""
FEW_QUEUES = 20
"""Up to this many queues, every free connection is offered to all of them."""
PER_QUEUE_S = 0.001
"""With more queues, passes over all of them are `PER_QUEUE_S * queues` apart. A higher value trades delay for CPU."""


class BlockedQueues:
    """Decides when the queues whose mail waits for a free connection or a working link are tried again."""

    def __init__(self, context: Context, queues: ClassQueues, serve: Callable[..., None]) -> None:
        self._context = context
        self._queues = queues
        self._serve = serve
        self._recovered: set[str] = set()
        """The ids of the hops that have begun to take mail again since the last pass over all queues."""
        self._pass_planned = False
        self._next_pass_at = -math.inf

    def ask_again(self, *, recovered: Collection[str] = ()) -> None:
        """Try again to start attempts for all waiting queues. The back-offs from the `recovered` hops end.

        Such passes are limited in rate. If the last one was too recent, a single one is scheduled for later.
        """
        if not self._queues:
            return
        self._recovered.update(recovered)
        wait_s = self._next_pass_at - self._context.now()
        if wait_s <= 0:
            self._serve_all()
        elif not self._pass_planned:
            self._pass_planned = True
            self._context.tasks.spawn(self._serve_all_later(wait_s))

    def ask_after_attempt(self, class_id: str, hop: Hop) -> None:
        """Try to send the mail that waits for a free connection, now that an attempt of a class at `hop` has ended.

        Passes over all waiting queues are limited in rate. If the next pass is not due yet, the connection is offered
        only to that class and to the `FEW_QUEUES` queues whose turns at the hop come next. The link to a domain
        serves only its own class, and `site_shell` passes on the connections that domains share.
        """
        if hop.id == class_id:
            self._serve(*self._queues.of_class(class_id))
            return
        self.ask_again()
        if not self._pass_planned:
            return
        queues = self._queues.of_class(class_id)
        if hop.kind is not MX:
            waiting = self._queues.all()
            table = self._context.configuration.classifier.table
            classes = set(find_classes(table, hop, [queue.key.class_id for queue in waiting]))
            competitors = [queue for queue in waiting if queue.key.class_id in classes]
            queues += heapq.nsmallest(FEW_QUEUES, competitors, key=attrgetter("precedence"))
        self._serve(*queues)

    async def _serve_all_later(self, wait_s: float) -> None:
        await self._context.tasks.pause(wait_s)
        self._pass_planned = False
        self._serve_all()

    def _serve_all(self) -> None:
        """Try to start attempts for the waiting queues, after ending their back-offs from hops that have recovered.

        Two things bound the cost with many queues. The next pass is put off in proportion to their number. And
        `thin_out` keeps only a random sample of the queues that wait for MX hosts, because each of those is served
        anyway when its domain's turn comes.
        """
        now = self._context.now()
        if len(self._queues) > FEW_QUEUES:
            self._next_pass_at = now + PER_QUEUE_S * len(self._queues)
        queues = self._queues.all()
        if self._recovered:
            for queue in queues:
                queue.reopen(self._recovered, now)
        self._recovered.clear()
        self._serve(*thin_out(queues, self._context.rng))


def thin_out(queues: list[ClassQueue], rng: random.Random) -> list[ClassQueue]:
    """Return the queues for a pass over all waiting mail, with only a sample of those that wait for MX hosts.

    There can be thousands of those, and each is served anyway when its domain's turn comes. The sample only serves to
    notice that their mail could take another path.
    """
    if len(queues) <= DOMAINS_PER_PASS_MAX:
        return queues
    awaiting_mx = [queue for queue in queues if _is_woken(queue)]
    if len(awaiting_mx) <= DOMAINS_PER_PASS_MAX:
        return queues
    return [queue for queue in queues if not _is_woken(queue)] + rng.sample(awaiting_mx, DOMAINS_PER_PASS_MAX)


def _is_woken(queue: ClassQueue) -> bool:
    return bool(queue.subqueues) and all(subqueue.blocked.is_woken for subqueue in queue.subqueues.values())
