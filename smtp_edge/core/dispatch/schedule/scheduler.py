"""Chooses a next hop for each waiting delivery at the moment when it can be sent, and starts the attempt.

A next hop is chosen when a delivery reaches the front of its class's queue, and only if that hop has a free slot. If no
hop can take the delivery now, the class waits until a slot or a link changes. If the class makes no progress for
`PARK_AFTER_S`, its mail is moved to disk, so that one dead destination cannot fill the memory that others need.

Queues that wait for the same next hop take turns at it (turns.py), and so do the senders within a queue.

All choices are made by one generator, `Scheduler._scan`. If only the mesh's own router chooses hops, the generator runs
to its end at once. Otherwise it yields each question, and a task awaits the route sinks and sends their answer in.

If an answer takes longer than `PATIENCE_S`, the delivery is set aside, and the scan goes on in a new task. When the
late answer comes, the delivery returns to the front of its queue with it.
"""

from __future__ import annotations

import asyncio
import heapq
import math
import random
from collections.abc import Callable, Collection, Generator, Sequence
from itertools import islice
from operator import attrgetter

import structlog

from router.choice.direct import SITE_BUSY, SITE_THROTTLED, WAITS_FOR_SITE
from router.choice.forwarding import BACKING_OFF, NO_PATH, NO_SLOT, OVER_RATE, PIN_BACKING_OFF, PIN_DOWN, PIN_NO_SLOT
from router.decision import MX, OVER_QUOTA, PEER, Hop
from smtp_edge.base.runtime.breadcrumbs import working_on
from smtp_edge.config.own_classes import EVENTS_CLASS, EXPANSION, REFUSED
from smtp_edge.config.routes import find_classes
from smtp_edge.core.dispatch.class_queues import Attempt, ClassQueue, ClassQueues, RouteQuestion, Turn, WaitingDelivery
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.expand.running_expansions import RunningExpansions
from smtp_edge.core.dispatch.schedule.attempts import Attempts
from smtp_edge.core.dispatch.schedule.next_hop import (
    Constraints,
    answer_order,
    answer_refusal,
    choose_free,
    find_constraints,
    make_request,
)
from smtp_edge.core.dispatch.schedule.retry_lanes import YIELDS, RetryTurns, is_deferral
from smtp_edge.core.dispatch.schedule.turns import Turns
from smtp_edge.core.dispatch.settle.commit import ClaimCommitter
from smtp_edge.core.dispatch.settle.outcome import Outcomes
from smtp_edge.core.dispatch.settle.settlement import note_of_attempt
from smtp_edge.core.queue.classify import plan_split
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.sinks.api import Route, RouteRequest, Unreachable
from smtp_edge.sinks.engine.chain import FAILURE_RETRY_S, RoutingFailed

log = structlog.get_logger()

HEADS_SCANNED_MAX = 8
"""A class counts as blocked when no hop can take any of this many deliveries at the front of its queue.

The deliveries of a class differ only in the relays that they have visited and the hops that they avoid.
"""
PARK_AFTER_S = 5.0
SWEEP_S = 1.0
LINED_UP_MAX = 100
"""Most domains that a pass over all waiting mail tries, of those that wait for their MX hosts.

`site_shell` serves each of them when its turn comes. The passes only notice other ways for their mail, as in a drain.
"""
DOMAINS_MOVING_MIN = 10
"""If attempts began for this many domains since the last sweep, the others wait in memory even if that is crowded."""
PATIENCE_S = 0.05
"""How long the scheduler waits for the route sinks (plugins) to route a delivery before it goes on to the next.

Sinks that answer within this time are asked about one delivery at a time, so that each answer can take into account the
connections that earlier mail has taken.
"""
REUSE_MIN_S = SWEEP_S
"""The shortest time for which the answer of a slow route sink is reused for the same delivery.

An answer is reused for as long as it took, so that the sink is not asked again whenever a connection is free. The
minimum lets the delivery stay in its queue until the next `Scheduler.sweep`, which can then move it to disk.
"""
GIVE_UP_AFTER_S = 5.0
"""If the route sinks have not answered this long after all their time limits have passed, they count as failed."""
NOT_SURE = "the queue's database does not confirm that the mail is still this relay's"
EXPANDING = "other messages are being expanded"
NO_WAY_NOW = frozenset({NO_PATH, OVER_QUOTA, BACKING_OFF, PIN_DOWN, PIN_BACKING_OFF})
"""The reasons for waiting that outlast cut-through. A message that meets one is stored without delaying its client."""

Answer = Route | Unreachable | Exception | None
"""The result of asking the route sinks about a delivery.

It is an exception if this node's own code failed, and None if the sinks are slow and the scheduler goes on without
them.
"""
Scan = Generator[RouteQuestion, Answer, None]
FEW_QUEUES, PER_QUEUE_S = 20, 0.001
"""Limits on how often all waiting queues are searched for mail that can be sent.

With more than `FEW_QUEUES` queues, two searches are at least `PER_QUEUE_S` times their number apart.
"""


class Scheduler:
    """Chooses next hops for the deliveries in memory, and starts their attempts. `sweep` is its timer loop."""

    def __init__(self, context: Context, queues: ClassQueues, committer: ClaimCommitter) -> None:
        self._context = context
        self._queues = queues
        self._committer = committer
        self.attempts = Attempts(context, self._after_attempts)
        self.blocked = BlockedQueues(context, queues, self.serve)
        self._turns, self._serving = Turns(), False
        self._started: set[Hop] = set()
        """The next hops at which queues have started attempts in competition with others since the last sweep."""
        self._retry_turns = RetryTurns(context.tasks, self.serve)
        self._outcomes = Outcomes(context, committer, self.requeue)
        self._expansions = RunningExpansions(context, committer, self.blocked.ask_again)

    def append(self, deliveries: Sequence[WaitingDelivery]) -> None:
        """Add deliveries to their queues, and start as many as possible."""
        self.attempts.ended.flush()  # slots that were freed in this turn can be used
        touched: list[ClassQueue] = []
        queue, behind = None, False
        for waiting in deliveries:
            if queue is None or queue.key != waiting.queue_key:
                touched.append(queue := self._queues.open(waiting.queue_key, waiting.since))
                behind = behind or bool(queue.waiting and queue.held_because)
            queue.add(waiting)
        # A queue that was blocked must not get ahead of the others just because its mail keeps arriving.
        self.serve(*(self._queues.all() if behind and len(self._queues) <= FEW_QUEUES else touched))
        if stuck := {queue.key for queue in touched if queue.held_because in NO_WAY_NOW}:
            for waiting in deliveries:
                if waiting.queue_key in stuck and not waiting.hop:
                    self._context.store.end_cut_through(waiting.key[0])

    def requeue(self, waiting: WaitingDelivery) -> None:
        """Put a delivery back at the front of its queue, unless another relay has taken it over."""
        if waiting.lost:
            self._committer.drop(waiting)
            return
        waiting.since = self._context.now()
        queue = self._queues.open(waiting.queue_key, waiting.since)
        if waiting.throttles > 1:  # the limit may be this message's own, so other mail should test the host
            queue.add(waiting)
        else:
            queue.put_first(waiting)
        self.serve(queue)

    async def sweep(self) -> None:
        """Move deliveries that have found no hop for a while to disk, and retry those whose back-off has ended."""
        while True:
            await asyncio.sleep(SWEEP_S)
            now = self._context.now()
            lines_move = sum(hop.kind is MX for hop in self._started) >= DOMAINS_MOVING_MIN
            keeps = WAITS_FOR_SITE if self._has_room() else WAITS_FOR_SITE - {SITE_THROTTLED} if lines_move else ()
            self._note_shared_progress(now)
            for queue in self._queues.all():
                queue.end_rest(now, everybody=False)
                if queue.asking:
                    self._give_up_overdue(queue, now)
                if now - queue.progress_at < PARK_AFTER_S or queue.held_because in (OVER_RATE, NOT_SURE, YIELDS):
                    pass
                elif queue.key[1] is Turn.RETRY and queue.held_because in (NO_SLOT, SITE_BUSY):
                    self._promote_first(queue)
                elif queue.held_because in keeps:
                    pass
                else:
                    for waiting in queue.take_since(now - PARK_AFTER_S):
                        self._committer.park(waiting, Unreachable(queue.held_because))
            self.serve(*_thin_out(self._queues.all(), self._context.rng))

    def _has_room(self) -> bool:
        """Return True if waiting mail fills less than half of the memory, so that it keeps no other mail out."""
        return (
            2 * sum(len(queue.waiting) for queue in self._queues.all()) < self._context.configuration.queue.active_max
        )

    def _note_shared_progress(self, now: float) -> None:
        """Keep the queues in memory that only wait for their turn at a smart host which is taking other mail."""
        started, self._started = self._started, set()
        lined_up = [queue for queue in self._queues.all() if queue.held_because in (NO_SLOT, PIN_NO_SLOT)]
        table, waiting = self._context.configuration.classifier.table, {queue.key[0] for queue in lined_up}
        moving = {class_id for hop in started for class_id in find_classes(table, hop, waiting)}
        for queue in lined_up:
            if queue.key[0] in moving and queue.key[1] is Turn.FIRST:
                queue.progress_at = now

    # -- choosing hops -------------------------------------------------------------------------------------------------

    def serve(self, *queues: ClassQueue) -> None:
        """Start attempts for the deliveries of queues in turns, until they are empty or no next hop takes more."""
        self._turns.add(queues)
        if self._serving:
            return
        self._serving = True
        try:
            while (queue := self._turns.pop()) is not None:
                if queue.scanning:
                    queue.changed = True
                elif (question := next(scan := self._scan(queue), None)) is not None:
                    self._context.tasks.spawn(self._ask_sinks(scan, question))
        finally:
            self._serving = False

    def _scan(self, queue: ClassQueue) -> Scan:
        """Find hops for the deliveries at the front of a queue, until it is blocked or its turn is over.

        Yields the questions that route sinks must answer.
        """
        context, position = self._context, 0
        blocked: dict[Constraints, Unreachable] = {}  # answers that apply to the whole class
        queue.scanning, queue.changed, queue.turn_over = True, False, False
        try:
            while position < len(queue.waiting) and not (queue.yields or queue.turn_over or context.tasks.stopping):
                waiting = queue.waiting[position]
                try:
                    stays = yield from self._offer(queue, waiting, blocked)
                except Exception as error:
                    stays = False
                    if waiting in queue.waiting:
                        queue.waiting.remove(waiting)
                        self._committer.fail(waiting, error)
                position += stays
                at_end = position >= min(HEADS_SCANNED_MAX, len(queue.waiting))
                if queue.changed and (at_end or not stays):
                    position, blocked, queue.changed = 0, {}, False
                elif at_end:
                    break
        finally:
            queue.scanning = False
            self._queues.close_if_empty(queue)
        if queue.turn_over and queue.waiting:
            self.serve(queue)

    def _offer(
        self, queue: ClassQueue, waiting: WaitingDelivery, blocked: dict[Constraints, Unreachable]
    ) -> Generator[RouteQuestion, Answer, bool]:
        """Find a next hop for one delivery, and attempt, defer or set aside the delivery accordingly.

        Returns True if the delivery keeps its place in the queue. Yields the request that route sinks must answer, if
        any.
        """
        context, class_id = self._context, queue.key[0]
        constraints = find_constraints(waiting, context.now())
        if waiting.fresh and constraints in blocked:
            return True
        if not context.store.may_attempt(waiting.key[0]):
            queue.held_because = NOT_SURE
            queue.set_aside(waiting)
            return False
        if class_id == EXPANSION:
            return not self._expand(queue, waiting)
        answer: Route | Unreachable
        mesh, count = context.configuration.sinks.mesh, 1
        if class_id == REFUSED:
            answer = answer_refusal(waiting)
        elif class_id == EVENTS_CLASS and context.configuration.classifier.table.find_class(class_id) is None:
            answer = Unreachable(NO_PATH, whole_class=True)  # without `[events]`; a peer would take them for mail
        elif waiting.only:
            answer = answer_order(waiting, context.now())
        elif constraints in blocked:
            answer = blocked[constraints]
        elif mesh is not None:
            context.observer.note_backlog(class_id)
            answer, count = mesh.choose(make_request(waiting, constraints), len(queue.waiting) if waiting.fresh else 1)
        else:
            context.observer.note_backlog(class_id)
            request = make_request(waiting, constraints)
            if self._split(queue, waiting, request):
                return False
            given = yield RouteQuestion(queue, waiting, request, context.configuration.sinks, context.now())
            if isinstance(given, Exception):
                raise given
            if given is None or waiting not in queue.waiting or context.tasks.stopping:
                return False
            answer = given
        if isinstance(answer, Unreachable) and answer.whole_class:
            blocked[constraints] = answer
        return not self._follow(queue, waiting, answer, count)

    def _split(self, queue: ClassQueue, waiting: WaitingDelivery, request: RouteRequest) -> bool:
        """Divide a delivery whose recipients concern different route sinks. Returns True if it has left the queue.

        A delivery stays whole while only peers may take it, or while a peer may already have it under its old token.
        """
        parts = self._context.configuration.sinks.split_for_routing(request)
        if len(parts) == 1 or waiting.early or request.prefer:
            return False
        queue.waiting.remove(waiting)
        self._committer.run_for(waiting, self._committer.write(waiting, plan_split(waiting.claim, parts)))
        return True

    def _follow(self, queue: ClassQueue, waiting: WaitingDelivery, answer: Route | Unreachable, count: int) -> bool:
        """Attempt, defer, bounce or set aside a delivery according to the routing result `answer`.

        Returns False if the delivery just has to go on waiting. `count` is the number of new deliveries with the same
        visited relays for which the route is valid.
        """
        now = self._context.now()
        if isinstance(answer, Route):
            target = choose_free(waiting, answer, self._context.target_of, self.attempts.count_room, now)
            if isinstance(target, DeliveryTarget):
                if waiting.retry and self.attempts.must_yield(waiting, target):
                    self._yield_turn(queue)
                elif len(self._queues) == 1:
                    self._start(queue, waiting, target, count)
                else:
                    self._take_turn(queue, waiting, target, count)
                return True
            queue.held_because = target or queue.held_because
        else:
            queue.held_because = answer.reason
            if answer.for_good or answer.retry_in_s is not None or _still_has_no_path(waiting, answer.reason):
                queue.waiting.remove(waiting)
                self._committer.park(waiting, answer)
                return True
        if waiting.failed is not None:
            queue.waiting.remove(waiting)
            self._outcomes.settle([waiting.failed], last=True)
            return True
        if waiting.is_backing_off(now):
            queue.set_aside(waiting)
            self._context.store.end_cut_through(waiting.key[0])
            return True
        if queue.held_because in NO_WAY_NOW:
            self._context.store.end_cut_through(waiting.key[0])
        return False

    def _take_turn(self, queue: ClassQueue, waiting: WaitingDelivery, target: DeliveryTarget, count: int) -> None:
        """Attempt a delivery while other queues wait, and end the turn of its queue.

        If its priority has had its part of the hop, the queue steps back instead. A queue that has never had to wait
        may start `count` deliveries in one turn, which saves routing them one by one.
        """
        queue.turn_over, mixed = True, self._queues.has_other_priority(queue)
        if mixed and not self._turns.take(queue, target.hop.id):
            self._turns.add([queue], last=True)
            return
        self._start(queue, waiting, target, 1 if mixed or queue.held_because else count)
        if target.hop.kind is not PEER and target.hop.kind is not MX:
            self._started.add(target.hop)

    def _start(self, queue: ClassQueue, first: WaitingDelivery, target: DeliveryTarget, count: int) -> None:
        """Attempt `first`, and up to `count - 1` new deliveries behind it that have visited the same relays."""
        context, burst = self._context, [first]
        if count > 1 and first is queue.waiting[0]:
            free = self.attempts.count_room(target)
            for other in islice(queue.waiting, 1, min(count, free)):
                alike = other.fresh and other.claim.entry.trace == first.claim.entry.trace
                if not (alike and context.store.may_attempt(other.key[0])):
                    break
                burst.append(other)
        if first.failed is not None:
            first.notes.append(note_of_attempt(first.failed.hop, first.failed.result, context.clock()))
            first.failed = None
        self.attempts.start(burst, target)
        self._queues.note_start(queue, context.now())
        queue.round = max(queue.round, burst[-1].round)
        for waiting in burst:
            queue.waiting.remove(waiting)

    def _expand(self, queue: ClassQueue, waiting: WaitingDelivery) -> bool:
        if not self._expansions.start(waiting):
            queue.held_because = EXPANDING
            return False
        queue.waiting.remove(waiting)
        self._queues.note_start(queue, self._context.now())
        return True

    # -- asking route sinks --------------------------------------------------------------------------------------------

    async def _ask_sinks(self, scan: Scan, question: RouteQuestion | None) -> None:
        """Pass each routing request that the generator `scan` yields to the route sinks, until it ends or a sink is too
        slow.
        """
        while question is not None:
            patience = asyncio.get_running_loop().call_later(PATIENCE_S, self._go_on_without, scan, question)
            try:
                answer = await self._ask(question)
            finally:
                patience.cancel()
            if question.late:
                self._take_late_answer(question, answer)
                return
            question = _resume(scan, answer)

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

    def _go_on_without(self, scan: Scan, question: RouteQuestion) -> None:
        """Set aside a delivery whose route sinks are slow to answer, and route the mail behind it in a new task."""
        queue, waiting = question.queue, question.waiting
        question.late = True
        if waiting in queue.waiting:
            queue.waiting.remove(waiting)
            queue.asking[waiting] = question
        if (following := _resume(scan, None)) is not None:
            self._context.tasks.spawn(self._ask_sinks(scan, following))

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
        self.serve(queue)

    def _give_up_overdue(self, queue: ClassQueue, now: float) -> None:
        """Defer the deliveries whose route sink still has not answered, although it was cancelled at its time limit."""
        for question in list(queue.asking.values()):
            if now - question.asked_at > question.sinks.route_limit_s + GIVE_UP_AFTER_S:
                failure = RoutingFailed("a route sink ignores its time limit", retry_in_s=FAILURE_RETRY_S)
                self._take_late_answer(question, failure)

    # -- after attempts, and retries -----------------------------------------------------------------------------------

    def _after_attempts(self, alike: Sequence[Attempt]) -> None:
        """Give the connections of finished attempts to waiting mail, and then act on the results of the attempts.

        All attempts in `alike` are of one queue and one next hop.
        """
        first = alike[0].waiting
        queue = self._queues.get(first.queue_key) if first.retry else None
        if queue is not None and any(is_deferral(attempt.result) for attempt in alike):
            self._retry_turns.wait(queue)
        try:
            self.blocked.ask_after_attempt(first.queue_key[0], alike[0].hop)
        except Exception:  # the results must still be settled; the next sweep serves the queues
            log.exception("dispatcher.bug")
        self._outcomes.settle(alike)

    def _yield_turn(self, queue: ClassQueue) -> None:
        """Pause a queue of retries in favour of other mail. If it has stalled for long, promote its oldest delivery."""
        self._retry_turns.wait(queue)
        if self._context.now() - queue.progress_at >= PARK_AFTER_S:
            self._promote_first(queue)

    def _promote_first(self, queue: ClassQueue) -> None:
        """Move the oldest retry to the queue of fresh mail, so that a steady flow of fresh mail cannot starve it."""
        if queue.waiting:
            waiting = queue.waiting.popleft()
            queue.progress_at = self._context.now()
            waiting.promote()
            self.requeue(waiting)


class BlockedQueues:
    """Decides when the queues whose mail waits for a free connection or a working link are tried again."""

    def __init__(self, context: Context, queues: ClassQueues, serve: Callable[..., None]) -> None:
        self._context = context
        self._queues = queues
        self._serve = serve
        self._news, self._back = False, set[str]()
        """The arguments of the calls to `ask_again` that have been made since the queues were last tried."""
        self._pass_planned, self._next_pass_at = False, -math.inf

    def ask_again(self, *, news: bool = False, back: Collection[str] = ()) -> None:
        """Try again to start attempts for all waiting queues.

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

    def ask_after_attempt(self, class_id: str, hop: Hop) -> None:
        """Try to send the mail that waits for a free connection, now that an attempt of a class at `hop` has ended.

        Passes over all waiting queues are limited in rate. If the next pass is not due yet, the connection is offered
        only to that class and to the `FEW_QUEUES` queues that are next in line for the hop.
        """
        self.ask_again()
        if not self._pass_planned:
            return
        queues = self._queues.of_class(class_id)
        if hop.kind is not MX:
            waiting, table = self._queues.all(), self._context.configuration.classifier.table
            classes = set(find_classes(table, hop, [queue.key[0] for queue in waiting]))
            rivals = [queue for queue in waiting if queue.key[0] in classes]
            queues += heapq.nsmallest(FEW_QUEUES, rivals, key=attrgetter("precedence"))
        self._serve(*queues)

    async def _serve_all_later(self, wait_s: float) -> None:
        await self._context.tasks.pause(wait_s)
        self._pass_planned = False
        self._serve_all()

    def _serve_all(self) -> None:
        """Try to start attempts for every queue, and set the earliest time for doing so again.

        With many queues that time is later, because a freed connection matters to few of them.
        """
        news, back, self._news, self._back = self._news, self._back, False, set()
        now = self._context.now()
        if len(self._queues) > FEW_QUEUES:
            self._next_pass_at = now + PER_QUEUE_S * len(self._queues)
        queues = self._queues.all()
        for queue in queues:
            if back:
                queue.clear_backoff(back)
            if news:
                queue.end_rest(now, everybody=True)
        self._serve(*_thin_out(queues, self._context.rng))


def _thin_out(queues: list[ClassQueue], rng: random.Random) -> list[ClassQueue]:
    """Return the queues for a pass over all waiting mail, with at most `LINED_UP_MAX` of those that wait for a site."""
    lined_up = [queue for queue in queues if queue.held_because in WAITS_FOR_SITE]
    if len(lined_up) <= LINED_UP_MAX:
        return queues
    return [queue for queue in queues if queue.held_because not in WAITS_FOR_SITE] + rng.sample(lined_up, LINED_UP_MAX)


def _resume(scan: Scan, answer: Answer) -> RouteQuestion | None:
    """Send a routing result into the generator `scan`. Returns its next question, or None if it has ended."""
    try:
        return scan.send(answer)
    except StopIteration:
        return None


def _still_has_no_path(waiting: WaitingDelivery, reason: str) -> bool:
    """Return True if the delivery was last deferred for lack of a path, and `reason` says that there is still none."""
    return reason == NO_PATH and waiting.claim.delivery.last_reply == NO_PATH
