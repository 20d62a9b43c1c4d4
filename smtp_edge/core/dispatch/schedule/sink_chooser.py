"""The chooser that asks the `route` sinks (plugins), whose answers can take any time.

The queue pauses for an answer for at most `PATIENCE_S`. Then the delivery is set aside, and the mail behind it goes on.
When the late answer comes, the delivery returns to the front of its queue with it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from smtp_edge.base.runtime.breadcrumbs import working_on
from smtp_edge.core.dispatch.class_queues import ClassQueue, Constraints, RouteQuestion, WaitingDelivery
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.schedule.choice import ASKING, TAKEN, Choice, Send, read_unreachable
from smtp_edge.core.dispatch.schedule.next_hop import make_request
from smtp_edge.core.dispatch.settle.commit import ClaimCommitter
from smtp_edge.core.queue.classify import plan_split
from smtp_edge.sinks.api import Route, Unreachable
from smtp_edge.sinks.engine.chain import FAILURE_RETRY_S, RoutingFailed

PATIENCE_S = 0.05
"""How long a queue pauses while the sinks route one of its deliveries.

Sinks that answer within this time are asked about one delivery at a time, so that each answer can take into account the
connections that earlier mail has taken.
"""
REUSE_MIN_S = 1.0
"""The shortest time for which the answer of a slow route sink is reused for the same delivery.

An answer is reused for as long as it took, so that the sink is not asked again whenever a connection is free. The
minimum lets the delivery stay in its queue until the next `Scheduler.sweep`, which can then move it to disk.
"""
GIVE_UP_AFTER_S = 5.0
"""If the route sinks have not answered this long after all their time limits have passed, they count as failed."""
Answer = Route | Unreachable | Exception
"""The result of asking the route sinks about a delivery. It is an exception if this node's own code failed."""


class SinkChooser:
    """Asks the route sinks in tasks of its own, and passes their answers to `on_answer`."""

    def __init__(
        self,
        context: Context,
        committer: ClaimCommitter,
        on_answer: Callable[[ClassQueue, WaitingDelivery, Choice], None],
        serve: Callable[[ClassQueue], None],
    ) -> None:
        self._context, self._committer, self._on_answer, self._serve = context, committer, on_answer, serve
        self._following: dict[tuple[ClassQueue, int], RouteQuestion | None] = {}
        """For each search whose task is passing on an answer, its next question, which the same task will ask."""

    def choose(self, queue: ClassQueue, waiting: WaitingDelivery, constraints: Constraints) -> Choice:
        """Begin to ask about a delivery, or divide it if its recipients concern different sinks.

        A delivery stays whole while only peers may take it, or while a peer may already have it under its old token.
        """
        sinks, request = self._context.configuration.sinks, make_request(waiting, constraints, self._context.now())
        parts = sinks.split_for_routing(request)
        if len(parts) > 1 and not (waiting.early or request.prefer):
            queue.waiting.remove(waiting)
            self._committer.run_for(waiting, self._committer.write(waiting, plan_split(waiting.claim, parts)))
            return TAKEN
        question = RouteQuestion(queue, waiting, request, sinks, self._context.now())
        if (queue, queue.scans) in self._following:  # new tasks would route one delivery in each turn of the loop
            self._following[queue, queue.scans] = question
        else:
            self._context.tasks.spawn(self._ask_in_turn(question))
        return ASKING

    def give_up_overdue(self, queue: ClassQueue, now: float) -> None:
        """Defer the deliveries whose route sink still has not answered, although it was cancelled at its time limit."""
        for question in list(queue.asking.values()):
            if now - question.asked_at > question.sinks.route_limit_s + GIVE_UP_AFTER_S:
                failure = RoutingFailed("a route sink ignores its time limit", retry_in_s=FAILURE_RETRY_S)
                self._take_late_answer(question, failure)

    async def _ask_in_turn(self, question: RouteQuestion | None) -> None:
        """Ask a question and those that follow it in the same search, until there is none or a sink is too slow."""
        while question is not None:
            patience = asyncio.get_running_loop().call_later(PATIENCE_S, self._go_on_without, question)
            try:
                answer = await self._ask(question)
            finally:
                patience.cancel()
            if question.late:
                self._take_late_answer(question, answer)
                return
            search = question.queue, question.queue.scans
            self._following[search] = None
            try:
                self._on_answer(question.queue, question.waiting, self._read(question, answer))
            finally:
                question = self._following.pop(search)

    async def _ask(self, question: RouteQuestion) -> Answer:
        """Ask the route sinks about a delivery and return their answer. A slow sink's recent answer is reused."""
        request, earlier = question.request, question.waiting.answered
        if earlier is not None and question.repeats(earlier):
            question.answers = earlier.answers
        try:
            return await working_on(request.queue_id, question.sinks.route(request, question.answers))
        except Exception as error:
            return error
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if self._context.tasks.stopping or task is None:
                raise
            task.uncancel()
            return RoutingFailed("a route sink cancelled its task", retry_in_s=FAILURE_RETRY_S)

    def _read(self, question: RouteQuestion, answer: Answer) -> Choice:
        queue, waiting = question.queue, question.waiting
        if waiting not in queue.waiting or self._context.tasks.stopping:  # an order may have taken it out
            return TAKEN
        if isinstance(answer, Exception):
            queue.waiting.remove(waiting)
            self._committer.fail(waiting, answer)
            return TAKEN
        return Send(answer) if isinstance(answer, Route) else read_unreachable(answer)

    def _go_on_without(self, question: RouteQuestion) -> None:
        """Set aside a delivery whose route sinks are slow to answer, so that the mail behind it is routed."""
        queue, waiting = question.queue, question.waiting
        question.late = True
        if waiting in queue.waiting:
            queue.waiting.remove(waiting)
            queue.asking[waiting] = question
        self._on_answer(queue, waiting, TAKEN)

    def _take_late_answer(self, question: RouteQuestion, answer: Answer) -> None:
        """Return a delivery to the front of its queue with the sinks' answers, or end its claim if they failed."""
        queue, waiting, now = question.queue, question.waiting, self._context.now()
        if queue.asking.get(waiting) is not question:  # the delivery was taken out, or the question was given up
            return
        del queue.asking[waiting]
        if isinstance(answer, Exception):
            self._committer.fail(waiting, answer)
        elif isinstance(answer, RoutingFailed):
            self._committer.park(waiting, answer)
        else:
            took_s = now - question.asked_at
            question.valid_until = now + max(took_s, REUSE_MIN_S)
            waiting.answered = question
            waiting.since += took_s  # only the wait for a hop counts towards `PARK_AFTER_S`
            queue.put_first(waiting)
        self._serve(queue)
