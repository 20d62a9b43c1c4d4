"""Acts on the result of an attempt: settles the claim, or has another hop tried.

`second_opinion` and `settlement` decide. An unclear refusal may wait some seconds for what other mail shows.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from datetime import datetime

from router.decision import Hop, HopKind, OutcomeKind
from smtp_edge.client.attempt import AttemptResult
from smtp_edge.dispatch.attempts import AttemptObserver
from smtp_edge.dispatch.class_queues import WaitingDelivery
from smtp_edge.dispatch.commit import ClaimCommitter
from smtp_edge.dispatch.second_opinion import VERDICT_S, Next, choose_next
from smtp_edge.dispatch.settlement import MEMORY_ATTEMPTS_MAX, keep_schedule, note_of_attempt, plan_settlement
from smtp_edge.dispatch.tasks import Tasks


class AfterAttempt:
    """What follows an attempt. `requeue` is called with a delivery that is to be tried elsewhere."""

    def __init__(
        self,
        endings: ClaimCommitter,
        observer: AttemptObserver,
        tasks: Tasks,
        requeue: Callable[[WaitingDelivery], None],
        now: Callable[[], float],
        clock: Callable[[], datetime],
        rng: random.Random,
    ) -> None:
        self._endings = endings
        self._observer = observer
        self._tasks = tasks
        self._requeue = requeue
        self._now = now
        self._clock = clock
        self._rng = rng

    async def act(self, waiting: WaitingDelivery, hop: Hop, result: AttemptResult) -> None:
        """Act on the result."""
        if result.kind is OutcomeKind.CANCELLED:  # it waits until the store knows whose it is
            self._requeue(waiting)
        elif result.unclear:
            await self._weigh_refusal(waiting, hop, result)
        else:
            await self.end(waiting, hop, result)

    async def _weigh_refusal(self, waiting: WaitingDelivery, hop: Hop, result: AttemptResult) -> None:
        """An exit refused the message for an unclear reason: see first what other exits and messages show."""
        refused_at = self._now()
        chosen = self._choose_next(waiting, hop, result, refused_at)
        if chosen is Next.WAIT:
            await self._tasks.pause(VERDICT_S)
            chosen = self._choose_next(waiting, hop, result, refused_at, waited=True)
        if chosen is Next.ELSEWHERE:
            waiting.notes.append(note_of_attempt(hop, result, self._clock(), waiting.claim.delivery.recipients))
            waiting.ask_others(hop, self._now())
            self._requeue(waiting)
        else:
            await self.end(waiting, hop, result, spared=chosen is Next.KEEP)

    def _choose_next(
        self, waiting: WaitingDelivery, hop: Hop, result: AttemptResult, since: float, *, waited: bool = False
    ) -> Next:
        standing = self._observer.standing(waiting, hop, since)
        alternative = waiting.tries < MEMORY_ATTEMPTS_MAX and self._observer.has_alternative(waiting, hop)
        return choose_next(hop.kind, result, standing, alternative=alternative and not waiting.early, waited=waited)

    async def end(
        self, waiting: WaitingDelivery, hop: Hop, result: AttemptResult, *, spared: bool = False, last: bool = False
    ) -> None:
        """Settle a claim after an attempt, or ask for another hop at once, unless it was the `last`."""
        at = self._clock()
        settlement = plan_settlement(
            waiting.claim,
            hop,
            result,
            tries=MEMORY_ATTEMPTS_MAX if last else waiting.tries,
            notes=waiting.notes,
            reporting=self._endings.reporting,
            at=at,
            rng=self._rng,
            spared=spared,
        )
        if settlement is None:
            if hop.kind is HopKind.MX and not waiting.early:
                waiting.failed = hop, result
            else:
                waiting.notes.append(note_of_attempt(hop, result, at))
            waiting.back_off_from(hop.id, self._now())
            self._requeue(waiting)
        else:
            await self._endings.settle(
                waiting, keep_schedule(waiting.claim, settlement) if waiting.early else settlement
            )
