"""Measures how long a smart host or peer is silent in an attempt, and reports what exceeds the patience with it.

Transactions and streams are checked by the client's one timer, and get a `SilenceWatch` only once they are late. Work
that runs in a task, such as opening a session or a request to an API, has a `StepWatch` with a timer of its own.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from router.reading import Silence, Step
from smtp_edge.base.runtime.timeouts import TICK_S
from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.core.send.patience import REPEAT_S, VERDICT_STEPS, Patience

UNWATCHED_S = 1.0
"""A wait is not looked at before it is this old, so that quick hosts cost nothing. It is less than any patience."""
GAP_MAX_S = 0.4
"""Most silence that is counted between two checks. In a longer gap this process was blocked, and could hear nothing."""


class Departure(TimeoutError):
    """A message leaves a silent hop, which does not have it."""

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
        patience_s = self._patience.allow(step, self._job.data.size_bytes)
        if self._silent_s < patience_s:
            return None
        self._reported_at = now
        silence = Silence(step, self._silent_s, patience_s, can_leave=step not in VERDICT_STEPS)
        if not (self._job.on_silence(silence) and silence.can_leave):
            return None
        self._left = silence
        return silence

    @property
    def has_left_envelope(self) -> bool:
        """Whether the message has left at MAIL, RCPT or DATA, whose usual time no probe can measure."""
        return self._left is not None and self._left.step in (Step.MAIL, Step.RCPT, Step.DATA)

    def note_late_reply(self, now: float) -> None:
        """Learn from the reply to a message that has left, and tell the job if such a time is usual for the hop."""
        assert self._left is not None
        took_s = self._left.silent_s + now - self._checked_at
        self._patience.note_reply(self._left.step, took_s)
        if self._patience.allow(self._left.step) > took_s:
            self._job.on_false_alarm()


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
        """The silence because of which `leave` was called."""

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
        if self.patience is not None and self._job is not None:
            watch = SilenceWatch(self.patience, self._job, self._began + UNWATCHED_S)
            self._timer = asyncio.get_running_loop().call_later(UNWATCHED_S, self._check, watch, step)

    def _learn(self) -> None:
        if self.patience is not None and self._step is not None:
            self.patience.note_reply(self._step, time.monotonic() - self._began)

    def _stop(self) -> None:
        self._step = None
        if self._timer is not None:
            self._timer.cancel()

    def _check(self, watch: SilenceWatch, step: Step) -> None:
        self._timer = asyncio.get_running_loop().call_later(TICK_S, self._check, watch, step)
        self.left = watch.check(step, self._began, time.monotonic())
        if self.left is not None:
            self._stop()
            self._leave()
