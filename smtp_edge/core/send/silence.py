"""Measures how long a smart host or peer is silent in an attempt, and reports what exceeds the patience with it.

Transactions and streams are checked by the client's one timer, and get a `SilenceWatch` only once they are late. Work
that runs in a task, such as opening a session or a request to an API, has a `StepWatch` with a timer of its own.
"""

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from router.decision import ACCEPTED, LateAnswer
from router.reading import Move, Silence, Step
from smtp_edge.base.runtime.timeouts import TICK_S
from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.core.send.patience import OPENING_STEPS, REPEAT_S, VERDICT_STEPS, Patience

UNWATCHED_S = 1.0
"""A wait is not looked at before it is this old, so that quick hosts cost nothing. It is less than any patience."""
GAP_MAX_S = 0.4
"""Most silence that is counted between two checks. In a longer gap this process was blocked, and could hear nothing."""


class Departure(TimeoutError):
    """A message leaves a silent hop."""

    def __init__(self, silence: Silence) -> None:
        super().__init__(str(silence))
        self.silence = silence


class SilenceWatch:
    """The silence in one attempt. Create it when a wait is `UNWATCHED_S` old, and call `check` at every tick."""

    def __init__(self, patience: Patience, job: DeliveryJob, now: float) -> None:
        self._patience = patience
        self._job = job
        self._silent_s = UNWATCHED_S
        self._checked_at = now
        self._reported_at = -math.inf
        self._left: Silence | None = None
        self.may_run_on = False
        """Whether the message has left, and the current step of its session may still run to its end."""

    @property
    def has_reported(self) -> bool:
        """Whether the job has been told of a silence."""
        return self._reported_at > -math.inf

    def check(self, step: Step, silent_since: float, now: float) -> Silence | None:
        """Tell the job of the silence if that is due. Return the silence if the message is to leave, or else None."""
        self._silent_s = min(now - silent_since, self._silent_s + min(now - self._checked_at, GAP_MAX_S))
        self._checked_at = now
        if self._silent_s < UNWATCHED_S or now - self._reported_at < REPEAT_S:
            return None
        job = self._job
        can_leave = step not in VERDICT_STEPS
        patience_s = self._patience.allow(step, job.data.size_bytes, len(job.envelope.recipients))
        patience_s += 0.0 if can_leave else job.verdict_delay_s
        due_s = patience_s if can_leave else min(patience_s, job.resend_after_s)
        if self._silent_s < self._patience.stretch(due_s, now):
            return None
        self._reported_at = now
        silence = Silence(step, self._silent_s, patience_s, can_leave)
        move = job.on_silence(silence)
        if move is Move.STAY:
            return None
        self._left = silence
        self.may_run_on = move is Move.LEAVE and step is not Step.MAIL_DATA  # no reply is due in the middle of data
        return silence

    def hear_late_reply(self, now: float) -> LateAnswer:
        """Learn from the positive reply at the step at which the message has left, and describe it for the job."""
        assert self._left is not None
        return learn_late_reply(self._patience, self._left.step, self._left.silent_s + now - self._checked_at)


def learn_late_reply(patience: Patience, step: Step, took_s: float) -> LateAnswer:
    """Record the time of a step whose message has left, and return an answer that says whether it is usual now."""
    patience.note_reply(step, took_s)
    return LateAnswer(ACCEPTED, is_usual=patience.allow(step) > took_s)


class StepWatch:
    """Times the steps of a task, and calls `leave` if the message is to leave. Time between steps does not count.

    Without a `job`, as in a probe, it only learns the usual times. Without a `patience`, it does nothing.
    """

    def __init__(self, patience: Patience | None, job: DeliveryJob | None, leave: Callable[[], None]) -> None:
        self.patience = patience
        self._job = job
        self._leave = leave
        self._step: Step | None = None
        self._began = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self.left: Silence | None = None
        """The silence because of which `leave` was called. The steps are still timed afterwards."""
        self.may_run_on = False
        """Whether the message has left, and the task may still run to its end."""
        self.slowest_opening_s = 0.0
        """The longest time that a step of opening the session has taken. The caller has it learned."""

    @contextmanager
    def during(self, step: Step) -> Iterator[None]:
        """Watch a block that begins with this step. A step that fails teaches no time."""
        self._begin(step)
        try:
            yield
            self._learn()
        finally:
            self._stop()

    def advance(self, step: Step) -> None:
        """Record that the current step is done, and begin the next one. Do nothing outside `during`."""
        if self._step is not None:
            self._learn()
            self._stop()
            self._begin(step)

    def _begin(self, step: Step) -> None:
        self._step = step
        self._began = time.monotonic()
        if self.patience is not None and self._job is not None and self.left is None:
            watch = SilenceWatch(self.patience, self._job, self._began + UNWATCHED_S)
            self._timer = asyncio.get_running_loop().call_later(UNWATCHED_S, self._check, watch, step)

    def _learn(self) -> None:
        took_s = time.monotonic() - self._began
        if self._step in OPENING_STEPS:
            self.slowest_opening_s = max(self.slowest_opening_s, took_s)
        elif self.patience is not None and self._step is not None:
            self.patience.note_reply(self._step, took_s)

    def learn_opening(self) -> LateAnswer:
        """Record the slowest step of a session that is open now. Return the answer for a message that has left it."""
        assert self.patience is not None
        return learn_late_reply(self.patience, Step.GREETING, self.slowest_opening_s)

    def _stop(self) -> None:
        self._step = None
        if self._timer is not None:
            self._timer.cancel()

    def _check(self, watch: SilenceWatch, step: Step) -> None:
        self.left = watch.check(step, self._began, time.monotonic())
        if self.left is None:
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._check, watch, step)
        else:
            self.may_run_on = watch.may_run_on
            self._leave()
