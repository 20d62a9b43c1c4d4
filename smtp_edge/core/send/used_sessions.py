"""Decides whether a 4yz reply speaks for the host, or only for a session that has carried all the mail that it may.

Stalwart and OpenSMTPD end a session's allowance with 452 and keep the connection open, in words that may as well be
about a rate. So only a new session speaks for the host. Once one has got a reply, that reply is believed in all
sessions for a while, or a limit on the rate would cost a login for each refusal. A rate for each second may have room
again by the time that the new session is open. So any other reply than 452 is also believed in a session that has
carried less than an earlier one did before that reply. This module does no I/O, and the simulator's client uses it too.
"""

import math
from typing import NamedTuple

from router.decision import PEER, Hop, OutcomeKind
from router.reading import Stage
from smtp_edge.core.send.attempt import AttemptResult

USED_UP_CODE = 452
BELIEVED_S = 60.0
"""How long a reply is believed. With a higher value, a host that gives it for both causes holds up mail for longer."""
REPLIES_MAX = 10_000
"""Most replies that are remembered for all hops together. The table is cleared when full."""


class ReplyKey(NamedTuple):
    hop: Hop
    code: int
    status: str


class Belief(NamedTuple):
    """A reply speaks for the host until a time, in the sessions that have had fewer transactions than `below`."""

    below: float
    until: float


class UsedSessions:
    """The replies that have lately been found to speak for their hosts."""

    def __init__(self) -> None:
        self._beliefs: dict[ReplyKey, Belief] = {}

    def note_result(self, hop: Hop, result: AttemptResult, now: float) -> None:
        """Record the result of a transaction."""
        key = _name_deferral(hop, result)
        if key is None:
            return
        if len(self._beliefs) >= REPLIES_MAX:
            self._beliefs.clear()
        if result.new_connection:
            self._beliefs[key] = Belief(math.inf, now + BELIEVED_S)
        elif key.code != USED_UP_CODE and self.may_be_used_up(hop, result, now):
            self._beliefs[key] = Belief(result.used_count, now + BELIEVED_S)

    def may_be_used_up(self, hop: Hop, result: AttemptResult, now: float) -> bool:
        """Return True if the session of a result is to be closed, and its message offered in a new one."""
        key = _name_deferral(hop, result)
        if key is None or result.new_connection:
            return False
        belief = self._beliefs.get(key)
        return belief is None or now >= belief.until or result.used_count >= belief.below


def _name_deferral(hop: Hop, result: AttemptResult) -> ReplyKey | None:
    """Return the key of a 4yz reply to MAIL or DATA that leaves the session open, or None for any other result."""
    reply = result.reply
    is_refused = result.kind is OutcomeKind.MESSAGE_REFUSED and result.stage in (Stage.MAIL, Stage.DATA)
    if not is_refused or reply is None or hop.kind is PEER:
        return None
    return ReplyKey(hop, reply.code, reply.status) if reply.transient else None
