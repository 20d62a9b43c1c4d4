"""Decides what follows when a smart host refuses a message. This module does no I/O.

`decide` starts from what the reply is about (`router.reading`). `docs/refusals.md` has the same table:

    about                  message, after 5yz                       after 4yz            the exit is held
    recipient, content     bounces, never goes elsewhere            waits for this exit  -
    size                   an exit with a higher limit, or bounces  waits for this exit  -
    sender                 elsewhere, or waits                      the same             for the sender, after 2
    account                another provider, or waits               the same             on all relays, after 2
    address, host          elsewhere, or waits                      the same             on this relay, after 2
    rate, connections      waits for the limiter                    the same             -
    unknown at MAIL, DATA  elsewhere, or waits                      the same             after 3: for their sender,
    unknown at RCPT        elsewhere, unless other mail passes      the same               or for everybody if they
    unknown after the dot  waits; elsewhere if everybody is held    elsewhere once held    have 3 senders

A *held* exit gets no mail, except for single messages that test it. The counts are of different messages that were
refused in a row, which is called a run. A reading can be wrong, so four rules correct the table by other mail:

1. A host that takes nothing proves nothing. From the third message of a run, nothing bounces.
2. If a message is refused, another is accepted, and the first is refused again, the 5yz stands. The accepted message
   must have the same sender, unless the reply blames the message or a stranger has sent it. This never applies to
   limits and quotas.
3. Only an accepted message ends a run; no timer does. Each waiting message remembers its first refusal, so the run is
   rebuilt after a restart.
4. Only a fresh refusal bounces a message, never an old one that is considered again.

A message that `sender` or `unknown` has kept waiting for `DOUBT_S` bounces, unless it is part of a run or a hold.

What a stranger can have caused (`Reading.of_stranger`) is part of no run. It decides only about its own message.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, field, replace

from router.pause import Pause
from router.reading import ABOUT_A_LIMIT, ABOUT_THE_MESSAGE, About, Reading, Stage, blames_address

ABOUT_THE_EXIT = frozenset({About.ACCOUNT, About.ADDRESS, About.HOST})
"""The readings that concern all mail which this relay sends to a host."""
EXPLAINED_MIN, RUN_MIN = 2, 3
"""How many different messages in a row a host must refuse to be held: if its replies say why, and if they do not."""
DOUBT_S = 3600.0
"""How long a message waits after a 5yz reply that other mail neither confirms nor contradicts."""
TRIAL_FIRST_S, TRIAL_MAX_S = 1.0, 40.0
"""The first and the longest pause between two messages that test a held exit.

The longest is below a minute, so that the exit is used again within a minute after it stops refusing.
"""
RUN_MAX = 16
"""Most refusals that are remembered of one run. The oldest are forgotten first."""
SENDERS_MAX = 1000
"""Most refused senders that are remembered for one exit and class. Those refused longest ago are forgotten first."""
SHOWN_CHARACTERS_MAX = 250
"""A reply is cut to this length where it is quoted with its reading."""


class Step(enum.Enum):
    """What happens to a refused message."""

    BOUNCE = enum.auto()
    """Return the message to its sender."""
    STAY = enum.auto()
    """Defer the message, and retry it only at the exit that refused it."""
    WAIT = enum.auto()
    """Defer the message, and retry it at any exit."""
    ELSEWHERE = enum.auto()
    """Offer the message to another exit now."""
    OBSERVE = enum.auto()
    """Watch for a moment whether the host accepts other mail, and then decide again."""
    THROTTLE = enum.auto()
    """Queue the message again. The link's limiter decides when it is sent."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """One message that an exit has refused."""

    message: str
    """An id that tells this message from others."""
    sender: str
    reading: Reading
    reply: str
    """The reply as one line, for operators."""
    first_at: float
    """When this exit first refused the message with 5yz, in monotonic seconds; now if it has not before."""
    in_run: bool = False
    """True if an earlier refusal of the message was part of a run, possibly before a restart."""

    def __str__(self) -> str:
        return f"{self.reply[:SHOWN_CHARACTERS_MAX]} ({self.reading})"


@dataclass(frozen=True, slots=True)
class Evidence:
    """What other mail shows about a refusal. The default is a first refusal with nothing to compare."""

    takes_nothing: bool = False
    """True if the host has refused at least `RUN_MIN` messages in a row (rule 1)."""
    proven: bool = False
    """True if the host has accepted a comparable message since it first refused this one (rule 2)."""
    others_pass: bool = False
    """True if the host has accepted any mail since it first refused this message."""
    held: bool = False
    """True if the exit is held for everybody, or for the sender of this message."""
    may_be_spam: bool = False
    """True if the exit is held only because of replies that may all be verdicts on one sender's content."""
    age_s: float = 0.0
    """The time since the host first refused this message."""


def decide(
    reading: Reading, evidence: Evidence, *, alternative: bool, observed: bool = False, client_waits: bool = False
) -> Step:
    """Decide what happens to a message that a smart host or an LMTP server has refused.

    `alternative` is True if another exit could take the message now. `observed` is True when the refusal is considered
    again after `Step.OBSERVE`. `client_waits` is True if the refusal can still be passed to a client whose sender may
    be forged, which is better than a bounce later.
    """
    about = reading.about
    if about in ABOUT_A_LIMIT:
        return _decide_for_limit(reading)
    if is_final_word(reading):
        return Step.BOUNCE if reading.permanent else Step.WAIT
    fresh = reading.permanent and (client_waits or not observed)  # rule 4
    if about in ABOUT_THE_MESSAGE:
        if about is About.SIZE and reading.permanent and alternative:
            return Step.ELSEWHERE
        return Step.BOUNCE if fresh and (evidence.proven or client_waits or not evidence.takes_nothing) else Step.STAY
    may_bounce = fresh and not evidence.takes_nothing  # rule 1
    if about in ABOUT_THE_EXIT:
        if alternative:
            return Step.ELSEWHERE
        if not may_bounce or evidence.held or reading.period_s:
            return Step.WAIT
        if evidence.proven:  # rule 2
            return Step.BOUNCE
        return Step.OBSERVE if client_waits and not observed else Step.WAIT
    if may_bounce and evidence.proven:  # rule 2
        return Step.BOUNCE
    leaves = _may_leave(reading, evidence)
    if leaves and alternative:
        unsure = about is About.UNKNOWN and reading.stage is Stage.RCPT
        return Step.OBSERVE if unsure and not (evidence.held or observed or client_waits) else Step.ELSEWHERE
    doubted_enough = evidence.age_s >= DOUBT_S and (about is About.UNKNOWN or evidence.others_pass)
    if may_bounce and not evidence.held and (doubted_enough or client_waits):
        return Step.BOUNCE
    return Step.STAY if reading.permanent and not leaves else Step.WAIT


def decide_at_mx(reading: Reading, *, alternative: bool = False, age_s: float = 0.0) -> Step:
    """Decide what happens to a message that an MX host has refused.

    An MX host speaks for the recipient, so its reply is taken as it is, unless it names a limit or blames this relay's
    address. `alternative` is True if the message could leave from another address now (`router.choice.direct`).
    `age_s` is the time since the message first got a 5yz reply that blamed the address.
    """
    if reading.about in ABOUT_A_LIMIT:
        return _decide_for_limit(reading)
    if blames_address(reading):
        if alternative:
            return Step.ELSEWHERE
        return Step.BOUNCE if reading.permanent and age_s >= DOUBT_S else Step.WAIT
    return Step.BOUNCE if reading.permanent else Step.WAIT


def _decide_for_limit(reading: Reading) -> Step:
    """Let the limiter pace a message. It does not hear of a stranger's, which waits unless a new connection helps."""
    return Step.WAIT if reading.of_stranger and not reading.per_session else Step.THROTTLE


def is_final_word(reading: Reading) -> bool:
    """Return True if a reply of a mail store is about the message, so that no other mail needs to be compared."""
    if reading.about is About.UNKNOWN:
        return reading.from_destination and reading.stage is not Stage.MAIL
    return reading.from_destination and (reading.about in ABOUT_THE_MESSAGE or reading.about is About.SENDER)


def _may_leave(reading: Reading, evidence: Evidence) -> bool:
    """Return True if a message that was refused for its sender, or for an unknown reason, may use another exit."""
    if reading.about is About.SENDER or reading.stage in (Stage.MAIL, Stage.DATA):
        return True
    if reading.stage is Stage.RCPT:
        return evidence.held or not evidence.others_pass
    return evidence.held and not evidence.may_be_spam


def is_firm(reading: Reading) -> bool:
    """Return True if a refusal counts even if there is no other exit.

    Other 4yz replies do not, because a host that greylists must see each message to begin its wait.
    """
    return reading.permanent or reading.about is About.ACCOUNT


@dataclass(slots=True, eq=False)
class Run:
    """The refusals of an exit since it last accepted mail, either of anybody or of one sender."""

    refused: dict[str, Refusal] = field(default_factory=dict)
    """The latest refusal of each message, oldest first."""
    since: float = 0.0
    """When the first refusal of the run was recorded. All times are monotonic seconds."""
    seen_at: float = 0.0
    """When the latest refusal was recorded."""
    taken_at: float = -math.inf
    """When the latest attempt began that the exit has accepted."""
    long: bool = False
    """True if the run has reached `RUN_MIN` messages."""
    cause: Refusal | None = None
    """The latest refusal for which the exit is held; None if it is not held."""
    firm: bool = False
    """True if the hold applies even if mail has no other exit."""
    pause: Pause = field(default_factory=Pause)
    """The wait until the next message may test the held exit."""
    kept_mail: bool = False
    """True if mail was deferred because of the hold, and so must be woken when the hold ends."""
    blamed_exit_at: float = math.inf
    """When a reply to this sender first blamed the whole exit, if none of its mail has been accepted since."""

    def add(self, refusal: Refusal, now: float) -> None:
        if not self.refused and self.cause is None:
            self.since = now
        self.seen_at = now
        self.refused.pop(refusal.message, None)
        self.refused[refusal.message] = refusal
        if len(self.refused) > RUN_MAX:
            del self.refused[next(iter(self.refused))]
        self.long |= sum(is_firm(item.reading) for item in self.refused.values()) >= RUN_MIN

    def hold(self, cause: Refusal, now: float, pause_s: float = TRIAL_FIRST_S) -> None:
        """Hold the exit because of a refusal. If it is held already, only the reason is replaced."""
        if self.cause is None:
            self.pause = Pause(pause_s, now + pause_s)
        self.cause, self.firm = cause, self.firm or is_firm(cause.reading)

    def begin_trial(self, now: float) -> None:
        """Record that a message tests the held exit, and double the pause before the next one."""
        self.pause.double(now, TRIAL_FIRST_S, TRIAL_MAX_S)

    def release(self) -> None:
        """End the hold, and forget the refusals that led to it."""
        self.refused.clear()
        self.cause, self.firm, self.kept_mail = None, False, False

    @property
    def may_be_spam(self) -> bool:
        """True if every refusal of the run may be a verdict on the content of its message."""
        readings = [item.reading for item in self.refused.values()]
        return all(r.permanent and r.stage is Stage.DOT and r.about in (About.UNKNOWN, About.CONTENT) for r in readings)


class ExitRecord:
    """The runs of one exit for one destination class: that of all mail, and one for each refused sender."""

    def __init__(self) -> None:
        self.all = Run()
        self.senders: dict[str, Run] = {}

    def note_accepted(self, sender: str, began: float) -> None:
        """End the runs of all mail and of `sender`, because the exit has accepted a message (rule 3)."""
        if self.all.cause is not None:  # the senders were refused with everybody else
            for run in self.senders.values():
                run.release()
        for run in filter(None, (self.all, self.senders.get(sender))):
            run.release()
            run.long, run.taken_at, run.blamed_exit_at = False, max(run.taken_at, began), math.inf

    def note_refused(self, refusal: Refusal, now: float) -> None:
        """Add a refusal to the runs, and hold the exit if they call for that.

        A retry is left out if the exit has accepted mail since its first refusal, unless the reply blames the exit.
        So is greylisting, which says nothing about other mail, and which an early retry does not shorten. If the
        exit has accepted only other senders since a reply to this one blamed it, such replies are about the sender.
        """
        if refusal.reading.is_greylisting or refusal.reading.of_stranger:
            return
        own = self.senders[refusal.sender] = self.senders.pop(refusal.sender, Run())
        if len(self.senders) > SENDERS_MAX:
            del self.senders[next(iter(self.senders))]
        if refusal.reading.about in ABOUT_THE_EXIT and is_firm(refusal.reading):
            own.blamed_exit_at = min(own.blamed_exit_at, now)
            if own.blamed_exit_at < self.all.taken_at:
                refusal = replace(refusal, reading=replace(refusal.reading, about=About.SENDER))
        about = refusal.reading.about
        if self.all.taken_at <= refusal.first_at or about in ABOUT_THE_EXIT:
            self.all.add(refusal, now)
            self.all.long |= refusal.in_run and self.all.taken_at <= refusal.first_at
            if about not in ABOUT_THE_MESSAGE and about is not About.SENDER and self._refuses_everybody():
                self.all.hold(refusal, now)
        if own.taken_at <= refusal.first_at:
            own.add(refusal, now)
            if about not in ABOUT_THE_MESSAGE and self.all.cause is None and _refuses_sender(own):
                own.hold(refusal, now)

    def find_hold(self, sender: str) -> Run | None:
        """Return the run because of which the exit is held for this sender's mail, or None."""
        run = self.all if self.all.cause is not None else self.senders.get(sender)
        return run if run is not None and run.cause is not None else None

    def weigh(self, refusal: Refusal, now: float) -> Evidence:
        """Return what other mail shows about a refusal."""
        own, hold = self.senders.get(refusal.sender), self.find_hold(refusal.sender)
        witness = self.all if refusal.reading.about in ABOUT_THE_MESSAGE or refusal.reading.of_stranger else own
        return Evidence(
            takes_nothing=self.all.long,
            proven=witness is not None and witness.taken_at > refusal.first_at,
            others_pass=self.all.taken_at > refusal.first_at,
            held=hold is not None,
            may_be_spam=hold is not None and hold is own and hold.may_be_spam,
            age_s=now - refusal.first_at,
        )

    def _refuses_everybody(self) -> bool:
        run = self.all.refused.values()
        explained = [item for item in run if item.reading.about in ABOUT_THE_EXIT]
        senders = {item.sender for item in run if item.reading.about not in _NOT_ABOUT_EVERYBODY}
        return self.all.cause is not None or len(explained) >= EXPLAINED_MIN or len(senders) >= RUN_MIN


_NOT_ABOUT_EVERYBODY = ABOUT_THE_MESSAGE | {About.SENDER}


def _refuses_sender(run: Run) -> bool:
    """Return True if the refusals of one sender's mail are enough to hold the exit for that sender."""
    about = [item.reading.about for item in run.refused.values() if item.reading.about not in ABOUT_THE_MESSAGE]
    return run.cause is not None or len(about) >= RUN_MIN or len(about) - about.count(About.UNKNOWN) >= EXPLAINED_MIN
