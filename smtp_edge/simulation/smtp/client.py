"""Simulates the SMTP client with which a relay sends mail to its next hops.

The simulated client runs into the same failures as a real one: refused connections, dropped packets, negative replies,
servers that are slow or hang, and connections that break before or after the final dot. Its time limits come from the
real client's `ConnectTimeouts` and `Patience`, and from the settings.
"""

import asyncio
import math
import random
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Protocol

from router import uploads
from router.decision import Hop, HopKind, LateAnswer, OutcomeKind
from router.reading import Stage, Step
from smtp_edge.base.smtp.peer_extension import parse_credit
from smtp_edge.config.settings import Settings
from smtp_edge.core.send.attempt import AttemptHandle, AttemptResult, AttemptTask, DeliveryJob, DeliveryTarget, OnResult
from smtp_edge.core.send.busy_lines import BusyLines
from smtp_edge.core.send.connection.connector import LOGIN_MIN_S, SESSION_STEPS, ConnectTimeouts, Endpoint
from smtp_edge.core.send.connection.pool import IDLE_S
from smtp_edge.core.send.connection.reply_stream import WITHHELD
from smtp_edge.core.send.connection.sockets import KEEPALIVE
from smtp_edge.core.send.connection.tcp_state import ACK_FRESH_MS
from smtp_edge.core.send.left_sessions import LeftSessions
from smtp_edge.core.send.patience import Patience, PatienceTable
from smtp_edge.core.send.readings import add_readings
from smtp_edge.core.send.transaction.driver import FIRST_REPLY_S, VANISHED_S
from smtp_edge.core.send.transaction.result import STAGES, judge_refusal
from smtp_edge.core.send.transaction.upload_meter import MOVING_S
from smtp_edge.core.send.used_sessions import UsedSessions
from smtp_edge.reply import Reply
from smtp_edge.simulation.gossip.network import RTO_S
from smtp_edge.simulation.smtp.hang import ENVELOPE, OPENING, Hang
from smtp_edge.simulation.smtp.mx import ModelledMx
from smtp_edge.simulation.smtp.server import ModelledLink, ModelledServer, finish
from smtp_edge.simulation.smtp.waits import Register, Waits
from smtp_edge.simulation.traffic import CHECK_S, CongestionWindow, Passage, Traffic, Upload
from smtp_edge.testing.faults import HangStage

ROUND_TRIPS = 2
"""The network round trips that a pipelined SMTP transaction takes, including the reply to the final dot."""
HANDSHAKES = 4
"""Round trips before the first MAIL: TCP, TLS, greeting and EHLO."""
GREETINGS = 2
"""Round trips until a greeting is read: TCP and the greeting itself."""
BUFFERED_TRIPS = {
    HopKind.PEER: {Step.GREETING: 2, Step.EHLO: 1},
    HopKind.SMART_HOST: {Step.GREETING: 1, Step.EHLO: 1, Step.STARTTLS: 2, Step.AUTH: 1},
    HopKind.MX: {Step.GREETING: 1, Step.EHLO: 1, Step.STARTTLS: 2},
}
"""How often each step of opening a session waits in the buffers of a link. A peer greets after the TLS handshake."""
STALE_S = {HopKind.PEER: VANISHED_S, HopKind.MX: FIRST_REPLY_S}
"""When a used connection that answers nothing is replaced. That to a smart host lasts until its patience ends."""
ORPHAN_S = 100.0
"""For how long Linux goes on sending the data of a socket that has been closed."""
SYN_REPEAT_S = 1.0
"""The time after which TCP asks again for a connection."""
DNS_S = 0.002
"""The time that a DNS query takes."""
BUSY = Reply(451, "Try again later", "4.3.0")


class AttemptWatcher(Protocol):
    """Observes the attempts of all relays. `client` is the node id of the relay that sends."""

    def record_attempt(self, client: str, hop: Hop, job: DeliveryJob) -> None:
        """Record an attempt that begins."""

    def record_reply(self, client: str, hop: Hop, job: DeliveryJob, reply: Reply, hang: Hang | None) -> None:
        """Record that a next hop has accepted a message. Its reply is not at the client yet, and `hang` delays it."""

    def record_refusals(self, client: str, hop: Hop, job: DeliveryJob, result: AttemptResult) -> None:
        """Record the negative replies in the result of an attempt, if it has any."""

    def record_doubt(self, client: str, hop: Hop, job: DeliveryJob) -> None:
        """Record that a next hop may have accepted a message, and that the client will not learn whether it has."""


@dataclass(slots=True)
class _Session:
    """An open connection to a simulated server."""

    generation: int
    """The server's restart count when the connection was opened. A restart ends the connection."""
    carried: int = 0
    """The number of messages that the server has accepted in this session."""
    idle_since: float | None = None
    """When the last transaction ended, or None if there has been none."""
    window: CongestionWindow = field(default_factory=CongestionWindow)
    queued_s: float = 0.0
    """The least time that buffers have added to a round trip of the connection."""
    last_queued_s: float = 0.0
    """The time that buffers have added to its last round trip."""
    acknowledged_at: float = -math.inf

    def note_round_trip(self, queued_s: float, now: float) -> None:
        self.queued_s = min(self.queued_s, queued_s)
        self.last_queued_s = queued_s
        self.acknowledged_at = now


@dataclass(slots=True, eq=False)
class _Sending:
    """The mail data of one transaction, from its first byte until the attempt ends."""

    hop_id: str
    began: float
    round_trip_s: float
    upload: Upload | None = None
    """None if the data takes no time."""
    passing: Register = field(default_factory=dict)
    """The wait for the end of the upload."""
    is_written: bool = False
    """Whether the socket has taken the final dot before the upload was done."""

    def is_moving(self, now: float) -> bool:
        return self.upload is not None and now - self.upload.moved_at < MOVING_S

    @property
    def is_in_doubt(self) -> bool:
        """Whether the final dot has been written, and cannot be taken back."""
        return self.is_written and self.upload is not None and not self.upload.is_end_held_up

    def describe(self, now: float) -> uploads.Progress:
        """Return what a real client would read from its socket."""
        upload = self.upload
        if upload is None or upload.is_done:
            return uploads.Progress(0, now - self.began, self.round_trip_s)
        is_closed = upload.is_read_slowly
        return uploads.Progress(upload.unsent_bytes, now - self.began, self.round_trip_s, not is_closed, is_closed)


class ModelledClient:
    """The outbound client of one relay. It makes attempts and probes, as `DeliveryClient` does."""

    def __init__(
        self,
        settings: Settings,
        node_id: str,
        find_server: Callable[[str], ModelledServer | None],
        find_link: Callable[[str], ModelledLink],
        rng: random.Random,
        watcher: AttemptWatcher,
        traffic: Traffic,
    ) -> None:
        self._node_id = node_id
        self._find_server = find_server
        self._find_link = find_link
        self._rng = rng
        self.configure(settings)
        self.lines = BusyLines()
        self._patience = PatienceTable(self.lines.get)
        self._left_sessions = LeftSessions()
        self._used_sessions = UsedSessions()
        self._watcher = watcher
        self._traffic = traffic
        self._sending: dict[Waits, tuple[DeliveryJob, _Sending]] = {}
        """The attempts that have begun to send their mail data."""
        self._dots_sent = 0
        self._verdicts: Register = {}
        """The transactions that wait for a slow reply to their final dot."""
        self._late: set[asyncio.Task[None]] = set()
        """The tasks that deliver messages whose final dot was already sent when this relay died."""
        self._idle: dict[str, list[_Session]] = {}
        """The idle connections by hop id, the most recently used one last."""
        self._stalled: dict[str, Register] = defaultdict(dict)
        """For each hop id, the transactions that get no answer and that `forget` may end."""

    def send(self, target: DeliveryTarget, job: DeliveryJob, on_result: OnResult) -> AttemptHandle:
        """Start one attempt, as `DeliveryClient.send` does."""
        return AttemptTask(self.attempt(target, job), on_result)

    async def attempt(self, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
        """Make one attempt, and return its result."""
        self._watcher.record_attempt(self._node_id, target.hop, job)
        server = self._find_server(target.hop.id)
        link = self._find_link(target.hop.id)
        if server is None:
            return AttemptResult(OutcomeKind.CONNECT_FAILED, reason="no such host")
        if isinstance(server, ModelledMx):
            server.sessions[self._node_id] += 1
        try:
            with closing(Waits(self._find_patience(target.hop), job)) as waits:
                try:
                    result = await self._attempt_at(server, link, target, job, waits)
                finally:
                    self._sending.pop(waits, None)
            if waits.may_run_on:
                hear = partial(waits.hear_late_answer, partial(self._refuse_login, server))
                self._left_sessions.keep(target.hop, job, hear, close=lambda: None)
            return add_readings(result, target, job)
        finally:
            if isinstance(server, ModelledMx):
                server.sessions[self._node_id] -= 1

    def _refuse_login(self, server: ModelledServer) -> LateAnswer | None:
        """Return the answer for a session that has run to its end without a message, if its login is refused."""
        refusal = server.greet(self._node_id)
        result = _describe_refused_session(*refusal) if refusal is not None else None
        return LateAnswer(result.kind, result.reason) if result and result.kind is OutcomeKind.LOGIN_REFUSED else None

    def _find_patience(self, hop: Hop) -> Patience | None:
        return None if hop.kind is HopKind.MX else self._patience.get(hop)

    async def _attempt_at(
        self, server: ModelledServer, link: ModelledLink, target: DeliveryTarget, job: DeliveryJob, waits: Waits
    ) -> AttemptResult:
        """Make an attempt on an idle connection or a new one, and keep the connection if it is still usable."""
        hop = server.hop.id  # the domains of a group of MX hosts share its connections
        now = asyncio.get_running_loop().time
        result = None
        if (session := self._take_idle(hop, server)) is not None:
            result = await self._transact(server, link, job, waits, session)
            if result.kind is not OutcomeKind.ACCEPTED:
                result = replace(result, used_count=session.carried + 1)
                self._used_sessions.note_result(target.hop, result, now())
            if self._used_sessions.may_be_used_up(target.hop, result, now()):
                self._watcher.record_refusals(self._node_id, target.hop, job, result)
                result = None
        if session is None or result is None or waits.is_stale:
            failure = await self._connect(server, link, waits)
            if failure is not None:
                self._watcher.record_refusals(self._node_id, target.hop, job, failure)
                return failure
            session = _Session(server.generation, queued_s=link.queued_s, last_queued_s=link.queued_s)
            result = replace(await self._transact(server, link, job, waits, session), new_connection=True)
            self._used_sessions.note_result(target.hop, result, now())
        self._watcher.record_refusals(self._node_id, target.hop, job, result)
        if result.reply is not None and result.reply.code != 421 and not server.refusing:
            session.carried += result.kind is OutcomeKind.ACCEPTED
            session.idle_since = now()
            self._idle.setdefault(hop, []).append(session)
        return result

    async def probe(self, target: DeliveryTarget) -> AttemptResult:
        """Test a next hop with a connection, EHLO and NOOP."""
        server = self._find_server(target.hop.id)
        link = self._find_link(target.hop.id)
        if server is None:
            return AttemptResult(OutcomeKind.CONNECT_FAILED, reason="no such host")
        failure = await self._connect(server, link, Waits(self._find_patience(target.hop)))
        if failure is not None:
            return failure
        ready = Reply(250, "Ok", "2.0.0")
        return AttemptResult(OutcomeKind.ACCEPTED, (), ready, latency_s=link.round_trip_s)

    async def find_mx_hosts(self, domain: str) -> tuple[str, ...]:
        """Return the names of the MX hosts of a domain, after the time that a DNS query takes."""
        await asyncio.sleep(DNS_S)
        server = self._find_server(Hop(HopKind.MX, domain).id)
        return server.host_names if isinstance(server, ModelledMx) else ()

    def find_source(self, hop: Hop) -> str:
        """Return an empty string, because simulated relays connect from no network address."""
        return ""

    def find_round_trips(self) -> dict[Hop, float]:
        """Return no hops, because simulated transactions never share a connection."""
        return {}

    def measures_uploads(self, target: DeliveryTarget) -> bool:
        return True

    def measure_uploads(self) -> dict[uploads.Upload, uploads.Progress]:
        """Return the progress of the jobs with an `upload` whose mail data has begun to be sent."""
        now = asyncio.get_running_loop().time()
        return {job.upload: sending.describe(now) for job, sending in self._sending.values() if job.upload is not None}

    def forget(self, hop: Hop) -> None:
        """Close the idle connections to a next hop, and end the transactions that get no answer."""
        self._idle.pop(hop.id, None)
        for waiting in self._stalled.pop(hop.id, ()):
            finish(waiting, False)
        for _, sending in self._sending.values():
            if sending.is_in_doubt and hop.kind is not HopKind.PEER:
                continue
            if sending.hop_id == hop.id and not sending.is_moving(asyncio.get_running_loop().time()):
                for waiting in list(sending.passing):
                    finish(waiting, False)

    @property
    def awaits_verdicts(self) -> bool:
        """Whether any server has been sent a complete message and has not yet replied to it."""
        return self._dots_sent > 0

    def give_up_verdicts(self, reason: str) -> None:
        """Abort the transactions that are waiting for the reply to the final dot."""
        for waiting in list(self._verdicts):
            finish(waiting, False)

    def configure(self, settings: Settings, *_: object, **__: object) -> None:
        """Use the timeouts of new settings."""
        self._queue = settings.queue
        self._timeouts = ConnectTimeouts(settings.queue.connect_timeout_s, settings.queue.greeting_timeout_s)

    async def close(self) -> None:
        """Close the idle connections, and those that messages have left."""
        self._idle.clear()
        self.lines.close()
        await self._left_sessions.close()

    def _take_idle(self, hop: str, server: ModelledServer) -> _Session | None:
        """Remove and return the most recently used connection to a hop, or None if none is open any more.

        None is used during a hang before MAIL, or no mail would meet it.
        """
        if any(hang.at in OPENING and hang.concerns(self._node_id) for hang in server.hangs):
            self._idle.pop(hop, None)
        idle = self._idle.get(hop)
        while idle:
            session = idle.pop()
            assert session.idle_since is not None
            is_fresh = asyncio.get_running_loop().time() - session.idle_since < IDLE_S
            if is_fresh and session.generation == server.generation:
                return session
        return None

    async def _connect(self, server: ModelledServer, link: ModelledLink, waits: Waits) -> AttemptResult | None:
        """Open a session. Returns None on success, and otherwise the result of the attempt."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        endpoint = _name_endpoint(server)
        waits.begin(Step.CONNECT)
        waits.measure_line = None
        if _compute_connect_s(server, link) and not await self._await_connection(server, link, waits):
            return waits.build_failure(OutcomeKind.CONNECT_FAILED, "connect: timed out")
        if server.refusing or link.refuses:
            await asyncio.sleep(2 * link.latency_s)
            self.lines.record_no_connection(server.hop)
            return AttemptResult(OutcomeKind.CONNECT_FAILED, reason="connect: connection refused")
        if waits.patience is not None:
            again = partial(_connect_and_close, server, link)
            self.lines.record_connection(server.hop, server.hop.id, link.round_trip_s, again, loop.time())
        if (failure := await self._await_opening(server, link, waits)) is not None:
            return failure
        refusal = server.greet(self._node_id)
        if refusal is not None:
            await asyncio.sleep(2 * link.latency_s * GREETINGS)
            return _describe_refused_session(*refusal)
        await asyncio.sleep(2 * link.latency_s * HANDSHAKES)
        waits.learn_opening()
        self._timeouts.note_session(endpoint, loop.time() - began)
        return None

    async def _await_connection(self, server: ModelledServer, link: ModelledLink, waits: Waits) -> bool:
        """Wait for the answer to a SYN that is queued or dropped. Returns False if that ends the attempt."""
        now = asyncio.get_running_loop().time
        began = now()
        endpoint = _name_endpoint(server)
        allowed_s = min(self._timeouts.first_s, self._timeouts.allow(endpoint))
        answer_at = began + _compute_connect_s(server, link)
        until = began + allowed_s
        with self.lines.connecting(server.hop):
            while await waits.wait(min(answer_at, until), True):
                if answer_at <= until:
                    return True
                stretched = began + waits.stretch(allowed_s)
                if stretched <= until:
                    self._timeouts.note_timeout(endpoint, allowed_s)
                    self.lines.record_no_connection(server.hop)
                    break
                until = min(stretched, until + SYN_REPEAT_S)
                answer_at = min(answer_at, now() + _compute_connect_s(server, link))
        return False

    async def _await_opening(self, server: ModelledServer, link: ModelledLink, waits: Waits) -> AttemptResult | None:
        """Wait for hangs and buffers at each step before MAIL. Returns the result if that ends the attempt."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        endpoint = _name_endpoint(server)
        allowed_s = self._timeouts.allow_step(endpoint, server.hop.kind)
        stretched_s = waits.stretch(allowed_s)
        until = began + stretched_s
        waits.note_answer(2 * link.latency_s)
        for stage, step in OPENING.items():
            waits.begin(step)
            hang = server.draw_hang(stage, self._node_id)
            if hang is None and link.buffers:
                hang = _build_wait_in_buffers(server, link, stage)
            if step is Step.EHLO:
                setup_s = self._timeouts.allow_setup(server.hop.kind)
                until = min(began + stretched_s * SESSION_STEPS, loop.time() + setup_s)
            if step is Step.AUTH:
                until = max(until, loop.time() + LOGIN_MIN_S)
            if hang is None or await waits.sit_out(hang, until, server.transactions):
                waits.note_answer(2 * link.latency_s)
                continue
            if loop.time() < until:
                return waits.build_failure(OutcomeKind.CONNECT_FAILED, f"{stage}: connection reset")
            self._timeouts.note_timeout(endpoint, allowed_s, accepted=True)
            kind = OutcomeKind.CONNECT_FAILED if step is Step.GREETING else OutcomeKind.TIMEOUT
            return waits.build_failure(kind, f"{stage}: timeout")
        return None

    async def _transact(
        self, server: ModelledServer, link: ModelledLink, job: DeliveryJob, waits: Waits, session: _Session
    ) -> AttemptResult:
        """Make one transaction on an open connection: the envelope, the mail data, the final dot and its reply."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        generation = server.generation
        answers = None
        if link.buffers and waits.patience is not None:
            waits.measure_line = partial(self._measure_line, server, link, waits, session)
        if session.idle_since is not None and _is_forgotten(link, began - session.idle_since):
            with self.lines.connecting(server.hop):
                return await self._await_forgotten(server, waits)
        if not (link.closed or server.silent):
            answers = server.refuse_used_session(session.carried) or server.answer_envelope(job, self._node_id)
        ending = None if answers is None else answers.ending
        last = Step(ending[0]) if ending else Step.DATA
        if failure := await self._await_envelope(server, job, waits, last, is_reused=session.idle_since is not None):
            return failure
        if answers is not None:
            if ending is not None:
                await asyncio.sleep(link.round_trip_s)
                if server.generation != generation:
                    return AttemptResult(OutcomeKind.DISCONNECTED, reason="MAIL: connection reset")
                command, refusal = ending
                everybody = answers.with_final(refusal) or (refusal,) * len(job.envelope.recipients)
                return _read_reply(server.hop, refusal, command, answers.rcpt if command == "RCPT" else everybody)
            job = _without_refused(job, answers.rcpt)
        envelope_s = loop.time() - began + link.round_trip_s
        failure = await self._send_data(server, link, job, waits, session)
        if failure is not None:
            return failure
        written = self._find_written(waits)
        if written is None and not job.is_own():
            return _build_withheld()
        reply = await self._finish(server, link, job, waits)
        if isinstance(reply, str):
            return _build_doubt(waits, reply)
        took_s = loop.time() - began
        if waits.patience is not None and not job.verdict_delay_s:
            is_measured = written is not None and job.upload is not None
            verdict_s = loop.time() - written.moved_at if written and is_measured else took_s - envelope_s
            waits.patience.note_message(envelope_s, verdict_s)
        replies = (reply,) * len(job.envelope.recipients) if answers is None else answers.with_final(reply)
        return _read_reply(server.hop, reply, "final dot", replies, took_s)

    def _measure_line(
        self, server: ModelledServer, link: ModelledLink, waits: Waits, session: _Session, now: float
    ) -> None:
        """Record the round trip of a late transaction, if a real client could read one from its socket."""
        upload = waits.upload
        if upload is not None and upload.passed_bytes and upload.moved_at == now:
            session.note_round_trip(link.queued_s, now)
        if now - session.acknowledged_at <= ACK_FRESH_MS / 1000:
            self.lines.record_round_trip(server.hop, server.hop.id, 2 * link.latency_s + session.last_queued_s, now)

    async def _await_forgotten(self, server: ModelledServer, waits: Waits) -> AttemptResult:
        """Wait for the reply to MAIL on a connection that a firewall has forgotten, until it counts as stale."""
        now = asyncio.get_running_loop().time()
        stale_s = waits.stretch(STALE_S.get(server.hop.kind, math.inf))
        until = now + self._queue.attempt_timeout_s
        waits.begin(Step.MAIL)
        waits.may_be_stale = True
        if await waits.wait(min(now + stale_s, until), now + stale_s < until, (self._stalled[server.hop.id],)):
            waits.is_stale = True
        waits.may_be_stale = False
        return _build_unanswered(waits, Step.MAIL, until)

    async def _await_envelope(
        self, server: ModelledServer, job: DeliveryJob, waits: Waits, last: Step, *, is_reused: bool
    ) -> AttemptResult | None:
        """Wait at each command up to `last` at which the server hangs. Returns the result if that ends the attempt."""
        for stage, step in ENVELOPE.items():
            if (hang := server.draw_hang(stage, self._node_id, job.envelope)) is not None:
                until = asyncio.get_running_loop().time() + self._queue.attempt_timeout_s
                waits.begin(step)
                waits.may_be_stale = is_reused and step is Step.MAIL
                is_answered = await waits.sit_out(hang, until, server.transactions, self._stalled[server.hop.id])
                waits.may_be_stale = False
                if not is_answered:
                    return _build_unanswered(waits, step, until)
            if step is last:
                break
        return None

    async def _finish(self, server: ModelledServer, link: ModelledLink, job: DeliveryJob, waits: Waits) -> Reply | str:
        """Send the final dot. Returns its reply, or the reason why none has come."""
        generation = server.generation
        until = asyncio.get_running_loop().time() + self._find_verdict_timeout_s()
        hang = server.draw_hang("dot", self._node_id, job.envelope)
        waits.begin(_name_verdict(server))
        if hang is not None and not hang.keeps:
            hang.on_caught(job)
            with self._awaiting_verdict():
                if not await waits.sit_out(hang, until, server.transactions, self._select_group(server)):
                    return "no reply"
            hang = None
        storing = self._send_dot(server, job, hang)
        if server.hop.kind is HopKind.PEER:
            storing = waits.await_peer(server, storing, until, self._select_group(server))
        try:
            reply = await storing
        except TimeoutError:
            return "no reply"
        if reply is None:
            return "connection reset"
        if reply.positive:
            link.taken += 1
        fault: str | None = "no reply"  # this stays if the relay dies
        try:
            with self._awaiting_verdict():
                is_hung = hang in server.hangs  # the hang may have ended while a peer stored the message
                group = self._select_group(server)
                if not (hang and is_hung) or await waits.sit_out(hang, until, server.transactions, group):
                    fault = await self._await_reply(server, link, generation, until, waits)
        finally:
            if fault is not None and reply.positive:
                self._watcher.record_doubt(self._node_id, server.hop, job)
        return fault or reply

    @contextmanager
    def _awaiting_verdict(self) -> Iterator[None]:
        self._dots_sent += 1
        try:
            yield
        finally:
            self._dots_sent -= 1

    def _select_group(self, server: ModelledServer) -> Register:
        """Return where a transaction waits after its final dot. `forget` ends only those with a peer."""
        return self._stalled[server.hop.id] if server.hop.kind is HopKind.PEER else self._verdicts

    async def _send_dot(self, server: ModelledServer, job: DeliveryJob, hang: Hang | None = None) -> Reply | None:
        """Return the reply to the final dot, which `hang` will hold back, or None if the server dies first."""
        reply = None
        try:
            reply = await server.accept(job, self._node_id)
        finally:
            if reply is None:
                self._watcher.record_doubt(self._node_id, server.hop, job)
        if reply is not None and reply.positive:
            self._watcher.record_reply(self._node_id, server.hop, job, reply, hang)
        return reply

    async def _send_data(
        self, server: ModelledServer, link: ModelledLink, job: DeliveryJob, waits: Waits, session: _Session
    ) -> AttemptResult | None:
        """Send everything up to the final dot. Returns None on success, and otherwise the result of the attempt."""
        loop = asyncio.get_running_loop()
        if session.idle_since is not None:
            session.window.rest(loop.time() - session.idle_since, link.round_trip_s)
        size_bytes = len(job.prefix) + job.data.size_bytes
        passage = Passage(link.lines, server.connection_bandwidth_mbps)
        round_trips = ROUND_TRIPS
        if passage.is_limited or link.buffers or size_bytes > session.window.size_bytes:
            failure = await self._await_go_ahead(server, link, waits, session)
            sending = self._begin_sending(server, link, job, waits, session)
            if failure := failure or await self._upload(server, link, job, passage, waits, session, sending):
                return failure
            round_trips -= 1
        elif job.upload is not None:
            self._begin_sending(server, link, job, waits, session)
        began = loop.time()
        waits.begin(_name_verdict(server))  # a real client feels the queue of a busy server after its final dot
        sent: asyncio.Future[bool] = loop.create_future()
        duration_s = _reserve_capacity(server, link, began) + link.latency_s * (2 * round_trips - 1)
        generation = server.generation
        timer = loop.call_later(duration_s, finish, sent, True)
        server.transactions[sent] = None
        try:
            alive = await sent
        except asyncio.CancelledError:
            is_dot_on_wire = 0 <= began + duration_s - loop.time() <= link.latency_s
            if is_dot_on_wire and job.is_own() and job.data.path is None:
                world = getattr(loop, "world", loop)  # no timer of a dead process fires
                world.call_at(began + duration_s, self._arrive_late, server, link, job, generation)
            raise
        finally:
            timer.cancel()
            server.transactions.pop(sent, None)
        if not alive:
            return AttemptResult(OutcomeKind.DISCONNECTED, reason="DATA: connection reset")
        if self._find_written(waits) is not None:
            failure = await self._await_lost_dot(server, link, waits)
        else:
            failure = await self._await_open_link(server, link, waits, began)
        if failure is not None:
            return failure
        if self._rng.random() < server.error_rate:
            return _read_reply(server.hop, BUSY, "MAIL", (BUSY,) * len(job.envelope.recipients))
        if self._rng.random() < link.loss:
            return AttemptResult(OutcomeKind.DISCONNECTED, reason="DATA: connection reset")
        return None

    async def _await_open_link(
        self, server: ModelledServer, link: ModelledLink, waits: Waits, began: float
    ) -> AttemptResult | None:
        """Wait before the final dot while packets are dropped. Returns the result if that ends the attempt."""
        until = began + self._queue.attempt_timeout_s
        while link.closed or server.silent:
            waits.begin(Step.MAIL)
            with self.lines.connecting(server.hop):
                passes = await self._stall(server, link, until, self._stalled[server.hop.id], waits)
            if not passes:
                return _build_unanswered(waits, Step.DATA, until)
        return None

    async def _await_lost_dot(self, server: ModelledServer, link: ModelledLink, waits: Waits) -> AttemptResult | None:
        """Wait while the packet with the final dot is dropped. Returns the result if that ends the attempt."""
        until = asyncio.get_running_loop().time() + self._find_verdict_timeout_s()
        with self._awaiting_verdict():
            while link.closed or server.silent:
                if not await self._stall(server, link, until, self._select_group(server), waits):
                    return _build_doubt(waits, "no reply")
        return None

    def _find_written(self, waits: Waits) -> Upload | None:
        """Return the upload of an attempt if its socket has taken the final dot before the data had passed."""
        _, sending = self._sending.get(waits, (None, None))
        return sending.upload if sending is not None and sending.is_written else None

    def _find_verdict_timeout_s(self) -> float:
        return max(self._queue.final_timeout_s, self._queue.attempt_timeout_s)

    async def _await_go_ahead(
        self, server: ModelledServer, link: ModelledLink, waits: Waits, session: _Session
    ) -> AttemptResult | None:
        """Wait for the round trip of the envelope. Returns the result if that ends the attempt."""
        now = asyncio.get_running_loop().time
        began = now()
        queued_s = link.queued_s
        is_retransmitted = queued_s > session.last_queued_s + RTO_S
        waits.begin(Step.MAIL)
        with self.lines.connecting(server.hop) if is_retransmitted else nullcontext():
            is_answered = await waits.wait(began + link.round_trip_s, True, (server.transactions,))
        if not is_answered:
            return waits.build_failure(OutcomeKind.DISCONNECTED, "MAIL: connection reset")
        if not (link.closed or server.silent):
            session.note_round_trip(queued_s, now())
        return await self._await_open_link(server, link, waits, began)

    def _begin_sending(
        self, server: ModelledServer, link: ModelledLink, job: DeliveryJob, waits: Waits, session: _Session
    ) -> _Sending:
        sending = _Sending(server.hop.id, asyncio.get_running_loop().time(), 2 * link.latency_s + session.queued_s)
        self._sending[waits] = job, sending
        return sending

    async def _upload(
        self,
        server: ModelledServer,
        link: ModelledLink,
        job: DeliveryJob,
        passage: Passage,
        waits: Waits,
        session: _Session,
        sending: _Sending,
    ) -> AttemptResult | None:
        """Wait until the mail data has passed the lines. Returns the result if the attempt ends before that."""
        loop = asyncio.get_running_loop()
        passing = sending.passing

        def wake() -> None:
            for waiting in list(passing):
                finish(waiting, True)

        upload = Upload(
            len(job.prefix) + job.data.size_bytes,
            passage,
            wake,
            window=session.window,
            round_trip_s=2 * link.latency_s + link.queued_back_s,
            queued_s=link.queued_outward_s,
            is_cut=lambda: link.closed or server.silent,
        )
        waits.begin(Step.MAIL_DATA)
        waits.upload = upload
        sending.upload = upload
        self._traffic.start(upload)
        socket_bytes = self._traffic.socket_buffer_bytes
        generation = server.generation
        try:
            while not upload.is_done:
                if socket_bytes and upload.unsent_bytes <= socket_bytes:
                    return await self._empty_socket(server, link, job, waits, sending)
                until = upload.moved_at + self._queue.attempt_timeout_s
                look_at = min(until, loop.time() + CHECK_S) if socket_bytes else until
                is_stuck = loop.time() >= until
                if is_stuck or link.refuses or not await waits.wait(look_at, True, (passing, server.transactions)):
                    return _build_unanswered(waits, Step.MAIL_DATA, until)
        finally:
            waits.upload = None
            if sending.is_in_doubt and not upload.is_done and self._can_arrive_late(job):
                upload.on_done = partial(self._arrive_late, server, link, job, generation)
                getattr(loop, "world", loop).call_later(ORPHAN_S, self._traffic.abort, upload)
            else:
                self._traffic.abort(upload)
        return None

    async def _empty_socket(
        self, server: ModelledServer, link: ModelledLink, job: DeliveryJob, waits: Waits, sending: _Sending
    ) -> AttemptResult | None:
        """Write the final dot, and wait until it has passed the lines. Returns the result if the attempt ends first."""
        if not job.is_own():
            return _build_withheld()
        upload = sending.upload
        assert upload is not None
        sending.is_written = True
        generation = server.generation
        waits.begin(_name_verdict(server))
        registers = (sending.passing, server.transactions, self._verdicts)
        with self._awaiting_verdict():
            while not upload.is_done:
                until = upload.moved_at + self._find_verdict_timeout_s()
                is_stuck = asyncio.get_running_loop().time() >= until
                if is_stuck or link.refuses or not await waits.wait(until, True, registers):
                    break
        if upload.is_done and waits.left is None:
            return None
        if upload.is_end_held_up and server.generation == generation:
            return _build_unanswered(waits, Step.MAIL_DATA, until)
        return _build_doubt(waits, "no reply")

    def _can_arrive_late(self, job: DeliveryJob) -> bool:
        """Return True if this machine goes on sending what a closed socket has. A spool file may be gone by then."""
        own = self._find_server(Hop(HopKind.PEER, self._node_id).id)
        return job.data.path is None and own is not None and not own.silent

    def _arrive_late(self, server: ModelledServer, link: ModelledLink, job: DeliveryJob, generation: int) -> None:
        """Deliver a message whose final dot was on its way when the attempt ended. Nobody reads the reply."""
        is_reachable = not (link.closed or server.silent or server.refusing)
        if server.generation != generation or not is_reachable:
            return

        async def accept() -> None:
            reply = await self._send_dot(server, job)
            if reply is not None and reply.positive:
                self._watcher.record_doubt(self._node_id, server.hop, job)

        task = asyncio.get_running_loop().create_task(accept())
        self._late.add(task)
        task.add_done_callback(self._late.discard)

    async def _await_reply(
        self, server: ModelledServer, link: ModelledLink, generation: int, until: float, waits: Waits
    ) -> str | None:
        """Wait for the reply to the final dot. Returns None if it arrives, and otherwise the reason."""
        if server.reply_delay_s:
            loop = asyncio.get_running_loop()
            at = loop.time() + server.vary(server.reply_delay_s)
            if _is_forgotten(link, at - loop.time()):
                at = math.inf
            if not await waits.wait(min(at, until), at <= until, (server.transactions, self._verdicts)):
                return "no reply" if loop.time() >= until else "connection reset"
        await asyncio.sleep(link.latency_s + link.queued_back_s)
        if server.generation != generation or self._rng.random() < link.lost_replies:
            return "connection reset"
        while link.closed or server.silent:
            if not await self._stall(server, link, until, self._select_group(server), waits):
                return "no reply"
        return None

    async def _stall(
        self, server: ModelledServer, link: ModelledLink, until: float, group: Register, waits: Waits
    ) -> bool:
        """Wait while packets to the server are dropped, and return True once they pass again.

        Returns False at the time `until`, after a reset, or when `forget` ends the waits in `group`. TCP retransmits at
        doubling intervals, so a random delay of up to the length of the stall is added.
        """
        if link.refuses:
            return False
        loop = asyncio.get_running_loop()
        began = loop.time()
        passes = await waits.wait(until, False, (link.stalled, server.transactions, group))
        if passes:
            await asyncio.sleep(min(until - loop.time(), self._rng.random() * (loop.time() - began)))
        return passes


def _describe_refused_session(command: str, reply: Reply) -> AttemptResult:
    kind = OutcomeKind.LOGIN_REFUSED if command == "AUTH" and reply.permanent else OutcomeKind.HOP_TEMPFAIL
    return AttemptResult(kind, (), reply, f"{command}: {reply}")


def _compute_connect_s(server: ModelledServer, link: ModelledLink) -> float:
    """Return by how much the answer to a SYN is later than the link's latency explains. It may never come."""
    is_dropped = (link.closed or server.silent) and not link.refuses
    return math.inf if is_dropped else link.queued_s


async def _connect_and_close(server: ModelledServer, link: ModelledLink) -> None:
    """Wait until a server has accepted or refused a connection."""
    await asyncio.sleep(min(ORPHAN_S, 2 * link.latency_s + _compute_connect_s(server, link)))


def _build_doubt(waits: Waits, reason: str) -> AttemptResult:
    """Return the result of an attempt whose wait after the final dot has failed."""
    return AttemptResult(OutcomeKind.IN_DOUBT, reason=str(waits.left or f"final dot: {reason}"), silence=waits.left)


def _build_withheld() -> AttemptResult:
    return AttemptResult(OutcomeKind.CANCELLED, reason=f"DATA: {WITHHELD}")


def _build_wait_in_buffers(server: ModelledServer, link: ModelledLink, stage: HangStage) -> Hang | None:
    """Return a hang for the time that a stage of opening a session spends in buffers, or None if it spends none."""
    delay_s = BUFFERED_TRIPS[server.hop.kind].get(OPENING[stage], 0) * link.queued_s
    return Hang(at=stage, delay_s=delay_s) if delay_s else None


def _is_forgotten(link: ModelledLink, idle_s: float) -> bool:
    """Return True if a firewall forgets a connection that carries nothing but TCP's keepalive for so long."""
    return min(idle_s, KEEPALIVE["TCP_KEEPIDLE"]) > link.forget_idle_s


def _name_endpoint(server: ModelledServer) -> Endpoint:
    """Return what stands for the address and port of a server in `ConnectTimeouts`."""
    return server.hop.id, 0


def _name_verdict(server: ModelledServer) -> Step:
    return Step.TRANSFER if server.hop.kind is HopKind.PEER else Step.DOT


def _build_unanswered(waits: Waits, step: Step, until: float) -> AttemptResult:
    """Return the result of an attempt whose wait before the final dot has failed. `until` was its time limit."""
    if asyncio.get_running_loop().time() >= until:
        return waits.build_failure(OutcomeKind.TIMEOUT, f"{step}: no reply")
    return waits.build_failure(OutcomeKind.DISCONNECTED, f"{step}: the connection ended")


def _reserve_capacity(server: ModelledServer, link: ModelledLink, now: float) -> float:
    """Queue one message on the link and at the server, and return the seconds until the server has received it."""
    at = now
    if link.capacity_mps < float("inf"):
        link.free_at = max(at, link.free_at) + 1 / (link.capacity_mps * link.speed)
        at = link.free_at
    if server.capacity_mps < float("inf"):
        server.free_at = max(at, server.free_at) + server.vary(1 / (server.capacity_mps * server.speed))
        at = server.free_at
    return at - now


def _without_refused(job: DeliveryJob, rcpt: tuple[Reply | None, ...]) -> DeliveryJob:
    """Return the job without the recipients for which `rcpt` has a refusal."""
    if not any(rcpt):
        return job
    accepted = tuple(to for to, refusal in zip(job.envelope.recipients, rcpt, strict=True) if refusal is None)
    return replace(job, envelope=replace(job.envelope, recipients=accepted))


def _read_reply(
    hop: Hop, reply: Reply, command: str, replies: tuple[Reply | None, ...] = (), latency_s: float = 0.0
) -> AttemptResult:
    """Return the result of an attempt that a reply has ended. `replies` has the reply for each recipient."""
    stage = STAGES.get(command, Stage.DOT)
    if reply.positive:
        credit = parse_credit(reply.text)
        return AttemptResult(OutcomeKind.ACCEPTED, replies, reply, "", latency_s, credit=credit, stage=stage)
    reason = f"{command}: {reply}"
    kind = judge_refusal(hop.kind, reply, command)
    after_dot = command == "final dot"
    return AttemptResult(kind, replies, reply, reason, latency_s, stage=stage, after_dot=after_dot)
