"""Lets mail that keeps being deferred for its own recipient go last while a rate is used up. It does no I/O.

Such mail will probably be deferred again, as if its domain is gone. It gives way only to the other mail of its own
sender, route and priority, and still gets one of that sender's turns in `TURNS`. First retries use up that turn,
but not twice in a row.
"""

from dataclasses import dataclass, replace

from router.waiting import NoHop, Obstacle, WaitReason
from smtp_edge.core.dispatch.class_queues import ClassQueues
from smtp_edge.core.dispatch.waiting_delivery import WaitingDelivery
from smtp_edge.core.queue.fair_share import LaneKey, find_sender
from smtp_edge.sinks.engine.blocked import Blocked

TURNS = 10
"""With a higher value, a recipient whose mailbox works again waits longer behind a newsletter."""
SENDERS_MAX = 10_000
"""Most senders whose turns are counted. The table is cleared when full."""


@dataclass(slots=True)
class Lead:
    """How many more turns a sender's other mail gets first."""

    turns: int = TURNS - 1
    has_had_retry: bool = False


class LastTurns:
    """Counts the turns of the senders that have such mail."""

    def __init__(self, queues: ClassQueues) -> None:
        self._queues = queues
        self._leads: dict[LaneKey, Lead] = {}

    def note_start(self, waiting: WaitingDelivery) -> None:
        """Count an attempt that begins."""
        if waiting.is_deferred_again:
            if len(self._leads) >= SENDERS_MAX:
                self._leads.clear()
            self._leads[_name_sender(waiting)] = Lead()
        elif self._leads and (lead := self._leads.get(_name_sender(waiting))) is not None:
            lead.turns -= 1
            if waiting.deferred and not lead.has_had_retry:
                lead.turns += TURNS
                lead.has_had_retry = True
            if not lead.turns:
                del self._leads[_name_sender(waiting)]

    def hold_back(self, waiting: WaitingDelivery) -> Blocked | None:
        """Return the answer for a delivery that must give way now, or None if it is routed as usual."""
        if not waiting.is_deferred_again or (sender := _name_sender(waiting)) not in self._leads:
            return None
        queues = self._queues.of_class(waiting.queue_key.class_id)
        last_hop = waiting.claim.delivery.last_hop
        subqueues = (
            subqueue for queue in queues for subqueue in queue.subqueues.values() if subqueue.need.may_use(last_hop)
        )
        paced = (
            other
            for subqueue in subqueues
            if subqueue.blocked.cause is WaitReason.OVER_RATE
            for other in subqueue.deliveries
        )
        if not any(not other.is_deferred_again and _name_sender(other) == sender for other in paced):
            return None
        return replace(Blocked.by(NoHop(Obstacle.OVER_RATE)), awaits=f"the other mail of {sender}")


def _name_sender(waiting: WaitingDelivery) -> LaneKey:
    class_id, priority, lane = waiting.lane_key
    return class_id, priority, find_sender(lane)
