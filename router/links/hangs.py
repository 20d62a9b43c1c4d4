"""Judges by real mail whether a smart host or peer hangs. A probe cannot tell, because such a hop still answers NOOP.

The SMTP client reports each message that a hop leaves unanswered for far longer than usual. As in Envoy's outlier
detection, a hop that does so repeatedly is *ejected* for growing times:

    a hop                                                         is
    leaves one message unanswered                                 used as before, since the message may be the cause
    leaves a second one unanswered, here or at another node       ejected
    is ejected, and its pause is over                             tested with one message, by one of the nodes
    answers a message in its usual time, here or at another node  in use again

`router.choice.gate` keeps mail from an ejected hop only while the mail has another one.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from gossip.linkstate import HangReport
from router.pause import Pause

UNANSWERED_MIN = 2
"""So many different unanswered messages eject a hop. With 1, a single bad message would."""
FORGIVEN_AFTER = 8
"""Unanswered messages are forgotten after this many timely replies in a row. With more, rare hangs eject a hop."""
RELIABILITY_MIN = 0.9
"""A hop that answers later messages while some hang is ejected only below this reliability."""
PAUSE_FIRST_S = 30.0
"""The time until an ejected hop is first tested. A test that hangs after its final dot is delayed for minutes."""
PAUSE_MAX_S = 80.0
"""The longest pause between tests. With `SPARED_S`, a hop has its mail back within two minutes of its recovery."""
SPARED_S = 20.0
"""Urgent mail and that of strangers tests a hop only if no other message has come for this long."""
WITNESS_S = 60.0
"""A single unanswered message is reported to the other nodes for this long."""
WORKING_S = 4.0
"""Others' reports do not eject a hop that has answered a message which this node has sent within this time."""
FORGOTTEN_S = 600.0
"""Evidence is dropped at this age, and an ejection ends if no message has come for its test for this long."""


@dataclass(slots=True)
class Hangs:
    """What real mail has shown about whether one hop hangs. All times are monotonic seconds."""

    step: str = ""
    """The step at which a message last went unanswered, in words. It is empty while nothing is held against the hop."""
    unanswered: set[str] = field(default_factory=set)
    """The ids of the messages that have lately gone unanswered, at most `UNANSWERED_MIN`."""
    unanswered_at: float = -math.inf
    """When a message last went unanswered without a later one overtaking it. A timely reply resets it."""
    counted_at: float = -math.inf
    """When a message was last counted as unanswered, or the hop was ejected."""
    silent_since: float = math.inf
    """When the first message began that is unanswered and not overtaken, even if it is no evidence."""
    answered_began: float = -math.inf
    """When the latest message began that the hop has answered in time."""
    timely_count: int = 0
    """The timely replies since a message last went unanswered."""
    is_ejected: bool = False
    ejected_at: float = -math.inf
    changed_at: float = -math.inf
    """When the hop's latency last changed suddenly. Earlier messages cannot be judged by its new one."""
    pause: Pause = field(default_factory=Pause)
    """The wait until a message tests the ejected hop."""
    test_count: int = 0
    """How many tests this node has begun. Other nodes put off their own when it grows."""

    # -- this node's mail ----------------------------------------------------------------------------------------------

    def note_silence(self, step: str, began: float) -> None:
        """Record for operators that a message which began at `began` is unanswered."""
        self.step = step
        if began >= self.answered_began:
            self.silent_since = min(self.silent_since, began)

    def note_unanswered(self, message: str, began: float, reliability: float, now: float) -> None:
        """Count an unanswered message against the hop, and eject the hop if the message cannot be the cause."""
        is_overtaken = self.answered_began > began
        if is_overtaken and began < self.changed_at:
            return
        if not self.is_ejected and now >= self.counted_at + FORGOTTEN_S:
            self.unanswered.clear()
            self.pause = Pause()
        self.counted_at = now
        self.timely_count = 0
        if len(self.unanswered) < UNANSWERED_MIN:
            self.unanswered.add(message)
        if not is_overtaken:
            self.unanswered_at = now
        has_relapsed = self.pause.length_s > 0
        is_repeated = len(self.unanswered) >= UNANSWERED_MIN or has_relapsed
        if self.is_ejected:
            self.pause.repeat(now)
        elif is_repeated and (not is_overtaken or reliability < RELIABILITY_MIN):
            self.eject(now)

    def note_timely(self, began: float, count: int = 1) -> None:
        """Record that the hop has answered messages in its usual time, the last of which began at `began`."""
        self.answered_began = max(self.answered_began, began)
        if not self.step or began < self.ejected_at:
            return
        self.acquit()
        self.timely_count += count
        if self.timely_count >= FORGIVEN_AFTER:
            self.forget()

    def begin_test(self, now: float) -> None:
        """Record that a message is sent to the ejected hop. It is a test if one is due."""
        if self.pause.is_over(now):
            self.test_count += 1
            self.pause.double(now, PAUSE_FIRST_S, PAUSE_MAX_S)

    # -- the mail of other nodes ---------------------------------------------------------------------------------------

    def adopt(self, step: str, now: float) -> None:
        """Eject the hop because several nodes have seen it hang, unless it has just worked for this one."""
        if not self.is_ejected and now - self.answered_began >= WORKING_S:
            self.step = self.step or step
            self.eject(now)

    def put_off_test(self, now: float) -> None:
        """Begin the next pause, because another node is testing the hop."""
        if self.is_ejected:
            self.pause.double(now, PAUSE_FIRST_S, PAUSE_MAX_S)

    def is_witness(self, now: float) -> bool:
        """Return True if this node's own mail has gone unanswered, and nothing has contradicted that since."""
        return now - self.unanswered_at < (math.inf if self.is_ejected else WITNESS_S)

    def build_report(self, now: float) -> HangReport | None:
        """Return what the other nodes are told, or None if the hop is in order."""
        if not (self.is_ejected or self.is_witness(now)):
            return None
        is_due = self.is_ejected and self.pause.is_over(now)
        return HangReport(self.step, self.is_witness(now), self.is_ejected, is_due, self.test_count)

    # -- changes -------------------------------------------------------------------------------------------------------

    def acquit(self) -> None:
        """Use the hop again. Until it is forgiven, one more unanswered message ejects it for a longer pause."""
        self.is_ejected = False
        self.unanswered_at = -math.inf
        self.silent_since = math.inf

    def forget(self) -> None:
        """Drop all evidence against the hop."""
        self.acquit()
        self.step = ""
        self.unanswered.clear()
        self.pause = Pause()

    def is_outdated(self, now: float) -> bool:
        """Return True if the hop is ejected, but no mail has come to test it for `FORGOTTEN_S`."""
        return self.is_ejected and now >= self.pause.until + FORGOTTEN_S

    def eject(self, now: float) -> None:
        """Keep mail from the hop until its first test."""
        self.is_ejected = True
        self.ejected_at = now
        self.counted_at = now
        self.timely_count = 0
        self.pause.double(now, PAUSE_FIRST_S, PAUSE_MAX_S)
