"""Gives the deliveries in memory their turns, asks a chooser about each, and starts the attempts.

A next hop is chosen as late as possible: when a delivery reaches the front of its queue. `Scheduler._scan` is the loop
that does so. If the chooser answers `Blocked`, the queue waits until a slot or a link changes, in the way that the
answer describes. `choice` defines the answers, and `choosers`
gives them.

Queues that wait for the same next hop take turns at it (`turns`), and so do the senders within a queue.
"""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Generator, Sequence
from dataclasses import replace
from itertools import islice

import structlog

from router.decision import PEER, ForbiddenHops, Hop, HopKind, Pick
from router.policy import ANY_WAY
from router.waiting import NoHop, Obstacle
from smtp_edge.core.dispatch.blocked import NOT_SURE, Blocked, describe_wait
from smtp_edge.core.dispatch.class_queues import ClassQueue, ClassQueues, RouteQuestion
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.schedule.attempts import Attempts
from smtp_edge.core.dispatch.schedule.blocked_queues import FEW_QUEUES, BlockedQueues
from smtp_edge.core.dispatch.schedule.choice import TAKEN, Choice, Scan, Send
from smtp_edge.core.dispatch.schedule.choosers import Choosers
from smtp_edge.core.dispatch.schedule.next_hop import find_constraints
from smtp_edge.core.dispatch.schedule.repeats import spare_repeat
from smtp_edge.core.dispatch.schedule.retries import RetryTurns, is_deferral
from smtp_edge.core.dispatch.schedule.sink_chooser import SinkChooser
from smtp_edge.core.dispatch.schedule.turns import Turns
from smtp_edge.core.dispatch.settle.commit import ClaimCommitter
from smtp_edge.core.dispatch.settle.outcome import Outcomes
from smtp_edge.core.dispatch.settle.settlement import note_of_attempt
from smtp_edge.core.dispatch.waiting_delivery import Attempt, Constraints, WaitingDelivery
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.sinks.api import Route, Unreachable
from smtp_edge.sinks.engine.mesh_router import Obstructed

log = structlog.get_logger()

HEADS_SCANNED_MAX = 8
"""A scan ends when no hop can take any of this many deliveries at the front of the queue.

They differ only in the relays that they have visited and the hops that they avoid. A higher value costs more CPU.
"""
QUEUES_PER_TURN = 25
"""Most queues that are served in one turn of the event loop. With a higher value, clients wait longer for replies."""
PASSED_MAX = 8
"""The sinks are asked for a further choice until they have named more than this many hops that are out."""
SharedAnswers = dict[Constraints, Blocked | Unreachable]
"""The answers in one scan that apply to all mail of the queue with the same constraints."""
OVERDUE = Unreachable("the lifetime of its route has ended before it could be sent")
BUSY = describe_wait(Obstructed.by(NoHop(Obstacle.NO_SLOT)))


class Offered(enum.Enum):
    """What has become of a delivery in a scan."""

    STAYS = enum.auto()
    """It keeps its place, and the scan goes on with the delivery behind it."""
    LEFT = enum.auto()
    """It has left its place, or must be offered again. The scan goes on with the delivery that is there now."""
    IN_LINE = enum.auto()
    """It has left its place for the line of the mail that waits for the same named hops."""
    TURN_OVER = enum.auto()
    """The scan ends, because it is the turn of other queues."""


class Scheduler:
    """Serves the queues in memory in turns, and starts their attempts."""

    def __init__(self, context: Context, queues: ClassQueues, committer: ClaimCommitter) -> None:
        self._context = context
        self._queues = queues
        self._committer = committer
        self.attempts = Attempts(context, self._after_attempts)
        self.blocked = BlockedQueues(context, queues, self.serve)
        self.sinks = SinkChooser(context, committer, self.serve)
        self._choosers = Choosers(context, queues, committer, self.sinks, self.blocked.ask_again)
        self._outcomes = Outcomes(context, committer, self.requeue)
        self._turns = Turns()
        self._retry_turns = RetryTurns(context.tasks, self.serve)
        self._is_serving = False
        self._used_hosts: set[Hop] = set()
        """The smart hosts at which attempts have started, while several queues had mail, since the last sweep."""
        self._awaited_peers: set[str] = set()
        """The hop ids of the peers for which a delivery rests because they may have it already."""

    # -- deliveries that join their queues -----------------------------------------------------------------------------

    def append(self, deliveries: Sequence[WaitingDelivery]) -> None:
        """Add deliveries to their queues, and start as many as possible."""
        self.attempts.ended.flush()  # slots that were freed in this turn can be used
        touched, was_blocked = self._enqueue(deliveries)
        # A queue that was blocked must not get ahead of the others just because its mail keeps arriving.
        self.serve(*(self._queues.all() if was_blocked and len(self._queues) <= FEW_QUEUES else touched))
        if stuck := {queue.key for queue in touched if queue.blocked.ends_cut_through}:
            for waiting in deliveries:
                if waiting.queue_key in stuck and waiting.attempt is None:
                    self._context.store.end_cut_through(waiting.queue_id)

    def _enqueue(self, deliveries: Sequence[WaitingDelivery]) -> tuple[list[ClassQueue], bool]:
        """Add deliveries to their queues. Return those queues, and whether any of them had blocked mail before."""
        touched: list[ClassQueue] = []
        was_blocked = False
        for waiting in deliveries:
            if not touched or touched[-1].key != waiting.queue_key:
                queue = self._queues.open(waiting.queue_key, waiting.since)
                touched.append(queue)
                was_blocked |= bool(queue.waiting) and queue.has_waited
            if waiting.prefer_until > waiting.since:  # the time for asking the peer that may have it is running
                queue.put_first(waiting)
            else:
                queue.add(waiting)
        return touched, was_blocked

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

    def promote_oldest(self, queue: ClassQueue) -> None:
        """Move the oldest retry to the queue of fresh mail, so that a steady flow of fresh mail cannot starve it."""
        if queue.waiting:
            waiting = queue.waiting.popleft()
            queue.progress_at = self._context.now()
            waiting.promote()
            self.requeue(waiting)

    # -- the loop ------------------------------------------------------------------------------------------------------

    def serve(self, *queues: ClassQueue) -> None:
        """Start attempts for the deliveries of queues in turns, until they are empty or no next hop takes more."""
        self._turns.add(queues)
        if self._is_serving:  # the running call will reach them
            return
        self._is_serving = True
        try:
            self._give_turns()
        finally:
            self._is_serving = False

    def _give_turns(self) -> None:
        """Scan the queues that are listed for a turn. If there are many, leave the rest to a later call."""
        served = set()
        while (queue := self._turns.pop()) is not None:
            served.add(queue)
            if len(served) > QUEUES_PER_TURN:
                self._turns.add([queue], last=queue.stepped_back)
                asyncio.get_running_loop().call_soon(self.serve)
                return
            if queue.scanning:
                queue.changed = True
            else:
                self.sinks.run(self._scan(queue))

    def _scan(self, queue: ClassQueue) -> Scan:
        """Offer the deliveries at the front of a queue to next hops, until the queue is blocked or its turn is over."""
        queue.scanning = True
        queue.changed = False
        for line in sorted(queue.lines):
            queue.call_next(line)
        answers: SharedAnswers = {}
        position = 0
        offered = None
        while offered is not Offered.TURN_OVER and self._may_offer(queue, position):
            waiting = queue.waiting[position]
            try:
                offered = yield from self._offer(queue, waiting, answers)
            except Exception as error:
                offered = self._fail(queue, waiting, error)
            if offered is Offered.STAYS:
                position += 1
            if waiting.line and offered is not Offered.IN_LINE:
                queue.leave_line(waiting)
            # After a change, the mail that has stayed at the front may be able to leave. It is not asked again before
            # the scan has reached its end or a delivery has left, or frequent changes would starve the mail behind it.
            if queue.changed and not (offered is Offered.STAYS and self._may_offer(queue, position)):
                queue.changed = False
                answers.clear()
                position = 0
        queue.scanning = False
        self._queues.close_if_empty(queue)
        if offered is Offered.TURN_OVER and queue.waiting:
            self.serve(queue)

    def _may_offer(self, queue: ClassQueue, position: int) -> bool:
        """Return True if a scan may go on with the delivery at this position of a queue."""
        is_stopped = queue.paused or self._context.tasks.stopping
        return position < min(HEADS_SCANNED_MAX, len(queue.waiting)) and not is_stopped

    def _offer(
        self, queue: ClassQueue, waiting: WaitingDelivery, answers: SharedAnswers
    ) -> Generator[RouteQuestion, Choice, Offered]:
        """Find out where a delivery goes, and act on the answer. This pauses while the `route` sinks are asked."""
        forbidden = self._find_forbidden(waiting)
        constraints = find_constraints(waiting, self._context.now(), forbidden.hops if forbidden is not None else ())
        shared = None if waiting.only else answers.get(constraints)
        if waiting.fresh and isinstance(shared, Blocked):
            return Offered.STAYS
        if not self._context.store.may_attempt(waiting.queue_id):
            queue.blocked = NOT_SURE
            queue.set_aside(waiting)
            return Offered.LEFT
        if self._context.configuration.route_lifetimes.has_any and self._is_overdue(waiting):
            return self._park(queue, waiting, OVERDUE)

        choice: Choice | RouteQuestion
        if forbidden is not None and forbidden.total:
            choice = Obstructed.by(forbidden.answer)
        else:
            choice = shared or self._choosers.choose(queue, waiting, constraints)
        if isinstance(choice, RouteQuestion):
            choice = yield choice
            if choice is not TAKEN and self._find_forbidden(waiting) != forbidden:  # a reload has changed the routes
                return Offered.LEFT
        return self._act(queue, waiting, choice, constraints, answers)

    def _act(
        self,
        queue: ClassQueue,
        waiting: WaitingDelivery,
        choice: Choice,
        constraints: Constraints,
        answers: SharedAnswers,
    ) -> Offered:
        """Act on a chooser's answer, and remember it in `answers` if it holds for all mail with these constraints."""
        if choice is TAKEN:
            return Offered.LEFT
        if isinstance(choice, Route):
            return self._send_to_named(queue, waiting, choice)
        waiting.named = ()
        if isinstance(choice, Send):
            waiting.passed = ()
            return self._send(queue, waiting, choice)
        if choice.whole_class and not waiting.passed:
            answers[constraints] = choice
        return self._hold_back(queue, waiting, choice)

    def _is_overdue(self, waiting: WaitingDelivery) -> bool:
        """Return True if the lifetime that a delivery's route sets is over, so that parking makes it expire."""
        claim = waiting.claim
        deadline = self._context.configuration.route_lifetimes.find_deadline(claim.entry, claim.delivery)
        return deadline is not None and self._context.clock() >= deadline

    def _find_forbidden(self, waiting: WaitingDelivery) -> ForbiddenHops | None:
        """Return the hops of its class that a delivery's own policy forbids, if it has one."""
        return None if waiting.claim.delivery.policy is ANY_WAY else self._context.observer.find_forbidden(waiting)

    def _fail(self, queue: ClassQueue, waiting: WaitingDelivery, error: Exception) -> Offered:
        """Defer a delivery for which this node's own code has raised an exception, unless it has left its queue."""
        if waiting in queue.waiting:
            queue.waiting.remove(waiting)
            self._committer.fail(waiting, error)
        return Offered.LEFT

    # -- deliveries that get no hop ------------------------------------------------------------------------------------

    def _hold_back(self, queue: ClassQueue, waiting: WaitingDelivery, answer: Blocked | Unreachable) -> Offered:
        """Let a delivery wait in memory, or defer it to disk if the answer demands that."""
        if waiting.failed is not None:  # it was queued again only in case another hop takes it at once
            queue.waiting.remove(waiting)
            self._outcomes.settle([waiting.failed], last=True)
            return Offered.LEFT
        if isinstance(answer, Unreachable):
            queue.blocked = Blocked(answer.reason, describe_wait(answer).reason)
            return self._park(queue, waiting, answer)
        queue.blocked = answer
        if answer.stays_on_disk and waiting.claim.delivery.wait.reason is answer.reason:
            return self._park(queue, waiting, answer.give_up())
        return self._wait(queue, waiting)

    def _park(self, queue: ClassQueue, waiting: WaitingDelivery, answer: Unreachable) -> Offered:
        queue.waiting.remove(waiting)
        self._committer.park(waiting, answer)
        return Offered.LEFT

    def _wait(self, queue: ClassQueue, waiting: WaitingDelivery) -> Offered:
        """Let a delivery wait as `queue.blocked` says. One that backs off is set aside, so that others can pass."""
        now = self._context.now()
        backs_off = waiting.is_backing_off(now)
        if backs_off:
            queue.set_aside(waiting)
        if peer := waiting.hop_in_doubt(now):
            self._awaited_peers.add(peer)
        if backs_off or queue.blocked.ends_cut_through:
            self._context.store.end_cut_through(waiting.queue_id)
        return Offered.LEFT if backs_off else Offered.STAYS

    # -- deliveries that get a route -----------------------------------------------------------------------------------

    def _send_to_named(self, queue: ClassQueue, waiting: WaitingDelivery, route: Route) -> Offered:
        """Have the router choose among the hops that a sink or an operator has named, and act on its answer.

        Other mail of the queue may be for other hops, so the delivery does not wait at the front.
        """
        context = self._context
        targets = [context.target_of(next_hop.hop) for next_hop in route.hops]
        waiting.named = tuple(target.hop for target in targets if target is not None)
        if not waiting.named:
            return self._hold_back(queue, waiting, _describe_unknown(route.hops[-1].hop) if route.hops else BUSY)
        answer = context.observer.pick_named(waiting, 1 + len(queue.lines.get(waiting.name_line(), ())))
        if isinstance(answer, Pick):
            return self._send(queue, waiting, Send(answer.hop.id))
        blocked = describe_wait(Obstructed.by(answer))
        if answer.reason.awaits_turn:
            self._note_failure(waiting)
            queue.blocked = blocked
            queue.join_line(waiting)
            return Offered.IN_LINE
        if answer.obstacle in (Obstacle.BACKING_OFF, Obstacle.IN_DOUBT):
            return self._hold_back(queue, waiting, blocked)
        hop_ids = waiting.list_directed()
        if len(waiting.passed) < len(hop_ids) <= PASSED_MAX:
            waiting.passed = hop_ids
            return Offered.LEFT
        return self._hold_back(queue, waiting, blocked.give_up())

    def _send(self, queue: ClassQueue, waiting: WaitingDelivery, choice: Send) -> Offered:
        """Start an attempt at the chosen hop, unless other mail comes first."""
        target = self._context.target_of(choice.hop_id)
        if target is None:
            return self._hold_back(queue, waiting, _describe_unknown(choice.hop_id))
        if not self.attempts.count_free(target):
            return self._hold_back(queue, waiting, BUSY)
        if self._is_unsafe_transfer(waiting, target):
            queue.waiting.remove(waiting)
            self._committer.give_back(waiting)
        elif waiting.retry and self.attempts.must_yield(waiting, target):
            self._pause_retries(queue)
            return Offered.STAYS
        elif len(self._queues) == 1:
            self._start(queue, waiting, target, choice)
        else:
            self._take_turn(queue, waiting, target, choice)
            return Offered.TURN_OVER
        return Offered.LEFT

    def _is_unsafe_transfer(self, waiting: WaitingDelivery, target: DeliveryTarget) -> bool:
        """Return True for a transfer of mail that the store has refused: it cannot be repeated after a lost reply."""
        return target.hop.kind is PEER and self._context.store.was_refused(waiting.queue_id)

    def _pause_retries(self, queue: ClassQueue) -> None:
        """Pause a queue of retries, which ends its scan. If it has stalled, promote its oldest delivery."""
        self._retry_turns.pause(queue)
        if queue.has_stalled(self._context.now()):
            self.promote_oldest(queue)

    def _take_turn(self, queue: ClassQueue, waiting: WaitingDelivery, target: DeliveryTarget, choice: Send) -> None:
        """Attempt a delivery while other queues have mail too.

        If its priority has had its part of the hop, the queue steps back instead. A queue that has never had to wait
        may start `count` deliveries in one turn, which saves routing them one by one.
        """
        has_other_priority = self._queues.has_other_priority(queue)
        if has_other_priority and not self._turns.take(queue, target.hop.id):
            self._turns.add([queue], last=True)
            return
        self._start(
            queue, waiting, target, replace(choice, count=1) if has_other_priority or queue.has_waited else choice
        )
        if target.hop.kind is HopKind.SMART_HOST:
            self._used_hosts.add(target.hop)

    def take_used_hosts(self) -> set[Hop]:
        """Return the smart hosts at which queues have taken turns since the last call."""
        hosts = self._used_hosts
        self._used_hosts = set()
        return hosts

    def _start(self, queue: ClassQueue, first: WaitingDelivery, target: DeliveryTarget, choice: Send) -> None:
        """Attempt `first`, and up to `count - 1` deliveries behind it that would get the same route."""
        if not first.fresh and (answer := spare_repeat(self._context, first, target.hop)):
            self._park(queue, first, answer)
            return
        batch = [first]
        if choice.count > 1 and first is queue.waiting[0]:
            for other in islice(queue.waiting, 1, min(choice.count, self.attempts.count_free(target))):
                if not self._may_follow(other, first, target):
                    break
                batch.append(other)
        self._note_failure(first)
        self.attempts.start(batch, target, choice.hint)
        self._queues.note_start(queue, self._context.now())
        queue.round = max(queue.round, batch[-1].round)
        for waiting in batch:
            queue.waiting.remove(waiting)

    def _note_failure(self, waiting: WaitingDelivery) -> None:
        """Add a failed attempt that is still unrecorded to the history of a delivery, which has found another hop."""
        if waiting.failed is not None:
            waiting.notes.append(note_of_attempt(waiting.failed.hop, waiting.failed.result, self._context.clock()))
            waiting.failed = None

    def _may_follow(self, other: WaitingDelivery, first: WaitingDelivery, target: DeliveryTarget) -> bool:
        """Return True if a delivery may be sent to the hop that was chosen for `first`, without being routed itself."""
        has_same_trace = other.claim.entry.trace == first.claim.entry.trace
        if not (other.fresh and has_same_trace and other.claim.delivery.policy == first.claim.delivery.policy):
            return False
        if self._is_overdue(other):
            return False
        return self._context.store.may_attempt(other.queue_id) and not self._is_unsafe_transfer(other, target)

    # -- attempts that have ended --------------------------------------------------------------------------------------

    def _after_attempts(self, attempts: Sequence[Attempt]) -> None:
        """Give the connections of finished attempts to waiting mail, and then act on the results of the attempts.

        All of them are of one queue and one next hop.
        """
        key = attempts[0].waiting.queue_key
        hop = attempts[0].hop
        retries = self._queues.get(key) if attempts[0].waiting.retry else None
        if retries is not None and any(is_deferral(attempt.result) for attempt in attempts):
            self._retry_turns.pause(retries)
        if hop.id in self._awaited_peers:  # new mail would otherwise take every slot until the wait ends
            self._awaited_peers.remove(hop.id)
            for queue in self._queues.all():
                queue.end_wait_for(hop.id)
        try:
            self.blocked.ask_after_attempt(key.class_id, hop)
        except Exception:  # the results must still be settled; the next sweep serves the queues
            log.exception("dispatcher.bug")
        self._outcomes.settle(attempts)


def _describe_unknown(hop_id: str) -> Blocked:
    return Blocked(f"{hop_id} is not known here")
