"""Keeps what the `route` sinks have said about new mail before it was stored, for its first attempt."""

import asyncio
from collections import Counter, OrderedDict
from dataclasses import dataclass, field

from smtp_edge.core.queue.entry import Key
from smtp_edge.sinks.api import RouteRequest, Unreachable
from smtp_edge.sinks.engine.advice import Advice
from smtp_edge.sinks.engine.chain import RouteAnswers, SinkChain
from smtp_edge.sinks.engine.each_recipient import Divided

KEPT_S = 1.0
"""An answer is used for this long. Later mail is asked about again, since a table may have changed."""


@dataclass(slots=True, eq=False)
class EarlyQuestion:
    """A question to the `route` sinks about a delivery that is not stored yet."""

    request: RouteRequest
    sinks: SinkChain
    asked_at: float
    task: asyncio.Task[None] = field(init=False)
    answers: RouteAnswers = field(default_factory=dict)
    """What each sink has answered so far."""
    answer: Advice | Divided | None = None
    is_taken: bool = False
    """True once the scheduler uses the answer, or waits for it."""

    @property
    def found_no_hop(self) -> bool:
        """Whether a sink has answered that there is no hop. That may have changed while the mail was being stored."""
        return isinstance(self.answer, Advice) and type(self.answer.answer) is Unreachable


class EarlyAnswers:
    """The recent questions about new mail, and how quickly the sinks answer."""

    def __init__(self) -> None:
        self.open_count = 0
        self.late_counts: Counter[tuple[str, ...]] = Counter()
        """How many answers in a row were late, by the names of the sinks that were asked."""
        self._questions: OrderedDict[Key, EarlyQuestion] = OrderedDict()

    def keep(self, key: Key, question: EarlyQuestion) -> None:
        """Keep the question about a delivery, and drop those that are too old."""
        questions = self._questions
        questions[key] = question
        while next(iter(questions.values())).asked_at < question.asked_at - KEPT_S:
            questions.popitem(last=False)

    def take(self, key: Key, request: RouteRequest, sinks: SinkChain, now: float) -> EarlyQuestion | None:
        """Return the question about a delivery, once, if the same sinks would get the same request now."""
        question = self._questions.pop(key, None)
        if question is None or question.sinks is not sinks or question.request != request:
            return None
        if question.task.done() and (now > question.asked_at + KEPT_S or question.found_no_hop):
            return None
        question.is_taken = True
        return question
