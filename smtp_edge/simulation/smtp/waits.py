"""Lets a simulated attempt wait for its server, and reports long silences with the code of the real client."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable
from typing import NamedTuple

from router.decision import NO_ANSWER, LateAnswer, OutcomeKind
from router.reading import Silence, Step
from smtp_edge.base.runtime.timeouts import TICK_S
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob
from smtp_edge.core.send.left_sessions import LISTEN_S
from smtp_edge.core.send.patience import OPENING_STEPS, Patience
from smtp_edge.core.send.silence import UNWATCHED_S, SilenceWatch
from smtp_edge.simulation.smtp.hang import Hang
from smtp_edge.simulation.smtp.server import ModelledServer, finish
from smtp_edge.simulation.traffic import Upload

Register = dict[asyncio.Future[bool], None]
"""An ordered set of waits that something can end. With the result True a session goes on, and with False it ends."""


class _Wait(NamedTuple):
    """The arguments of a call of `Waits.wait`."""

    until: float
    at_end: bool
    registers: tuple[Register, ...]


class Waits:
    """The waits of one attempt or probe. An MX host has no `patience`, and a probe has no `job`."""

    def __init__(self, patience: Patience | None, job: DeliveryJob | None = None) -> None:
        self._loop = asyncio.get_running_loop()
        self.patience = patience
        self._step = Step.CONNECT
        self._since = self._loop.time()
        self._waiting: Register = {}
        self._timer: asyncio.TimerHandle | None = None
        self.left: Silence | None = None
        """The silence because of which the message has left, if it has."""
        self._last_wait = _Wait(0.0, False, ())
        self._slowest_opening_s = 0.0
        self.may_be_stale = False
        """True while a connection from the pool has answered nothing."""
        self.is_stale = False
        """True if such a connection was given up, so that a new one is to be tried."""
        self.upload: Upload | None = None
        """The mail data while it is on its way, unless that takes no time. A server that reads it is not silent."""
        self.measure_line: Callable[[float], None] | None = None
        """Is called with the time at each check of a late attempt."""
        self._watch: SilenceWatch | None = None
        if patience is not None and job is not None:
            self._watch = SilenceWatch(patience, job, self._since + UNWATCHED_S)
            self._timer = self._loop.call_later(UNWATCHED_S, self._check, self._watch)

    @property
    def may_run_on(self) -> bool:
        """Whether the message has left, and the current step of its session may still run to its end."""
        return self.left is not None and self._watch is not None and self._watch.may_run_on

    def begin(self, step: Step) -> None:
        """Begin to wait for the answer to a step, unless that is the current one."""
        if step is not self._step:
            self._step = step
            self._since = self._loop.time()

    def stretch(self, limit_s: float) -> float:
        """Return what a time limit amounts to on the line as it is now."""
        return limit_s if self.patience is None else self.patience.line.stretch(limit_s, self._loop.time())

    def note_answer(self, round_trip_s: float) -> None:
        """Record that the server has answered a step of the opening, which takes a round trip beside the wait."""
        self._slowest_opening_s = max(self._slowest_opening_s, self._loop.time() - self._since + round_trip_s)

    def learn_opening(self) -> None:
        """Record that the session is open."""
        if self.patience is not None:
            self.patience.note_reply(Step.GREETING, self._slowest_opening_s)

    async def hear_late_answer(self, refuse_login: Callable[[], LateAnswer | None]) -> LateAnswer:
        """Go on with the wait at which the message has left. `refuse_login` says how an opened session fails, if so."""
        assert self._watch is not None
        if not await self.wait(*self._last_wait):
            return NO_ANSWER
        refusal = refuse_login() if self._step in OPENING_STEPS else None
        return refusal or self._watch.hear_late_reply(self._loop.time())

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    async def wait(self, until: float, at_end: bool, registers: Iterable[Register] = ()) -> bool:
        """Wait in each of `registers`, and return the result, or `at_end` if there is none by the time `until`.

        Returns False if the message leaves.
        """
        waiting: asyncio.Future[bool] = self._loop.create_future()
        self._last_wait = _Wait(until, at_end, tuple(registers))
        registers = (*self._last_wait.registers, self._waiting)
        for register in registers:
            register[waiting] = None
        timer = self._loop.call_at(until, finish, waiting, at_end)
        try:
            return await waiting
        finally:
            timer.cancel()
            for register in registers:
                register.pop(waiting, None)

    async def sit_out(self, hang: Hang, until: float, *registers: Register) -> bool:
        """Return True if a server that hangs answers by the time `until`, and nothing ends the session before."""
        answer_at = self._loop.time() + hang.delay_s
        if answer_at == math.inf:
            registers = (*registers, hang.waiting)
        is_answered = await self.wait(min(answer_at, until), answer_at <= until, registers)
        if self._step is not Step.GREETING:  # the other steps get more time once their message has left
            until = self._loop.time() + LISTEN_S
            self._last_wait = _Wait(min(answer_at, until), answer_at <= until, registers)
        return is_answered

    async def await_peer[T](self, peer: ModelledServer, work: Awaitable[T], until: float, register: Register) -> T:
        """Return the result of a peer's work on a message.

        Raises TimeoutError if the waits in `register` are ended, or if the peer's disk hangs after the time `until`.
        """
        ending: asyncio.Future[bool] = self._loop.create_future()

        def give_up(_ending: object) -> None:
            if ending in register:
                limit.reschedule(self._loop.time())

        def check_disk() -> None:
            if peer.has_hung_disk and self._loop.time() >= until:
                finish(ending, False)
            elif ending in register:
                self._loop.call_later(UNWATCHED_S, check_disk)

        async with asyncio.timeout(None) as limit:
            register[ending] = None
            ending.add_done_callback(give_up)
            check_disk()
            try:
                return await work
            finally:
                del register[ending]

    def build_failure(self, kind: OutcomeKind, reason: str) -> AttemptResult:
        """Return the result after a wait has failed. The arguments apply unless the message has left."""
        if self.left is None:
            return AttemptResult(kind, reason=reason)
        return AttemptResult(OutcomeKind.TIMEOUT, reason=str(self.left), silence=self.left)

    def _check(self, watch: SilenceWatch) -> None:
        self._timer = self._loop.call_later(TICK_S, self._check, watch)
        if self.measure_line is not None:
            self.measure_line(self._loop.time())
        upload = self.upload
        silent_since = self._since if upload is None else upload.moved_at
        step = Step.MAIL_DATA if upload is not None and upload.is_end_held_up else self._step
        left = watch.check(step, silent_since, self._loop.time())
        is_stale = self.may_be_stale and watch.has_reported
        if left is None and not is_stale:
            return
        for waiting in self._waiting:
            if not waiting.done():
                self.left = left
                self.is_stale = left is None
                waiting.set_result(False)
