"""Tells a `deliver` sink whether it may have had a message before, so that it need not search its store for new mail.

The count of attempts cannot tell, because a crash or a failed commit loses the record of an attempt. So mail counts as
new only if this process has created it, no other node has had it, and this process has not given it to a sink yet.
"""

from collections import OrderedDict
from collections.abc import Callable

from smtp_edge.core.queue.entry import Claim

RECIPIENTS_MAX = 20_000
"""Most recipients that are remembered. All mail that is no younger than a forgotten one counts as a repeat."""


class SinkRepeats:
    """Remembers the recipients that sinks have been given. `is_own_id` recognises this process's queue ids."""

    def __init__(self, is_own_id: Callable[[str], bool]) -> None:
        self._is_own_id = is_own_id
        self._since_id = ""
        self._given: OrderedDict[int, str] = OrderedDict()
        """The first queue id of each message, by the hash of that id and a recipient."""

    def distrust_until(self, queue_id: str) -> None:
        """Count all mail up to a queue id of this process as repeats, as when some of it returns from another node."""
        self._since_id = max(self._since_id, queue_id)

    def note_attempt(self, claim: Claim) -> bool:
        """Record that a sink gets a delivery. Return False if no sink can have had it for any recipient."""
        delivery = claim.delivery
        first_id = claim.entry.global_id.rpartition("/")[2]
        if claim.entry.trace or first_id <= self._since_id or not self._is_own_id(first_id):
            return True
        keys = [hash((first_id, recipient.address)) for recipient in delivery.recipients]
        was_given = any(key in self._given for key in keys)
        self._given.update(dict.fromkeys(keys, first_id))
        while len(self._given) > RECIPIENTS_MAX:
            self.distrust_until(self._given.popitem(last=False)[1])
        return was_given or delivery.attempts > 0 or bool(delivery.in_doubt_hop)
