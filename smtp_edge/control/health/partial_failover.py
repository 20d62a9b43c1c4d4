"""Counts the mail that one smart host refuses and another then takes, for the finding `partial-failover`.

The router forgets a host's refusals whenever the host accepts a message, so it does not notice one that refuses every
third. These counts are only for people, and change no route. This module does no I/O.
"""

import re
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from router.decision import ACCEPTED, Hop, HopKind
from router.reading import ABOUT_A_LIMIT, About, Reading, Stage
from smtp_edge.base.monitoring.amounts import join_with_and
from smtp_edge.base.monitoring.causes import WARNING, Cause
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.base.monitoring.problems import tidy_line
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.send.attempt import AttemptResult

MOVED_MIN = 10
MOVED_SHARE_MIN = 0.1
SPANS_MINUTES = (60, 10)
"""The periods in which these bounds are checked. The long one suits a quiet node, and the short one a busy node."""
RECOVERED_COUNT = 30
RECOVERED_S = 120.0
"""The finding ends early when the host has taken `RECOVERED_COUNT` messages, and none has moved for this long."""
SAMPLES_MAX = 100
"""The commonest reply is chosen among this many of the latest."""
REFUSED_MAX = 5000
"""Most refused messages that are remembered until another host takes them. Beyond this, the oldest is not counted."""
_PARTICULAR = re.compile(r"[@\d]")
"""Finds what marks a word as an address or an id, in which equal replies differ."""


class LastMove(NamedTuple):
    at: float
    share: float
    """The share of the host's recent mail that has moved."""


class _Refusal(NamedTuple):
    recipient: str
    reply: str
    was_out: bool = False
    """Whether the host took no such mail at all when it first refused the message."""


class _Move(NamedTuple):
    at: float
    reply: str
    taker: str


@dataclass(slots=True)
class _Minute:
    number: int
    offered: int = 0
    moved: int = 0


@dataclass(slots=True)
class _Host:
    minutes: deque[_Minute] = field(default_factory=lambda: deque(maxlen=max(SPANS_MINUTES)))
    moves: deque[_Move] = field(default_factory=lambda: deque(maxlen=SAMPLES_MAX))
    taken_since_move: int = 0

    def open_minute(self, now: float) -> _Minute:
        """Return the counts of the present minute."""
        number = int(now // 60)
        if not self.minutes or self.minutes[-1].number != number:
            self.minutes.append(_Minute(number))
        return self.minutes[-1]


class PartialFailovers:
    """The counts of one node. `is_out` says whether a host takes no mail of a class, which has its own finding."""

    def __init__(self, now: Callable[[], float], is_out: Callable[[Hop, str, float], bool]) -> None:
        self._now = now
        self._is_out = is_out
        self._hosts = defaultdict[str, _Host](_Host)
        self._refused: dict[str, dict[Hop, _Refusal]] = {}
        """The refusals of each message, by its queue id."""

    def note_attempt(self, hop: Hop, claim: Claim, result: AttemptResult) -> None:
        """Count a finished attempt. This is for the hook `attempted`."""
        earlier = self._refused.get(claim.delivery.queue_id)
        is_repeat = earlier is not None and hop in earlier
        is_accepted = result.kind is ACCEPTED
        if earlier and is_accepted:
            self._count_moves(hop, claim, result)
        if hop.kind is not HopKind.SMART_HOST:
            return
        is_refused = result.reading is not None and self._remember(hop, claim, result)
        if (is_accepted or is_refused) and not is_repeat:
            host = self._hosts[hop.name]
            now = self._now()
            host.open_minute(now).offered += 1
            host.taken_since_move += not is_refused
            if is_refused and self._is_out(hop, claim.delivery.class_id, now):
                refusals = self._refused[claim.delivery.queue_id]
                refusals[hop] = refusals[hop]._replace(was_out=True)

    def _remember(self, hop: Hop, claim: Claim, result: AttemptResult) -> bool:
        """Remember the first refusal of an attempt that counts, and return True if there is one."""
        for recipient, reply, reading in zip(claim.delivery.recipients, result.replies, result.readings, strict=False):
            if reading is not None and _counts(reading) and not result.own_reply:
                refusals = self._refused.setdefault(claim.delivery.queue_id, {})
                was_out = hop in refusals and refusals[hop].was_out
                refusals[hop] = _Refusal(recipient.address, tidy_line(str(reply)), was_out)
                if len(self._refused) > REFUSED_MAX:
                    del self._refused[next(iter(self._refused))]
                return True
        return False

    def _count_moves(self, taker: Hop, claim: Claim, result: AttemptResult) -> None:
        """Count an accepted message against each other host that has refused it for one of the same recipients."""
        delivery = claim.delivery
        answers = zip(delivery.recipients, result.replies, strict=False)
        taken = {recipient.address for recipient, reply in answers if reply is not None and reply.positive}
        name = "another node" if taker.kind is HopKind.PEER else taker.name
        for hop, refusal in self._refused.pop(delivery.queue_id).items():
            if refusal.recipient not in taken:
                self._refused.setdefault(delivery.queue_id, {})[hop] = refusal
            elif hop != taker and not (self._is_out(hop, delivery.class_id, self._now()) or refusal.was_out):
                host = self._hosts[hop.name]
                host.open_minute(self._now()).moved += 1
                host.moves.append(_Move(self._now(), refusal.reply, name))
                host.taken_since_move = 0

    def find_last_move(self, name: str) -> LastMove | None:
        """Return when a message has last moved from a host, or None if none has."""
        host = self._hosts.get(name)
        if host is None or not host.moves:
            return None
        moved = sum(minute.moved for minute in host.minutes)
        offered = sum(minute.offered for minute in host.minutes)
        return LastMove(host.moves[-1].at, max(MOVED_SHARE_MIN, moved / max(1, moved, offered)))

    def list_findings(self) -> Iterator[Finding]:
        """Yield a warning for each host that has lately left too much of its mail to others."""
        now = self._now()
        for name, host in self._hosts.items():
            if not host.moves or _has_recovered(host, now):
                continue
            texts = (_describe(name, host, span_minutes, now) for span_minutes in SPANS_MINUTES)
            if text := next(filter(None, texts), ""):
                yield Finding(Cause.PARTIAL_FAILOVER, name, WARNING, tidy_line(text))


def may_blame_host(reading: Reading) -> bool:
    """Return False for the refusals that a working host gives too: of rates, of sizes, by greylisting, to strangers."""
    is_ordinary = reading.about in ABOUT_A_LIMIT or reading.about is About.SIZE or reading.is_greylisting
    return not (is_ordinary or reading.of_stranger)


def _counts(reading: Reading) -> bool:
    return may_blame_host(reading) and reading.stage is not Stage.CONNECT


def _has_recovered(host: _Host, now: float) -> bool:
    return host.taken_since_move >= RECOVERED_COUNT and now - host.moves[-1].at >= RECOVERED_S


def _describe(name: str, host: _Host, span_minutes: int, now: float) -> str:
    """Describe what has moved from a host in the last minutes, or return an empty string if that is too little."""
    minutes = [minute for minute in host.minutes if minute.number > now // 60 - span_minutes]
    moved = sum(minute.moved for minute in minutes)
    offered = max(moved, sum(minute.offered for minute in minutes))
    if moved < MOVED_MIN or moved / offered < MOVED_SHARE_MIN:
        return ""
    moves = list(host.moves)[-moved:]
    shapes = [tuple(word for word in move.reply.split() if not _PARTICULAR.search(word)) for move in moves]
    ((commonest, _),) = Counter(shapes).most_common(1)
    reply = moves[shapes.index(commonest)].reply
    takers = join_with_and(sorted({move.taker for move in moves}))
    return f"{name} has refused {moved} of its last {offered} messages, which {takers} then took: {reply}"
