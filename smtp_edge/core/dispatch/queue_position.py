"""Tells an operator where a delivery in memory is, and why it waits. It does no I/O."""

from dataclasses import dataclass

from router.decision import PEER
from router.waiting import Question, WaitReason, describe_failure, write_cause
from smtp_edge.core.dispatch.class_queues import NOT_ASKED, ClassQueue
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.schedule.retries import GIVES_WAY
from smtp_edge.core.dispatch.wait_notes import describe_silence
from smtp_edge.core.dispatch.waiting_delivery import WaitingDelivery
from smtp_edge.core.queue.entry import DeliveryState, QueuedDelivery

AFTER_ATTEMPT = (WaitReason.DEFERRED, WaitReason.TLS_REFUSED, WaitReason.ATTEMPT_FAILED)
EARLIER = "; earlier, "
"""Separates the present fault of a host from the end of a delivery's last attempt there."""
UNCONFIRMED = "has not confirmed the message, which may have arrived"


@dataclass(frozen=True, slots=True)
class QueuePosition:
    """Where a delivery in memory is, and why it waits."""

    stage: str
    """`attempted` (being sent), `waiting` (in its queue), or `resting` (during a back-off)."""
    reason: str
    for_s: float
    hop: str = ""
    """The id of the next hop to which the delivery is being sent, or empty if it is waiting."""
    is_blocked: bool = False
    """True if the delivery waits for more than its turn, so that no time can be given for its next attempt."""
    is_of_node: bool = False
    """True if this node cannot send the delivery, whatever its next hops do."""


def find_position(waiting: WaitingDelivery, queue: ClassQueue | None, now: float) -> QueuePosition:
    """Describe for an operator whether a delivery in memory is being sent, or why it waits in `queue`."""
    if (attempt := waiting.attempt) is not None:
        hang = f", which hangs at {attempt.silence.step}" if attempt.silence is not None else ""
        return QueuePosition("attempted", f"under way to {attempt.hop.id}{hang}", now - attempt.began, attempt.hop.id)
    since_s = now - waiting.since
    if queue is not None and waiting in queue.asking:
        return QueuePosition("waiting", "a route sink has not answered yet", since_s)
    if now < waiting.in_doubt_until:
        left_s = waiting.in_doubt_until - now
        reason = f"{waiting.hop_in_doubt(now)} may have it already and is asked first, for {left_s:.0f} s more"
        return QueuePosition("resting", reason, since_s)
    pauses = [f"{hop} for {waiting.back_offs[hop].until - now:.0f} s" for hop in waiting.list_avoided(now)]
    subqueue = queue.get_subqueue(waiting) if queue is not None and waiting in queue else None
    if pauses and (subqueue is None or not subqueue.blocked.cause.awaits_turn):
        return QueuePosition("resting", f"backs off from {', '.join(pauses)}", since_s)
    if queue is None or subqueue is None:
        return QueuePosition("resting", "waits until its last result is decided and stored", since_s)
    blocked = GIVES_WAY if queue.paused else subqueue.blocked
    before = subqueue.deliveries.index(waiting)
    reason = blocked.reason + (f", {before} before it" if before else "")
    return QueuePosition("waiting", reason, since_s, is_blocked=blocked.lasts)


def find_cause(context: Context, waiting: WaitingDelivery, queue: ClassQueue | None) -> str:
    """Return the faults of the hosts for which a delivery waits in memory, or an empty string."""
    if waiting.attempt is not None:
        return describe_silence(waiting.attempt)
    if queue is None or waiting not in queue:
        return _add_doubt(waiting.cause, waiting.claim.delivery)
    return _add_doubt(context.find_cause(waiting, queue.get_subqueue(waiting).blocked), waiting.claim.delivery)


def find_stored_cause(context: Context, delivery: QueuedDelivery) -> str:
    """Return the present faults of the hosts for which a delivery waits on disk, or else the last known ones."""
    wait = delivery.wait
    if delivery.state is DeliveryState.HELD or delivery.state.final:
        return ""
    if wait.reason in AFTER_ATTEMPT and delivery.last_hop and not wait.needs_exit:
        return _add_doubt(_describe_last_hop(context, delivery), delivery)
    question = Question(delivery.class_id, wait.reason, wait.reply, wait.named, delivery.list_domains())
    if not wait.reason and context.configuration.sinks.mesh is not None:  # a sink might name other hosts
        question = Question(delivery.class_id, WaitReason.NO_SLOT, NOT_ASKED.reason, domains=question.domains)
    return _add_doubt(context.routing.describe_wait(question) or wait.cause, delivery)


def _describe_last_hop(context: Context, delivery: QueuedDelivery) -> str:
    """Return how the last attempt has failed, after the present fault of its host if that is another one."""
    failure = describe_failure(delivery.last_hop, delivery.wait.summary)
    if _may_have_arrived(delivery) and delivery.in_doubt_hop == delivery.last_hop:
        failure = write_cause(delivery.last_hop, f"{UNCONFIRMED}: {delivery.wait.summary}")
    fault = context.routing.describe_wait(Question(delivery.class_id, WaitReason.NO_PATH, "", (delivery.last_hop,)))
    return f"{fault}{EARLIER}{failure}" if fault and delivery.wait.reply not in fault else failure


def _add_doubt(cause: str, delivery: QueuedDelivery) -> str:
    """Add to the cause of a wait that the message may have arrived, unless it says so already."""
    if not cause or not _may_have_arrived(delivery) or UNCONFIRMED in cause:
        return cause
    return f"{cause}{EARLIER}{write_cause(delivery.in_doubt_hop, UNCONFIRMED)}"


def _may_have_arrived(delivery: QueuedDelivery) -> bool:
    return bool(delivery.in_doubt_hop) and not delivery.in_doubt_hop.startswith(PEER)
