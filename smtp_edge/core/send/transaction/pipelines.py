"""Sends the envelope of the next message right behind the final dot of the previous one (RFC 2920 section 3.1).

A message then costs a connection one round trip instead of two:

    client                              server
    mail data of A, final dot     ->
    MAIL, RCPT and DATA for B     ->
                                  <-    250 for A; 250, 250 and 354 for B
    mail data of B, final dot     ->

Only the envelope is sent early. The mail data of B follows after the server has answered both A and B's envelope, so at
most one message on a connection is ever in doubt, and B can be taken back at any time before. An attempt that is taken
back ends as CANCELLED, and its message is routed again. That happens if A's reply takes long or A's connection ends.

Waiting behind another message delays B, so the router asks for it (`DeliveryJob.surplus`) only while mail keeps all the
connections busy that a smart host may get. A host that offers PIPELINING but mishandles this gets no early envelopes
for a while.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Collection

import msgspec

from router.decision import Hop, HopKind
from smtp_edge.base.runtime.loop_batch import get_loop_batch
from smtp_edge.core.send.attempt import AttemptHandle, DeliveryJob, DeliveryTarget, OnResult
from smtp_edge.core.send.connection.connector import SmtpConnection
from smtp_edge.core.send.connection.pool import ConnectionPool, suits
from smtp_edge.core.send.transaction.driver import OutboundTransaction
from smtp_edge.core.send.transaction.result import build_cancelled

WAIT_MAX_S = 3.0
"""The longest time that a message waits for a connection, or behind another message, before it is routed again."""
PAUSE_S = 600.0
"""How long a host gets no envelope behind a final dot after it has mishandled one."""


class _Waiting(msgspec.Struct, eq=False):
    """An attempt that may not open a connection, and waits for one that it can share."""

    target: DeliveryTarget
    job: DeliveryJob
    on_result: OnResult
    since: float
    backlog: deque[_Waiting]
    transaction: OutboundTransaction | None = None

    def cancel(self) -> None:
        """Abandon the attempt without a result."""
        if self.transaction is not None:
            self.transaction.cancel()
        elif self in self.backlog:
            self.backlog.remove(self)


class Pipelines:
    """Finds connections for the attempts that exceed a smart host's limit on connections.

    `transactions` is the client's live collection of running transactions, and `register` adds a new one to it.
    """

    def __init__(
        self,
        pool: ConnectionPool,
        transactions: Collection[OutboundTransaction],
        register: Callable[[SmtpConnection, DeliveryJob, OnResult], OutboundTransaction],
    ) -> None:
        self._pool = pool
        self._transactions = transactions
        self._register = register
        self.backlogs: dict[Hop, deque[_Waiting]] = {}
        """The attempts that wait for a connection to each hop, oldest first."""
        self._paused_until: dict[Hop, float] = {}
        self._serving_soon = False

    def find_round_trips(self) -> dict[Hop, float]:
        """Return the round-trip time, in seconds, of each busy smart host to which envelopes may be sent early."""
        round_trips_s: dict[Hop, float] = {}
        for transaction in self._transactions:
            connection = transaction.connection
            if connection.round_trip_s < math.inf and self._may_pipeline(connection):
                hop = connection.target.hop
                round_trips_s[hop] = min(connection.round_trip_s, round_trips_s.get(hop, math.inf))
        return round_trips_s

    def admit(self, target: DeliveryTarget, job: DeliveryJob, on_result: OnResult) -> AttemptHandle | None:
        """Start an attempt on a connection that is in use, as soon as there is one that can be shared.

        Return None instead if `job.surplus` attempts share connections already, so that this one may open its own.
        """
        hop = target.hop
        behind = sum(item.ahead is not None and item.connection.target.hop == hop for item in self._transactions)
        if job.surplus <= behind + len(self.backlogs.get(hop, ())):
            return None
        backlog = self.backlogs.setdefault(hop, deque())
        waiting = _Waiting(target, job, on_result, time.monotonic(), backlog)
        backlog.append(waiting)
        self.serve_soon()
        return waiting

    def serve_soon(self) -> None:
        """Start waiting attempts at the end of this event loop iteration, because a connection may be ready."""
        if self.backlogs and not self._serving_soon:
            self._serving_soon = True
            get_loop_batch(asyncio.get_running_loop()).call(self._serve)

    def pause(self, hop: Hop) -> None:
        """Send no envelopes early to a hop for `PAUSE_S`, because it has mishandled one."""
        self._paused_until[hop] = time.monotonic() + PAUSE_S

    def forget(self, hop: Hop) -> None:
        """Take back the attempts that wait for a connection to a hop that is down."""
        self._take_back(self.backlogs.pop(hop, deque()), math.inf, "the next hop is down")

    def check_timeouts(self, now: float) -> None:
        """Take back the attempts that have waited too long for a connection, or for the reply to an early envelope."""
        for backlog in list(self.backlogs.values()):
            self._take_back(backlog, now - WAIT_MAX_S, "no connection became free")
        self.serve_soon()
        unanswered = [item for item in self._transactions if item.early and not item.progress.answered]
        for transaction in unanswered:
            if now - transaction.progress.began >= WAIT_MAX_S and transaction.on_result is not None:
                transaction.mishandled = transaction.ahead is None  # the server may have discarded the envelope
                transaction.take_back("no reply to the envelope behind the previous message")

    def _take_back(self, backlog: deque[_Waiting], until: float, reason: str) -> None:
        """End as CANCELLED the attempts that have been waiting since the monotonic time `until` or longer."""
        while backlog and backlog[0].since <= until:
            backlog.popleft().on_result(build_cancelled(reason))

    def _serve(self) -> None:
        """Start as many waiting attempts as there are connections for."""
        self._serving_soon = False
        for hop, backlog in list(self.backlogs.items()):
            while backlog and self._start(backlog):
                pass
            if not backlog:
                self.backlogs.pop(hop, None)

    def _start(self, backlog: deque[_Waiting]) -> bool:
        """Start the first attempt of `backlog` on an idle connection or behind a final dot. Return False if neither."""
        waiting = backlog[0]
        ahead = None
        connection = self._pool.take(waiting.target, waiting.job)
        if connection is None:
            ahead = next((item for item in self._transactions if self._may_follow(item, waiting)), None)
            if ahead is None:
                return False
            connection = ahead.connection
        backlog.popleft()
        transaction = self._register(connection, waiting.job, waiting.on_result)
        waiting.transaction = transaction
        if ahead is not None:
            transaction.follow(ahead)
        transaction.start()
        return True

    def _may_pipeline(self, connection: SmtpConnection) -> bool:
        """Return True if envelopes may be sent early on a connection. Only smart hosts with PIPELINING get them."""
        target = connection.target
        if target.hop.kind is not HopKind.SMART_HOST or target.protocol != "smtp":
            return False
        paused = time.monotonic() < self._paused_until.get(target.hop, -math.inf)
        return "pipelining" in connection.extensions and not paused

    def _may_follow(self, ahead: OutboundTransaction, waiting: _Waiting) -> bool:
        """Return True if the envelope of `waiting` may be sent now on the connection of the transaction `ahead`."""
        connection = ahead.connection
        progress = ahead.progress
        if ahead.behind is not None or not progress.dot_sent or progress.out_of_step:
            return False
        if connection.target is not waiting.target and connection.target != waiting.target:
            return False
        if not progress.all_accepted or len(progress.recipients) < len(ahead.job.envelope.recipients):
            return False  # its remaining recipients may need this connection
        now = time.monotonic()
        return (
            connection.may_carry(2, now)
            and not connection.stream.full
            and now - progress.dot_at < WAIT_MAX_S / 2
            and self._may_pipeline(connection)
            and suits(connection, waiting.job, verified=connection.verified)
        )
