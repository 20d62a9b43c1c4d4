"""Plays days on which a provider has an outage or a cap, to check the sixth law: its own fault bounces no good mail.

The provider knows which mail is good. It also gets some bad mail, which must bounce. It is modelled here, so that
the simulators of earlier releases can play the same days.
"""

import enum
import math
import random
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from msgspec import structs

from router.reading import ABOUT_THE_MESSAGE, About, Stage
from smtp_edge.base.replies.reader import ReplyContext, ReplyReader
from smtp_edge.config.settings import QueueSettings
from smtp_edge.reply import Reply
from smtp_edge.simulation import Mesh
from smtp_edge.simulation.smtp.server import EnvelopeReplies
from tests.laws.provider_words import RECIPIENTS_WORDS, WORDS_OF_MESSAGE, Words, draw_words

HOUR_S = 3600.0
BEGIN_S = 5.0
RCPT_S = 0.05
"""The time between two recipients of a transaction, in which a rolling cap can open."""
DRAIN_MAX_S = 2 * HOUR_S
"""All good mail must have arrived this long after the last submission or outage."""
BAD_MAIL_MAX_S = 2 * HOUR_S
"""All bad mail must have bounced this long after the good mail of its day has left."""
LATER_GAP_S = 300.0
"""Meanwhile its sender goes on with a good message this often, which is within every cap."""
SURGES = ((1.2, 0.5), (2, 0.1), (2, 1), (3, 0.5), (3, 1.5), (2.2, 2))
"""How much mail comes, as a multiple of a cap, and within how many of its periods."""
BAD_REPLIES = {
    "unknown user": (Stage.RCPT, Reply(550, "No such user", "5.1.1")),
    "spam": (Stage.DOT, Reply(550, "Message rejected as spam", "5.7.1")),
    "typo in unknown words": (Stage.RCPT, Reply(550, "Rule 7 applies", "5.7.1")),
    "unrelayed domain": (Stage.RCPT, Reply(554, "Relay access denied", "5.7.1")),
}

RUN_BOUNCES_MAX = 2
"""So many messages of a run of refusals bounce at each node and route, if the replies blame them."""

OF_RECIPIENT = "a cap or a repeated outage in words that are read as about the recipient"
FIRST_OF_RUN = "the first two messages of an outage in words that blame them"
LONE_IN_OUTAGE = "a lone message in an outage of over an hour, in unknown words"
EXCEPTIONS = (OF_RECIPIENT, FIRST_OF_RUN, LONE_IN_OUTAGE)


class Bounces(enum.StrEnum):
    """The way of the nodes' bounces and delay warnings."""

    TO_STORE = "bounces go to a store"
    TAKEN = "the provider takes bounces in spite of its fault"
    REFUSED = "the fault hits bounces too"


@dataclass(frozen=True)
class Cap:
    """The provider takes `count` in a period. At RCPT it counts recipients, at the greeting sessions, else messages."""

    count: int
    period_s: float
    is_rolling: bool = False


class Outage(NamedTuple):
    since: float
    until: float


class Mail(NamedTuple):
    """One message. The local part of a bad address begins with its key in `BAD_REPLIES`."""

    at: float
    node: str
    sender: str
    recipients: tuple[str, ...]


@dataclass(frozen=True)
class HardDay:
    words: Words
    mail: tuple[Mail, ...] = field(repr=False)
    cap: Cap | None = None
    outages: tuple[Outage, ...] = ()
    nodes: str = "a"
    has_spare: bool = False
    restart_at: float | None = None
    """When the node `a` is stopped for some seconds."""
    bounces: Bounces = Bounces.TO_STORE

    @property
    def ends_at(self) -> float:
        return max([*(mail.at for mail in self.mail), *(outage.until for outage in self.outages)])

    @property
    def about(self) -> About:
        """What the nodes take the provider's words to be about."""
        return ReplyReader(self.words.entries).read(self.words.reply, self.words.stage, ReplyContext()).about

    def __str__(self) -> str:
        recipients = sum(len(mail.recipients) for mail in self.mail)
        parts = [self.words, self.cap, *self.outages, f"{len(self.mail)} messages for {recipients}", self.nodes]
        parts.append(self.bounces)
        parts += ["a spare" * self.has_spare, self.restart_at and f"a restart at {self.restart_at:.0f} s"]
        return "; ".join(map(str, filter(None, parts)))


@dataclass
class Seen:
    """What has become of each recipient of a day."""

    day: HardDay
    arrivals: Counter[str] = field(default_factory=Counter)
    bounced_at: dict[str, float] = field(default_factory=dict)
    met_fault: set[Mail] = field(default_factory=set)
    """The messages that have got the provider's words."""
    at_idle_spare: set[str] = field(default_factory=set)
    """The spam that the spare has refused since it last accepted mail.

    After three refusals in a row, such mail stays with its host until that accepts a message (`docs/refusals.md`).
    """
    finished_in_outage: int = 0
    """How many messages the provider has accepted during an outage, because they were past RCPT when it began."""
    attempts: int = 0

    def list_good(self) -> list[str]:
        return [address for mail in self.day.mail for address in mail.recipients if not find_flaw(address)]

    def list_good_bounces(self) -> list[str]:
        return [address for address in self.list_good() if address in self.bounced_at]

    def list_waiting(self) -> list[str]:
        addresses = (address for mail in self.day.mail for address in mail.recipients)
        return [address for address in addresses if not (self.arrivals[address] or address in self.bounced_at)]

    def time_bad_mail(self) -> Iterator[tuple[str, float]]:
        """Yield the flaw of each bad recipient with the time until its bounce, which is infinite if it still waits."""
        for mail in self.day.mail:
            for address in filter(find_flaw, mail.recipients):
                yield find_flaw(address), self.bounced_at.get(address, math.inf) - mail.at


def find_flaw(address: str) -> str:
    """Return the key of `BAD_REPLIES` for which the providers refuse mail to an address, or an empty string."""
    return next((flaw for flaw in BAD_REPLIES if address.startswith(flaw.replace(" ", "-"))), "")


# -- drawing -----------------------------------------------------------------------------------------------------------


def draw_hard_day(seed: int) -> HardDay:
    """Draw a day of some minutes. For one seed in twenty it lasts for hours, which takes longer to play.

    For one seed in five, the provider has a single outage in words that blame each message.
    """
    day = _draw_fault_and_mail(seed)
    rng = random.Random(f"way of bounces {seed}")
    day = replace(day, bounces=rng.choice([Bounces.TO_STORE, Bounces.TAKEN, Bounces.TAKEN, Bounces.REFUSED]))
    if seed % 5 != 3:
        return day
    return replace(day, words=rng.choice(WORDS_OF_MESSAGE), cap=None, outages=(Outage(10, 10 + rng.choice([20, 90])),))


def _draw_fault_and_mail(seed: int) -> HardDay:
    rng = random.Random(f"bounces {seed}")
    words = draw_words(rng)
    is_long = seed % 20 == 0
    nodes = "a" if rng.random() < (0.8 if is_long else 0.6) else "abc"
    has_spare = rng.random() < 0.25
    batch = rng.choice([1, 1, 1, 4, 8])
    cap = None
    outages: tuple[Outage, ...] = ()
    if rng.random() < 0.7:
        cap = Cap(rng.choice([15, 25]), HOUR_S * 0.6 if is_long else rng.choice([45, 70]), rng.random() < 0.6)
        load, periods = rng.choice(SURGES[:3] if is_long else SURGES)
        count = round(cap.count * load)
        span_s = cap.period_s * periods
        if words.stage is Stage.RCPT:  # the cap fills within a message
            cap = Cap(cap.count * batch - rng.randrange(batch), cap.period_s, cap.is_rolling)
    elif is_long:
        count = rng.choice([1, 2, 20])
        span_s = HOUR_S / 2
        outages = (Outage(0, 1.6 * HOUR_S),)
    else:
        count = rng.choice([2, 20, 60])
        span_s = 100
        again_at = 45 + rng.choice([5, 10, 20])
        outages = (Outage(10, 45), Outage(again_at, again_at + 30))[: rng.choice([1, 2, 2])]
    mail = _draw_letters(rng, nodes, count, span_s, batch)
    if count > 2:
        mail += _draw_other_mail(rng, nodes, max(span_s, 1.5 * cap.period_s if cap else 0))
    restart_at = BEGIN_S + rng.uniform(0, span_s + 30) if rng.random() < 0.3 else None
    return HardDay(words, tuple(sorted(mail)), cap, outages, nodes, has_spare, restart_at)


def _draw_letters(rng: random.Random, nodes: str, count: int, span_s: float, batch: int) -> list[Mail]:
    """Draw the bulk of the mail, which comes from one sender or several, and at one node or all."""
    entries = rng.choice([nodes, nodes[0]])
    senders = rng.choice([["news"], ["news"], ["news", "shop", "staff"]])
    return [
        Mail(
            BEGIN_S + rng.uniform(0, span_s),
            rng.choice(entries),
            f"{rng.choice(senders)}@client.test",
            tuple(f"reader{number}.{index}@d{(number + index) % 7}.test" for index in range(batch)),
        )
        for number in range(count)
    ]


def _draw_other_mail(rng: random.Random, nodes: str, span_s: float) -> list[Mail]:
    """Draw some login codes, which have a route of their own, and a few bad messages."""
    node = nodes[-1]
    mail = [
        Mail(BEGIN_S + rng.uniform(0, span_s), node, "login@client.test", (f"user{number}@codes.test",))
        for number in range(rng.choice([0, 8, 8]))
    ]
    for flaw in rng.sample(list(BAD_REPLIES), rng.choice([0, 1, 3])):
        address = f"{flaw.replace(' ', '-')}@d0.test"
        mail.append(Mail(BEGIN_S + rng.uniform(0, span_s / 2), node, "news@client.test", (address,)))
    return mail


# -- playing -----------------------------------------------------------------------------------------------------------


class Provider:
    """Takes the place of a simulated host's rules. It refuses bad mail, and with `is_faulty` has the day's fault."""

    def __init__(self, host, seen: Seen, *, is_faulty: bool) -> None:
        self._host = host
        self._seen = seen
        self._is_faulty = is_faulty
        self._mail = {address: mail for mail in seen.day.mail for address in mail.recipients}
        self._counted: list[float] = []
        self._accept = host.accept
        host.greet = self.greet
        host.answer_envelope = self.answer_envelope
        host.accept = self.accept

    def greet(self, _client):
        reply = self._refuse(Stage.CONNECT, "")
        return reply and ("greeting", reply)

    def answer_envelope(self, job, _client):
        self._seen.attempts += 1
        _read_report(job, self._seen, self._host.now())
        if self._is_spared(job):
            return EnvelopeReplies(rcpt=(None,) * len(job.envelope.recipients))
        addresses = [recipient.address for recipient in job.envelope.recipients]
        if reply := self._refuse(Stage.MAIL, addresses[0]):
            return EnvelopeReplies(mail=reply)
        rcpt = tuple(self._refuse(Stage.RCPT, address, index * RCPT_S) for index, address in enumerate(addresses))
        return EnvelopeReplies(rcpt=rcpt, data=None if all(rcpt) else self._refuse(Stage.DATA, addresses[0]))

    async def accept(self, job, client):
        addresses = [recipient.address for recipient in job.envelope.recipients]
        if not self._is_spared(job) and (reply := self._refuse(Stage.DOT, addresses[0])):
            return reply
        if job.envelope.sender:
            self._note_arrival(addresses)
        return await self._accept(job, client)

    def _note_arrival(self, addresses: list[str]) -> None:
        self._seen.arrivals.update(addresses)
        if not self._is_faulty:
            self._seen.at_idle_spare.clear()
        elif self._is_in_outage(self._host.now()):
            self._seen.finished_in_outage += 1

    def _is_spared(self, job) -> bool:
        return not job.envelope.sender and self._seen.day.bounces is Bounces.TAKEN

    def _is_in_outage(self, at: float) -> bool:
        return any(outage.since <= at < outage.until for outage in self._seen.day.outages)

    def _refuse(self, stage: Stage, address: str, later_s: float = 0.0) -> Reply | None:
        day = self._seen.day
        if self._is_faulty and stage is day.words.stage and self._is_closed(self._host.now() + later_s):
            if address in self._mail:
                self._seen.met_fault.add(self._mail[address])
            return day.words.reply
        flaw_stage, reply = BAD_REPLIES.get(find_flaw(address), (None, None))
        if stage is not flaw_stage:
            return None
        if not self._is_faulty and find_flaw(address) == "spam":
            self._seen.at_idle_spare.add(address)
        return reply

    def _is_closed(self, at: float) -> bool:
        """Return True during an outage or while the cap is full. Otherwise count one more use of the cap."""
        day = self._seen.day
        if day.cap is None:
            return self._is_in_outage(at)
        since = at - (day.cap.period_s if day.cap.is_rolling else at % day.cap.period_s)
        if sum(counted_at >= since for counted_at in self._counted) >= day.cap.count:
            return True
        self._counted.append(at)
        return False


def play_hard_day(day: HardDay, seed: int = 1) -> Seen:
    """Play a day until all mail has its fate, or is overdue."""
    seen = Seen(day)
    with Mesh(seed=seed, queue=QueueSettings(copies=1), sample_s=0) as mesh:
        _declare(mesh, seen)
        for mail in day.mail:
            # A client whose node is being restarted comes back later.
            is_away = day.restart_at is not None and -1 < mail.at - day.restart_at < 10
            mesh.send(mail.node, mail.recipients, at=mail.at + 11 * is_away, sender=mail.sender)
        mesh.run(max(day.ends_at, day.restart_at or 0) + 12)
        while mesh.now < day.ends_at + DRAIN_MAX_S + _estimate_cap_s(day) and _is_good_mail_waiting(seen):
            mesh.run(10)
        until = mesh.now + BAD_MAIL_MAX_S
        while mesh.now < until and any(map(find_flaw, seen.list_waiting())):
            for node in day.nodes:
                mesh.send(node, [f"later{mesh.now:.0f}@d0.test"], sender="news@client.test")
            next_at = mesh.now + LATER_GAP_S
            while mesh.now < next_at and seen.list_waiting():
                mesh.run(30)
    return seen


def _is_good_mail_waiting(seen: Seen) -> bool:
    return not all(map(find_flaw, seen.list_waiting()))


def _estimate_cap_s(day: HardDay) -> float:
    """Return how long the cap needs at most to let all mail pass."""
    return day.cap.period_s * sum(len(mail.recipients) for mail in day.mail) / day.cap.count if day.cap else 0.0


def _declare(mesh: Mesh, seen: Seen) -> None:
    day = seen.day
    providers = ["main", "spare"] if day.has_spare else ["main"]
    for name in providers:
        mesh.host(name, cost=10 * (name == "spare"), reply_delay_s=0.2)
        Provider(mesh._topology.hosts[name], seen, is_faulty=name == "main")
    mesh.host("store")
    _watch_bounces(mesh._topology.hosts["store"], seen)
    for node in day.nodes:
        mesh.relay(node, [*providers, "store"])
    if day.bounces is Bounces.TO_STORE:
        mesh.route("senders", ["client.test"], ["store"])
    mesh.route("codes", ["codes.test"], providers, priority="high")
    mesh.route("default", via=providers)
    mesh._shared = structs.replace(mesh._shared, reply=day.words.entries)
    if day.restart_at is not None:
        mesh.stop("a", at=day.restart_at)
        mesh.restart("a", at=day.restart_at + 5)


def _watch_bounces(store, seen: Seen) -> None:
    deliver = store.deliver

    def read_report(job):
        _read_report(job, seen, store.now())
        return deliver(job)

    store.deliver = read_report


def _read_report(job, seen: Seen, now: float) -> None:
    """Record the recipients that a bounce names, whether or not a host takes it."""
    if not job.envelope.sender:
        text = (job.data.inline or Path(job.data.path).read_bytes()).decode()
        for address in re.findall(r"Final-Recipient: rfc822; ?(\S+)\s+Action: failed", text):
            seen.bounced_at.setdefault(address, now)


# -- judging -----------------------------------------------------------------------------------------------------------


def find_exception(seen: Seen) -> str:
    """Return the one of `EXCEPTIONS` that covers the bounces of a day's good mail, or an empty string."""
    day = seen.day
    if day.words.line == RECIPIENTS_WORDS and len(day.outages) != 1:
        return OF_RECIPIENT
    if day.about in ABOUT_THE_MESSAGE:
        return FIRST_OF_RUN if _count_most_bounces(seen) <= RUN_BOUNCES_MAX * _count_runs(seen) else ""
    is_long_outage = any(outage.until - outage.since > HOUR_S for outage in day.outages)
    return LONE_IN_OUTAGE if day.about is About.UNKNOWN and is_long_outage and len(seen.met_fault) == 1 else ""


def _count_runs(seen: Seen) -> int:
    """Return how many runs a route can have: one for each node, and a new one after a restart or an acceptance."""
    return len(seen.day.nodes) + (seen.day.restart_at is not None) + seen.finished_in_outage


def _count_most_bounces(seen: Seen) -> int:
    """Return the most good messages of one route that have bounced for all their recipients."""
    bounced = set(seen.list_good_bounces())
    routes = Counter(mail.sender.startswith("login") for mail in seen.day.mail if bounced.issuperset(mail.recipients))
    return max(routes.values(), default=0)


def list_breaches(seen: Seen) -> Iterator[str]:
    """Yield a line for each way in which a day has harmed good mail, or has kept bad mail for too long."""
    good = seen.list_good()
    if (bounced := seen.list_good_bounces()) and not find_exception(seen):
        yield f"{len(bounced)} of {len(good)} good recipients bounce, the first of them {bounced[0]}"
    if waiting := set(seen.list_waiting()).intersection(good):
        yield f"{len(waiting)} of {len(good)} good recipients still wait"
    if doubled := [address for address in good if seen.arrivals[address] > 1]:
        yield f"{len(doubled)} of {len(good)} good recipients get their mail twice"
    if overdue := [
        address for address in seen.list_waiting() if find_flaw(address) and address not in seen.at_idle_spare
    ]:
        yield f"{len(overdue)} bad recipients have not bounced, the first of them {overdue[0]}"
