"""Detects from real mail that a smart host or peer hangs. A probe cannot tell, because such a hop still answers NOOP.

The SMTP client reports each message that a hop leaves *unanswered* for far longer than usual. As in Envoy's outlier
detection, a hop that does so repeatedly is *ejected*, which takes it out of use for growing times:

    state                  event                                             next state
    HEALTHY                a message goes unanswered                         SUSPECT
    SUSPECT                a second one does, here or at another node        UNRESPONSIVE
    UNRESPONSIVE           a late reply arrives                              SLOW, and is tested at once
    UNRESPONSIVE or SLOW   a timely reply arrives, here or at another node   PROBATION
    PROBATION              a message goes unanswered                         UNRESPONSIVE, with a longer pause
    SUSPECT or PROBATION   enough timely replies arrive                      HEALTHY

UNRESPONSIVE and SLOW are the ejected states. Whenever the pause is over, one of the nodes tests the hop with a message.
An unanswered message is *overtaken* if the hop has answered a later one in time, which points to the message as the
cause.

An attempt tells about its hop only as far as its domain cannot explain it. So an ejection that rests on the mail of one
domain applies only to that domain. The first message for another one decides: if it is answered, the hop is cleared,
and if not, the ejection applies to all mail. A relay whose mail all goes to one domain thus leaves its host as any
other does. A hop that has answered no mail since it was down gets no such benefit of the doubt. Each domain with
unanswered mail also has a detector of its own (`router.health.silent_domains`).

`router.choice.views.gate` keeps mail from an ejected hop only while the mail has another one. A smart host that hangs
between MAIL and the final dot still gets each new message at once, because the unanswered mail may be the cause.
"""

import enum
import math
from dataclasses import dataclass, field
from typing import NamedTuple

from gossip.linkstate import HangReport
from router.pause import Pause
from router.reading import Step

PROBED_STEPS = frozenset({Step.CONNECT, Step.GREETING, Step.EHLO, Step.STARTTLS, Step.AUTH})
"""The steps that a probe has in common with a message."""
STEPS_BEFORE_DOT = frozenset({Step.MAIL, Step.RCPT, Step.DATA, Step.MAIL_DATA})
"""The steps at which a message can cause a hang without risking a duplicate. With pipelining, MAIL can await RCPT."""
ANY_DOMAIN = 0
"""Stands for the digest of a domain where no single domain can be the cause of a silence."""
UNANSWERED_MIN = 2
"""So many different unanswered messages eject a hop. With 1, a single bad message would."""
RESET_AFTER_REPLIES = 8
"""Unanswered messages are forgotten after this many timely replies in a row. With more, rare hangs eject a hop."""
RELIABILITY_MIN = 0.9
"""Overtaken messages eject a hop only below this reliability. With more, a few bad messages eject a working hop."""
PAUSE_FIRST_S = 30.0
"""The pause before the first test by mail that has another hop.

A test is costly: if the hop hangs after the final dot, the message is delayed for minutes.
"""
PAUSE_MAX_S = 80.0
"""The longest pause between tests. With `URGENT_TEST_DELAY_S`, a recovered hop is in use within two minutes."""
URGENT_TEST_DELAY_S = 20.0
"""Mail that is urgent, unauthenticated or for a silent domain waits this much longer before it tests a hop."""
TEST_GAP_SHARE = 1 / 8
"""Mail without another hop tests an unresponsive one at intervals of `TEST_GAP_SHARE * time since the ejection`.

With a higher value, a long hang catches less mail, and its end is noticed later.
"""
TEST_GAP_MAX_S = 24.0
"""The bound on that gap, so that mail flows within half a minute of a recovery."""
LATE_FACTOR = 2.0
"""A SLOW hop counts as unresponsive again when it has been silent for `LATE_FACTOR * latency of its late reply`."""
REPORTED_S = 60.0
"""A single unanswered message is advertised for this long, so that a second one at another node ejects the hop."""
RECENT_SUCCESS_S = 4.0
"""Others' reports do not eject a hop that has answered a message which this node has sent within this time."""
EVIDENCE_TTL_S = 600.0
"""Evidence is dropped at this age, and an ejection ends if no message has come for its test for this long."""


class HangState(enum.Enum):
    """How far a hop is believed to hang."""

    HEALTHY = enum.auto()
    SUSPECT = enum.auto()
    """It is used as before, since the unanswered message may be the cause."""
    UNRESPONSIVE = enum.auto()
    """Mail that has no other hop tests it, one message at a time."""
    SLOW = enum.auto()
    """Mail that has no other hop may use its whole window. A much longer silence makes it count as unresponsive."""
    PROBATION = enum.auto()
    """It is used again, and one more unanswered message ejects it."""


EJECTED = (HangState.UNRESPONSIVE, HangState.SLOW)


class HangTimes(NamedTuple):
    """The times of a hang's last events, as `HangDetector` describes them, to compare with the start of a session."""

    silent_since: float
    counted_at: float
    ejected_at: float
    returned_at: float
    answered_attempt_began_at: float


@dataclass(slots=True)
class HangDetector:
    """What real mail has shown about whether a hop hangs, or one domain at a hop. All times are monotonic seconds."""

    state: HangState = HangState.HEALTHY
    step: str = ""
    """The step at which a message last went unanswered, in words. It is empty while the hop is healthy."""
    domain: int = ANY_DOMAIN
    """The digest of the domain whose mail is all the evidence against the hop, here and at other nodes."""
    suspected_at: float = math.inf
    """When the hop last ceased to be healthy."""
    tested_at: float = -math.inf
    """When the hop was ejected, or last got a message since."""
    _unanswered: dict[str, bool] = field(default_factory=dict)
    """The ids of at most `UNANSWERED_MIN` messages that have lately gone unanswered, with True if a late reply came."""
    _unanswered_at: float = -math.inf
    """When a message last went unanswered here without being overtaken. Any reply resets it, except a failed test."""
    _counted_at: float = -math.inf
    """When a message was last counted as unanswered, or the hop was ejected."""
    _silent_since: float = math.inf
    """When the oldest message began that is unanswered and not overtaken, whether or not it counts against the hop."""
    _answered_attempt_began_at: float = -math.inf
    """When the latest message began that the hop has answered in time, or when another node saw its hang end."""
    _timely_count: int = 0
    """The timely replies since a message last went unanswered."""
    _late_s: float = 0.0
    """How long the last reply took if it was late; 0 if the hop has since been timely, or been ejected."""
    _ejected_at: float = -math.inf
    _returned_at: float = -math.inf
    """When the last ejection ended."""
    _latency_changed_at: float = -math.inf
    """When the hop's latency last changed suddenly. Earlier messages cannot be judged by its new one."""
    _pause: Pause = field(default_factory=Pause)
    """The wait until a message that has another hop tests the ejected one."""
    _next_test_at: float = -math.inf
    """From when an unresponsive hop may get its next message, even one that has no other hop."""
    _test_count: int = 0
    """How many tests this node has begun. Other nodes put off their own when it grows."""

    # -- the state -----------------------------------------------------------------------------------------------------

    @property
    def is_ejected(self) -> bool:
        return self.state in EJECTED

    @property
    def is_silent(self) -> bool:
        """Whether a message has gone unanswered, and the hop has answered nothing since."""
        return self._silent_since < math.inf

    @property
    def has_own_evidence(self) -> bool:
        """Whether unanswered mail of this node counts against the hop."""
        return bool(self._unanswered)

    @property
    def patience_s(self) -> float:
        """For how long the hop may be silent, given that its last reply was late; otherwise 0."""
        return LATE_FACTOR * self._late_s

    def is_unresponsive(self, now: float) -> bool:
        """Return True if the hop is ejected, and no late reply suggests that it is only slow."""
        if self.state is HangState.SLOW:
            return now - self._silent_since > self.patience_s
        return self.state is HangState.UNRESPONSIVE

    def get_test_at(self, *, is_last_exit: bool = False) -> float:
        """Return when a message may test the ejected hop. One that has no other hop may do so sooner."""
        return self._next_test_at if is_last_exit else self._pause.until

    @property
    def times(self) -> HangTimes:
        return HangTimes(
            self._silent_since, self._counted_at, self._ejected_at, self._returned_at, self._answered_attempt_began_at
        )

    # -- this node's mail ----------------------------------------------------------------------------------------------

    def note_silence(self, step: str, began: float, now: float) -> None:
        """Record that a message which began at `began` is unanswered. `note_unanswered` follows if the hop is to blame.

        If the hop is already ejected, this also sets the time of its next test.
        """
        self.step = step
        if self.state is HangState.HEALTHY:
            self.state = HangState.SUSPECT
            self.suspected_at = now
        # The hop is not silent if it has answered a later message in time.
        if began >= self._answered_attempt_began_at:
            self._silent_since = min(self._silent_since, began)
        if self.is_ejected and (began >= self.tested_at or self.tested_at == self._ejected_at):
            self._next_test_at = max(now, began + min(TEST_GAP_MAX_S, TEST_GAP_SHARE * (now - self._ejected_at)))

    def note_unanswered(
        self, message: str, began: float, reliability: float, now: float, domain: int = ANY_DOMAIN
    ) -> None:
        """Count an unanswered message against the hop, and eject the hop if this has happened repeatedly."""
        is_overtaken = self._answered_attempt_began_at > began
        # The hop's latency has changed suddenly since this message began, so the two cannot be compared.
        if is_overtaken and began < self._latency_changed_at:
            return
        self._expire_evidence(now)
        self.add_domain(domain)
        self._count_unanswered(message, now, is_overtaken=is_overtaken)
        is_repeated = len(self._unanswered) >= UNANSWERED_MIN or self.state is HangState.PROBATION
        if self.is_ejected:
            self._pause.repeat(now)
        elif is_repeated and (not is_overtaken or reliability < RELIABILITY_MIN):
            self._eject(now)

    def add_domain(self, domain: int) -> None:
        """Record the domain of further evidence against the hop, before that evidence is counted."""
        is_first = not self._unanswered and self.state in (HangState.HEALTHY, HangState.SUSPECT)
        self.domain = domain if is_first or domain == self.domain else ANY_DOMAIN

    def _expire_evidence(self, now: float) -> None:
        """Forget the earlier unanswered messages of a hop that is in use, if the last one is `EVIDENCE_TTL_S` old."""
        if not self.is_ejected and now >= self._counted_at + EVIDENCE_TTL_S:
            self.state = HangState.SUSPECT
            self._unanswered.clear()
            self._pause = Pause()

    def _count_unanswered(self, message: str, now: float, *, is_overtaken: bool) -> None:
        self._counted_at = now
        self._timely_count = 0
        if len(self._unanswered) < UNANSWERED_MIN:
            self._unanswered[message] = False
        if not is_overtaken:
            self._unanswered_at = now

    def note_late(self, message: str, began: float, now: float) -> None:
        """Record a late reply to a message that had gone unanswered. An ejected hop becomes SLOW."""
        self._end_silence(began, now)
        is_overtaken = self._answered_attempt_began_at > began
        if is_overtaken:  # the hop has worked meanwhile, so the message no longer counts against it
            self._unanswered.pop(message, None)
        elif message in self._unanswered:
            self._unanswered[message] = True
        if self.is_ejected or not is_overtaken:
            self._set_late(now - began)

    def _end_silence(self, began: float, now: float) -> None:
        """Record that the hop replies again. If it was unresponsive, it may have recovered, so a test is due."""
        was_unresponsive = self.is_unresponsive(now)
        # A hop that was known to be slow, and answers its test late too, has shown no improvement.
        is_failed_test = self.is_ejected and began >= self._ejected_at and not was_unresponsive
        if not is_failed_test:
            self._unanswered_at = -math.inf
        if was_unresponsive:
            self._pause.end(now)
        self._silent_since = math.inf

    def note_timely(self, began: float, now: float, count: int = 1) -> None:
        """Record that the hop has answered messages in its usual time, the last of which began at `began`.

        A hop that was suspected of hanging is used again, and after enough such replies its record is cleared.
        """
        self._answered_attempt_began_at = max(self._answered_attempt_began_at, began)
        if self.state is HangState.HEALTHY or began < self._ejected_at:
            return
        self._readmit(now)
        self._timely_count += count
        self._unanswered = {message: False for message, is_late in self._unanswered.items() if not is_late}
        if self._timely_count >= RESET_AFTER_REPLIES or not self._unanswered:
            self.forget(now)

    def note_accepted(self) -> None:
        """Record that the hop has accepted a message, however late, which ends its silence."""
        self._silent_since = math.inf

    def note_latency_change(self, now: float) -> None:
        """Record that the hop has suddenly become much slower or quicker."""
        self._latency_changed_at = now

    def begin_test(self, now: float) -> None:
        """Record that a message is sent to the ejected hop. It is a test if one is due."""
        self.tested_at = now
        if self._pause.is_over(now):
            self._test_count += 1
            self._pause.double(now, PAUSE_FIRST_S, PAUSE_MAX_S)

    def await_test(self, now: float) -> None:
        """Let no further message test the hop before the one that has just begun has gone unanswered."""
        self._next_test_at = now + TEST_GAP_MAX_S

    # -- the mail of other nodes ---------------------------------------------------------------------------------------

    def adopt(self, step: str, domain: int, now: float) -> None:
        """Eject the hop because several nodes have seen it hang, unless it has just worked for this one."""
        if not self.is_ejected and now - self._answered_attempt_began_at >= RECENT_SUCCESS_S:
            self.step = self.step or step
            self.add_domain(domain)
            self._eject(now)

    def note_answered_elsewhere(self, now: float) -> None:
        """Use the hop again because another node does. Sessions that are still silent then count as overtaken."""
        self._answered_attempt_began_at = now
        self._latency_changed_at = now
        self._readmit(now)

    def note_reports_withdrawn(self, now: float) -> None:
        """Treat an unresponsive hop as SLOW and test it at once, because no other node sees it hang any more.

        The caller checks that the hop was ejected only on their reports. The time since then stands in for the latency.
        """
        if self.state is HangState.UNRESPONSIVE:
            self._set_late(now - self._ejected_at)
            self._pause.end(now)

    def put_off_test(self, now: float) -> None:
        """Begin the next pause, because another node is testing the hop."""
        if self.is_ejected:
            self._pause.double(now, PAUSE_FIRST_S, PAUSE_MAX_S)

    def has_seen_hang(self, now: float) -> bool:
        """Return True if this node's own mail has gone unanswered, and nothing has contradicted that since."""
        return now - self._unanswered_at < (math.inf if self.is_ejected else REPORTED_S)

    def build_report(self, now: float) -> HangReport | None:
        """Return the report for other nodes that this hop leaves mail unanswered, or None if the hop is in order."""
        if not (self.is_ejected or self.has_seen_hang(now)):
            return None
        is_due = self.is_ejected and self._pause.is_over(now)
        return HangReport(self.step, self.has_seen_hang(now), self.is_ejected, is_due, self._test_count, self.domain)

    # -- changes -------------------------------------------------------------------------------------------------------

    def make_test_due(self, now: float) -> None:
        """Let the next message test the ejected hop, because the hop may have recovered."""
        self._pause.end(now)
        self._next_test_at = min(self._next_test_at, now)

    def note_probe(self, began: float, now: float) -> None:
        """Record that the ejected hop has answered a probe. A test is due if that is a sign of recovery.

        It is none if the probe has overlapped the unanswered mail without meeting its step, as after a slow EHLO. The
        test would fail, and double the pause.
        """
        if began >= self._ejected_at or self.step in PROBED_STEPS:
            self.make_test_due(now)

    def _readmit(self, now: float) -> None:
        """Use a hop again that seemed to hang. Until `forget` is called, one more hang takes it out for longer."""
        if self.is_ejected:
            self.state = HangState.PROBATION
            self._returned_at = now
        self._unanswered_at = -math.inf
        self._silent_since = math.inf
        self._late_s = 0.0

    def forget(self, now: float) -> None:
        """Drop all evidence against the hop."""
        self._readmit(now)
        self.state = HangState.HEALTHY
        self.step = ""
        self.domain = ANY_DOMAIN
        self._unanswered.clear()
        self._pause = Pause()

    def is_outdated(self, now: float) -> bool:
        """Return True if the hop is ejected, but no mail has come to test it for `EVIDENCE_TTL_S`."""
        return self.is_ejected and now >= self._pause.until + EVIDENCE_TTL_S

    def _eject(self, now: float) -> None:
        """Take a hanging hop out of use until a message tests it, after a pause that doubles each time."""
        self.state = HangState.UNRESPONSIVE
        self._ejected_at = now
        self.tested_at = now
        self._counted_at = now
        self._next_test_at = now
        self._timely_count = 0
        self._late_s = 0.0
        self._pause.double(now, PAUSE_FIRST_S, PAUSE_MAX_S)

    def _set_late(self, late_s: float) -> None:
        """Remember the latency of a late reply, and move an ejected hop to SLOW."""
        self._late_s = late_s
        if self.is_ejected and late_s:
            self.state = HangState.SLOW


def are_different(domain: int, other: int) -> bool:
    """Return True if two digests stand for single domains, and not for the same."""
    return domain != other and ANY_DOMAIN not in (domain, other)
