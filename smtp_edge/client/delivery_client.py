"""The outbound client: attempts with pooled connections, and probes.

A connection goes back to the pool only if no reply is outstanding. One that was used before is replaced once, silently,
if it fails before the remote has answered anything, or with 421 before the remote has the message. Every other failure
is an `AttemptResult`.

    an attempt that ends so                        is followed, within the attempt, by
    no session with an address                     the next address, the next exchanger (addresses.py)
    a session with an exchanger that breaks, or    the next exchanger, unless something is in doubt
    in which it reports its own fault (421, 4yz)
    an exchanger that cannot take the message      the next exchanger
    recipients beyond the remote's limits          another transaction for these
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import aclosing
from dataclasses import replace

import structlog

from gossip.pki.identity import Identity
from router.decision import Hop, HopKind, OutcomeKind
from smtp_edge.client.attempt import AttemptHandle, AttemptResult, AttemptTask, DeliveryJob, DeliveryTarget, OnResult
from smtp_edge.client.connection.access_tokens import AccessTokens
from smtp_edge.client.connection.addresses import AddressFinder, Unresolved
from smtp_edge.client.connection.connector import ConnectFailed, Connector, ServerAddress, SmtpConnection
from smtp_edge.client.connection.pool import IDLE_S, ConnectionPool
from smtp_edge.client.connection.reply_stream import ConnectionLost
from smtp_edge.client.dns.mx import NoExchanger
from smtp_edge.client.dns.resolver import Resolver
from smtp_edge.client.tls.policy import RequestedTls, TlsDemand, wish_of
from smtp_edge.client.transaction.dialogue import OutboundTransaction, StaleConnection
from smtp_edge.client.transaction.downgrade import FORMS_MAX, convert_job, needs_other_form
from smtp_edge.client.transaction.parameters import NO_REQUIRETLS, NO_TLS
from smtp_edge.client.transaction.quick_transaction import PATIENCE_S, QuickTransaction, is_usual
from smtp_edge.client.transaction.result import merge
from smtp_edge.client.transaction.stream_sender import LaterResult, PeerStreams
from smtp_edge.config.settings import OutboundSettings
from smtp_edge.reply import Reply
from smtp_edge.smtp.conversion import CannotConvert

log = structlog.get_logger()

ROUNDS_MAX = 1000
"""Transactions for one message in one attempt; each takes at least one recipient."""
REASON_MAX = 1000
Unfinished = OutboundTransaction | LaterResult
"""An attempt that needs a task."""
Fault = tuple[ServerAddress | Unresolved, AttemptResult]
NEXT_EXCHANGER = frozenset({OutcomeKind.HOP_TEMPFAIL, OutcomeKind.DISCONNECTED, OutcomeKind.TIMEOUT})
"""Results of a transaction after which another exchanger may take the message."""


class _Sending:
    """The handle of an attempt that `DeliveryClient.send` has started."""

    def __init__(self, on_result: OnResult) -> None:
        self._on_result: OnResult | None = on_result
        self._task: AttemptTask | None = None

    def wait_for(self, attempt: Coroutine[None, None, AttemptResult]) -> None:
        self._task = AttemptTask(attempt, self.report)

    def report(self, outcome: AttemptResult | Exception) -> None:
        if self._on_result is not None:
            self._on_result(outcome)

    def cancel(self) -> None:
        self._on_result = None
        if self._task is not None:
            self._task.cancel()


class DeliveryClient:
    """Attempts deliveries and probes hops. Belongs to one event loop; the caller limits the attempts on each hop."""

    def __init__(
        self,
        *,
        hostname: str,
        identity: Identity | None,
        connect_timeout_s: float,
        attempt_timeout_s: float,
        greeting_timeout_s: float = 0.0,
        final_timeout_s: float = 0.0,
        idle_s: float = IDLE_S,
        settings: OutboundSettings | None = None,
        ways: AddressFinder | None = None,
        rng: random.Random | None = None,
    ) -> None:
        """See [queue] for the timeouts; of the last two, the larger one of each and the one before it counts."""
        self._identity = identity
        self._pool = ConnectionPool(idle_s)
        self._streams = PeerStreams()
        self._tokens = AccessTokens()
        self._busy: set[OutboundTransaction] = set()
        self._quick: dict[QuickTransaction, Callable[[AttemptResult | Unfinished], None]] = {}
        """Transactions without a task, oldest first, and who hears of their ends."""
        self._patience: asyncio.TimerHandle | None = None
        self.configure(
            hostname=hostname,
            connect_timeout_s=connect_timeout_s,
            attempt_timeout_s=attempt_timeout_s,
            greeting_timeout_s=greeting_timeout_s,
            final_timeout_s=final_timeout_s,
            settings=settings,
            ways=ways
            or AddressFinder(Resolver(), own_names=(hostname,), now=time.monotonic, rng=rng or random.Random()),
        )

    def configure(
        self,
        *,
        hostname: str,
        connect_timeout_s: float,
        attempt_timeout_s: float,
        greeting_timeout_s: float = 0.0,
        final_timeout_s: float = 0.0,
        settings: OutboundSettings | None,
        ways: AddressFinder,
    ) -> None:
        """Use these settings from the next connection on. Open connections get no new messages, unless to peers."""
        self._connector = Connector(
            hostname=hostname,
            identity=self._identity,
            connect_timeout_s=connect_timeout_s,
            greeting_timeout_s=greeting_timeout_s,
            settings=settings,
            on_fallback=_log_fallback,
            tokens=self._tokens,
        )
        self._ways, self._attempt_timeout_s = ways, attempt_timeout_s
        self._final_timeout_s = max(attempt_timeout_s, final_timeout_s)
        for hop in self._pool.hops():
            if hop.kind is not HopKind.PEER:
                self._pool.drop(hop)
        for transaction in self._under_way():
            transaction.connection.pooled &= transaction.connection.target.hop.kind is HopKind.PEER

    def send(self, target: DeliveryTarget, job: DeliveryJob, on_result: OnResult) -> AttemptHandle:
        """Start one attempt to deliver a message to the target. Never blocks and never raises.

        `on_result` is called exactly once and never from inside this call, unless the attempt is cancelled first: then
        it is not called. Refusals and network errors are results; an exception means that our own code failed.
        """
        sending = _Sending(on_result)

        def on_end(end: AttemptResult | Unfinished) -> None:
            if isinstance(end, AttemptResult):
                sending.report(end)
            else:
                sending.wait_for(self.go_on(target, job, end))

        try:
            if not self.begin(target, job, on_end):
                sending.wait_for(self.attempt(target, job))
        except Exception as error:
            asyncio.get_running_loop().call_soon(sending.report, error)
        return sending

    def begin(
        self, target: DeliveryTarget, job: DeliveryJob, on_end: Callable[[AttemptResult | Unfinished], None]
    ) -> bool:
        """Try once without a task, if that is likely to do: `on_end` gets the result. False: call `attempt`.

        Instead of a result it may get what needs a task: pass it to `go_on`.
        """
        if job.transfer is not None and self._streams.send(target, job, on_end):
            return True
        connection = self._pool.take(target, job)
        if connection is None:
            return False
        if not is_usual(connection, job):
            self._pool.give_back(connection)
            return False
        try:
            self._quick[QuickTransaction(connection, job, self._end_quick)] = on_end
        except ConnectionLost:
            return False
        if self._patience is None:
            self._patience = asyncio.get_running_loop().call_later(PATIENCE_S, self._lose_patience)
        return True

    def _end_quick(self, transaction: QuickTransaction, end: AttemptResult | OutboundTransaction) -> None:
        on_end = self._quick.pop(transaction)
        if not isinstance(end, AttemptResult):
            self._busy.add(end)
        elif transaction.job.transfer is None or not self._streams.adopt(
            transaction.connection, busy=transaction.at_once, timeout_s=self._final_timeout_s
        ):
            self._pool.give_back(transaction.connection)
        on_end(end)

    def _lose_patience(self) -> None:
        """Tasks go on with the transactions that take long."""
        self._patience, oldest = None, time.monotonic() - PATIENCE_S
        for transaction in [item for item in self._quick if item.began <= oldest]:
            transaction.hand_over()
        if self._quick:
            self._patience = asyncio.get_running_loop().call_later(PATIENCE_S, self._lose_patience)

    def hand_over(self) -> None:
        """Tasks go on with all transactions that have none, so that they can be awaited."""
        self._streams.hand_over()
        for transaction in list(self._quick):
            transaction.hand_over()

    async def attempt(self, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
        """Try once to hand a message to the target, in another form if it does not take this one."""
        return await self._conclude(target, job, await self._attempt(target, job))

    async def go_on(self, target: DeliveryTarget, job: DeliveryJob, begun: Unfinished) -> AttemptResult:
        """Finish the attempt that `begin` has begun."""
        if not isinstance(begun, OutboundTransaction):
            return await begun or await self.attempt(target, job)
        return await self._conclude(target, job, await self._attempt(target, job, begun))

    async def _conclude(self, target: DeliveryTarget, job: DeliveryJob, result: AttemptResult) -> AttemptResult:
        """The result of an attempt from that of its first transaction."""
        if result.kind is OutcomeKind.ACCEPTED and not result.left_out:
            return result
        result = await self._attempt_rest(target, job, result)
        for _ in range(FORMS_MAX):
            if not needs_other_form(target, job, result):
                break
            assert result.reply is not None
            try:
                converted = await asyncio.to_thread(convert_job, job, result.reply)
            except CannotConvert as error:
                return replace(result, reason=f"{result.reason}; {error}")
            if converted is None:
                break
            job = converted
            result = await self._attempt_rest(target, job, await self._attempt(target, job))
            result = replace(result, converted=job.converted)
        return result

    async def _attempt_rest(self, target: DeliveryTarget, job: DeliveryJob, result: AttemptResult) -> AttemptResult:
        """Further transactions for recipients that the target's limits left out of the first one."""
        indexes, rounds = result.left_out, 1
        while indexes and _goes_on(result) and rounds < ROUNDS_MAX:
            recipients = tuple(job.envelope.recipients[index] for index in indexes)
            rest = replace(job, envelope=replace(job.envelope, recipients=recipients))
            last = await self._attempt(target, rest)
            result, rounds = merge(result, last, indexes), rounds + 1
            if not _goes_on(last):
                break
            indexes = result.left_out
        return result

    async def probe(self, target: DeliveryTarget) -> AttemptResult:
        """See whether the target takes a session: connect, EHLO, TLS, AUTH, NOOP."""
        began = time.monotonic()
        faults: list[Fault] = []
        try:
            async with aclosing(self._ways.find(target, RequestedTls.NOTHING)) as places:
                async for place in places:
                    found = await self._reach(target, place)
                    if isinstance(found, SmtpConnection):
                        return await self._ask_noop(found, began)
                    faults.append((place, found))
        except NoExchanger as error:
            return AttemptResult(OutcomeKind.CONNECT_FAILED, reason=str(error))
        return _sum_up(faults)

    def forget(self, hop: Hop) -> None:
        """The hop is down: close its idle connections, and end the transactions there that are not in doubt.

        Transactions in doubt keep waiting for their reply: sending the message elsewhere could duplicate it. A transfer
        to a peer may be repeated (the peer recognises its token), so it ends, too.
        """
        self._pool.drop(hop)
        self._streams.break_off("the next hop is down", hop)
        for transaction in [item for item in self._under_way() if item.connection.target.hop == hop]:
            if hop.kind is HopKind.PEER or not transaction.dot_sent:
                transaction.break_off("the next hop is down")

    def _under_way(self) -> list[OutboundTransaction | QuickTransaction]:
        return [*self._busy, *self._quick]

    @property
    def awaits_verdicts(self) -> bool:
        """True while a remote has a whole message and has not replied to it."""
        return self._streams.awaits_replies or any(transaction.dot_sent for transaction in self._under_way())

    def give_up_verdicts(self, reason: str) -> None:
        """End the transactions that wait for a final reply: their messages are in doubt."""
        self._streams.break_off(reason)
        for transaction in [item for item in self._under_way() if item.dot_sent]:
            transaction.break_off(reason)

    async def close(self) -> None:
        """Close all idle connections; attempts in flight end by themselves."""
        self._pool.close()
        self._streams.close()

    # -- one transaction -----------------------------------------------------------------------------------------------

    async def _attempt(
        self, target: DeliveryTarget, job: DeliveryJob, begun: OutboundTransaction | None = None
    ) -> AttemptResult:
        pooled = self._pool.take(target, job) if begun is None else begun.connection
        if pooled is not None:
            try:
                result = await self._transact(begun or OutboundTransaction(pooled, job))
                self._pool.give_back(pooled)
                if not (_ends_session(result) or (result.unable and target.hop.kind is HopKind.MX)):
                    return result
            except StaleConnection:
                pass
        return await self._attempt_anew(target, job)

    async def _attempt_anew(self, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
        """Try the addresses on new connections until one takes the message; else the most serious fault."""
        wish = wish_of(job.envelope, job.data.header)
        faults: list[Fault] = []
        host = ""
        try:
            async with aclosing(self._ways.find(target, wish)) as places:
                async for place in places:
                    if place.host == host:  # its session broke or it could not take the message: the next host
                        continue
                    connector = self._connector
                    found = await self._reach(target, place)
                    if isinstance(found, SmtpConnection):
                        found.pooled = wish is not RequestedTls.RELAX and connector is self._connector
                        found, host = await self._transact_fresh(found, job), place.host
                        if not _may_go_elsewhere(target, found):
                            return found
                    faults.append((place, found))
        except NoExchanger as error:
            return _no_exchanger(error, job)
        fault = _sum_up(faults)
        if wish is RequestedTls.REQUIRE and fault.kind is OutcomeKind.TLS_FAILED:
            return _refused(NO_TLS if fault.remote else NO_REQUIRETLS, job, fault.reason)
        return fault

    async def _reach(self, target: DeliveryTarget, place: ServerAddress | Unresolved) -> SmtpConnection | AttemptResult:
        """A session with an address, or why there is none."""
        if isinstance(place, Unresolved):
            if place.by_policy:
                reply = Reply(454, place.reason, "4.7.5")
                reason = f"TLS: {place.reason}"
                return AttemptResult(OutcomeKind.TLS_FAILED, reply=reply, reason=reason, own_reply=True)
            return AttemptResult(OutcomeKind.CONNECT_FAILED, reason=place.reason)
        now, shunned = time.monotonic(), self._ways.shunned
        try:
            connection = await self._connector.open(target, place)
        except ConnectFailed as error:
            if error.kind in (OutcomeKind.CONNECT_FAILED, OutcomeKind.TIMEOUT):
                shunned.note_failure(place.address, now)
            remote = f"{place.host}[{place.address}]:{target.port}" if place.address else place.host
            return AttemptResult(error.kind, reply=error.reply, reason=error.reason, remote=remote, own_reply=error.own)
        shunned.note_session(place.address)
        return connection

    async def _transact_fresh(self, connection: SmtpConnection, job: DeliveryJob) -> AttemptResult:
        try:
            result = await self._transact(OutboundTransaction(connection, job))
            self._pool.give_back(connection)
            return result
        except StaleConnection as error:
            return AttemptResult(OutcomeKind.DISCONNECTED, reason=f"MAIL: {error.__cause__}", remote=connection.remote)

    def _transact(self, transaction: OutboundTransaction) -> Awaitable[AttemptResult]:
        """One transaction; the caller gives the connection back to the pool."""
        return transaction.run(self._busy, timeout_s=self._attempt_timeout_s, final_timeout_s=self._final_timeout_s)

    async def _ask_noop(self, connection: SmtpConnection, began: float) -> AttemptResult:
        try:
            async with asyncio.timeout(self._attempt_timeout_s):
                connection.stream.write(b"NOOP\r\n")
                reply = await connection.stream.read_reply()
        except (ConnectionLost, TimeoutError) as error:
            return AttemptResult(OutcomeKind.DISCONNECTED, reason=f"NOOP: {error}", remote=connection.remote)
        finally:
            connection.close()
        kind = OutcomeKind.ACCEPTED if reply.positive else OutcomeKind.HOP_TEMPFAIL
        return AttemptResult(kind, (), reply, str(reply), time.monotonic() - began, connection.remote, connection.tls)


def _goes_on(result: AttemptResult) -> bool:
    """True after a result that allows another transaction with the same hop."""
    return result.kind in (OutcomeKind.ACCEPTED, OutcomeKind.MESSAGE_REFUSED)


def _ends_session(result: AttemptResult) -> bool:
    """The remote wants no more on this connection, which may be old or have carried many messages."""
    return result.reply is not None and result.reply.code == 421 and not result.after_dot


def _may_go_elsewhere(target: DeliveryTarget, result: AttemptResult) -> bool:
    """True if another exchanger may take what this one did not."""
    return target.hop.kind is HopKind.MX and (result.unable or result.own_trouble or result.kind in NEXT_EXCHANGER)


def _sum_up(faults: Sequence[Fault]) -> AttemptResult:
    """The failure that is reported for the attempt; with the reasons of all, if there are several.

    Temporary failures take precedence over permanent ones, and replies of a remote over missing ones.
    """
    if not faults:
        return AttemptResult(OutcomeKind.CONNECT_FAILED, reason="there is no address to try")
    passing = [fault for _, fault in faults if not fault.unable] or [fault for _, fault in faults]
    chosen = next((fault for fault in reversed(passing) if fault.reply is not None), passing[-1])
    if len(faults) == 1:
        return chosen
    reasons = dict.fromkeys(f"{_where(place)}: {fault.reason}" for place, fault in faults)
    return replace(chosen, reason="; ".join(reasons)[:REASON_MAX])


def _where(place: ServerAddress | Unresolved) -> str:
    if isinstance(place, Unresolved) or not place.address:
        return place.host
    return f"{place.host}[{place.address}]"


def _no_exchanger(error: NoExchanger, job: DeliveryJob) -> AttemptResult:
    if error.reply is None:
        return AttemptResult(OutcomeKind.CONNECT_FAILED, reason=str(error))
    return _refused(error.reply, job, str(error))


def _refused(reply: Reply, job: DeliveryJob, reason: str) -> AttemptResult:
    """A permanent refusal by this node: no hop can take the message."""
    replies = (reply,) * len(job.envelope.recipients)
    return AttemptResult(OutcomeKind.MESSAGE_REFUSED, replies, reply, reason, own_reply=True)


def _log_fallback(place: ServerAddress, demand: TlsDemand, reason: str) -> None:
    """Log that TLS failed and a lower level is used, which the operator or an MTA-STS policy in testing allows."""
    log.info(
        "tls.fallback",
        host=place.host,
        address=place.address,
        wanted=demand.level.name.lower(),
        source=demand.source,
        reason=reason,
    )
