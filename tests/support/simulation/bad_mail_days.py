"""Draws an ordinary day for the site of `on_call`: no fault, but some bad mail, which all hosts refuse alike.

What the hosts have refused and accepted is read from the attempts, not from what the nodes conclude.
"""

import contextlib
import math
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import NamedTuple
from unittest import mock

from router.decision import HopKind, OutcomeKind
from router.health.streaks import Streak
from router.reading import ABOUT_THE_MESSAGE, Stage
from smtp_edge.base.replies.parsing import parse_refusal
from smtp_edge.base.replies.reader import SHIPPED_READER, ReplyContext, load_shipped
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.core.send.transaction.downgrade import convert_and_resend
from smtp_edge.core.send.transaction.parameters import NO_UTF8
from smtp_edge.envelope import MailData
from smtp_edge.simulation import HostReply
from smtp_edge.simulation.mesh import running
from smtp_edge.simulation.smtp.client import ModelledClient
from smtp_edge.simulation.smtp.message import build_message, read_bounced, read_content
from tests.laws.provider_words import UNKNOWN_TEXTS, Words, list_lines, list_stages
from tests.support.simulation.on_call import APP, HOUR, MINUTE, Letter, open_site

CHEAPEST = "ses"
SENDERS = (APP, "shop@example.org", "news@example.org")
BEGIN = 12 * MINUTE
"""When the mail begins. Both providers have delivered their first canaries by then."""
GOOD_S = 5
"""Good mail is accepted by the cheapest host within this time."""
KNOWN_S = MINUTE
"""Mail that is refused in known words bounces within this time, once no excuse holds."""
DOUBTED_S = 2 * HOUR
"""Other bad mail bounces within this time, which is the longest in the manual's table."""
LAG_S = 70
"""The slowed tasks of the nodes show the end of trouble within this time."""
STEP_S = 20
RUN = 3
MAILING_COUNT = 40
DEAD_DOMAIN = Words("554 5.7.1 Relay access denied", Stage.RCPT)
ATTACHMENT = b"a forbidden attachment\r\n"
UMLAUT = "Subject: Grüße\r\n\r\n".encode()


class Pace(NamedTuple):
    gap_s: float
    lasts_s: float
    """For how long bad mail is among the mail. Good mail goes on until that has bounced."""


PACES = {"quiet": Pace(5 * MINUTE, 6 * HOUR), "busy": Pace(6, 40 * MINUTE)}


class Span(NamedTuple):
    node: str
    start: float
    end: float


@dataclass
class OrdinaryDay:
    """What a seed has drawn, and what has happened."""

    pace: str
    providers: int
    nodes: int
    bad_share: float
    words: list[Words]
    sent: dict[str, float] = field(default_factory=dict)
    """When each recipient's message was submitted. An address begins with `bad` or `good`."""
    taken: dict[str, tuple[str, float]] = field(default_factory=dict)
    bounced: dict[str, float] = field(default_factory=dict)
    """When the bounce for each address was accepted."""
    refused: set[tuple[str, str]] = field(default_factory=set)
    """The addresses that were refused, each with the node."""
    runs: Counter[str] = field(default_factory=Counter)
    """How many addresses each node has had refused in a row."""
    excuses: list[Span] = field(default_factory=list)
    """When nothing had passed at a node since a refusal that does not blame the message, or the third in a row."""
    suspended_at: list[float] = field(default_factory=list)
    warnings: dict[float, str] = field(default_factory=dict)
    letters: list[Letter] = field(default_factory=list)
    mistakes: list[str] = field(default_factory=list)

    def is_excused(self, at: float, lag_s: float = 0.0) -> bool:
        return any(span.start <= at <= span.end + lag_s for span in self.excuses)

    def get_words(self, address: str) -> Words:
        return self.words[int(address.removeprefix("bad").partition("-")[0])]

    def list_bounce_times_s(self, *, known: bool) -> list[float]:
        return [
            at - self.sent[address]
            for address, at in self.bounced.items()
            if address.startswith("bad") and blames_message(self.get_words(address)) == known
        ]

    @property
    def warned_s(self) -> float:
        return len(self.warnings) * STEP_S

    def describe(self) -> str:
        bad_count = sum(address.startswith("bad") for address in self.sent)
        site = f"{self.pace}, {self.providers} providers, {self.nodes} nodes"
        lines = [f"{site}, {bad_count} of {len(self.sent)} bad: {'; '.join(map(str, self.words))}"]
        lines += [f"    {letter.sent_at:.0f} s: {letter.title}" for letter in self.letters]
        return "\n".join([*lines, *(f"  wrong: {mistake}" for mistake in self.mistakes)])


def blames_message(words: Words) -> bool:
    return words != DEAD_DOMAIN and words.reply.text not in UNKNOWN_TEXTS


def draw_refusal(dice: random.Random) -> Words:
    """Draw a provider's 5yz reply to bad mail. Most come from the product's table."""
    kind = dice.choice(["table"] * 4 + ["unknown"] * 2 + ["dead domain"])
    if kind == "dead domain":
        return DEAD_DOMAIN
    if kind == "unknown":
        return Words(f"550 {dice.choice(UNKNOWN_TEXTS)}", dice.choice([Stage.RCPT, Stage.DOT]))
    return dice.choice(dice.choice(list(filter(None, map(_list_refusals, load_shipped())))))


def _list_refusals(entry):
    """Return the replies to bad mail that an entry of the table stands for, unless an earlier entry overrules it."""
    settings = entry.settings
    if settings.hop == "mx" or settings.class_ == 4 or settings.about not in ABOUT_THE_MESSAGE:
        return []
    stages = [stage for stage in list_stages(entry) if stage in (Stage.RCPT, Stage.DOT)]
    return [
        Words(line, stage)
        for line in list_lines(entry, 550)
        for stage in stages
        if SHIPPED_READER.read(parse_refusal(line), stage, ReplyContext()).about == settings.about
    ]


def play_ordinary_day(seed: int) -> OrdinaryDay:
    """Play the day of a seed, and return it with its mistakes."""
    dice = random.Random(seed)
    words = [draw_refusal(dice) for _ in range(dice.randint(1, 3))]
    day = OrdinaryDay(
        dice.choice(list(PACES)), dice.choice([1, 2]), dice.choice([1, 3]), dice.uniform(0.01, 0.05), words
    )
    with open_site(seed=seed, nodes=day.nodes, is_plain=day.providers == 1) as site, _watch(day, site):
        rules = [HostReply(item.line, item.stage.value, recipient=f"bad{n}-*") for n, item in enumerate(words)]
        for host in (CHEAPEST, "sendgrid")[: day.providers]:
            site.mesh.answer(host, *rules)
        _run(day, site, dice)
        day.letters = site.letters
    day.mistakes = [*_check_alarms(day), *_check_good_mail(day), *_check_bounces(day)]
    return day


def _run(day, site, dice):
    pace = PACES[day.pace]
    if day.pace == "quiet":
        pace = Pace(pace.gap_s / day.nodes, pace.lasts_s / day.nodes)
    at = BEGIN
    count = round(pace.lasts_s / pace.gap_s)
    bad_left = max(1, round(day.bad_share * count))
    for left in range(count, 0, -1):
        at += pace.gap_s * dice.uniform(0.2, 1.8)
        if dice.random() < bad_left / left:
            bad_left -= _send_bad(day, site, dice, at, bad_left)
        else:
            _send(day, site, dice, [_name_good(day, dice)], at)
    until = at + DOUBTED_S + KNOWN_S
    while site.mesh.now < until:
        while at < site.mesh.now + STEP_S:
            at += pace.gap_s * dice.uniform(0.2, 1.8)
            _send(day, site, dice, [_name_good(day, dice)], max(at, site.mesh.now))
        site.mesh.run(STEP_S)
        shown = [item for relay in site.mesh.relays.values() for item in relay.node.findings.latest if item.level]
        if shown:
            day.warnings[site.mesh.now] = f"{shown[0].key}: {shown[0].text}"
        if all(address in day.bounced for address in day.sent if address.startswith("bad")):
            until = min(until, site.mesh.now + 5 * MINUTE)
    site.run_until(max(at, site.mesh.now) + GOOD_S)


def _name_good(day, dice):
    kind = "good-umlaut" if dice.random() < 0.05 else "good"
    return f"{kind}-{len(day.sent)}-{dice.getrandbits(24)}@firm{dice.randrange(30)}.example"


def _send_bad(day, site, dice, at, count_max):
    """Submit a bad message, once, three times or inside a mailing. Return the number of its bad recipients."""
    number = dice.randrange(len(day.words))
    domain = f"typo{dice.randrange(1000)}.example"
    sender = dice.choice(SENDERS)
    way = dice.choice(["once"] * 4 + ["three times", "mailing"])
    if way == "mailing" and day.words[number].stage is Stage.RCPT:
        recipients = [_name_good(day, dice) for _ in range(MAILING_COUNT)]
        places = dice.sample(range(MAILING_COUNT), min(count_max, 2))
        for place in places:
            recipients[place] = f"bad{number}-{len(day.sent)}-{place}@{domain}"
        _send(day, site, dice, recipients, at, sender)
        return len(places)
    count = RUN if way == "three times" else 1
    gap_s = dice.choice([1, 30])
    for turn in range(count):
        _send(day, site, dice, [f"bad{number}-{len(day.sent)}@{domain}"], at + turn * gap_s, sender)
    return count


def _send(day, site, dice, recipients, at, sender=""):
    day.sent.update(dict.fromkeys(recipients, at))
    site.mesh.send(dice.choice(list(site.mesh.relays)), recipients, sender=sender or dice.choice(SENDERS), at=at)


@contextlib.contextmanager
def _watch(day, site) -> Iterator[None]:
    """Record attempts and suspensions. The cheapest host lacks SMTPUTF8, and each refuses a forbidden attachment."""
    attempt = ModelledClient.attempt
    suspend = Streak.suspend

    async def attempt_and_record(client, target, job):
        async def attempt_once(target, job):
            if target.hop.kind is not HopKind.SMART_HOST:
                return await attempt(client, target, job)
            if job.envelope.smtputf8 and target.hop.name == CHEAPEST:
                return _refuse(job, NO_UTF8, own_reply=True, unable=True)
            if not job.envelope.sender and ATTACHMENT in read_content(job.data):
                return _refuse(job, parse_refusal("554 The bounce has the attachment too"))
            result = await attempt(client, target, job)
            _record(day, site.mesh.now, client._node_id, target.hop.name, job, result)
            return result

        return await convert_and_resend(target, job, await attempt_once(target, job), attempt_once)

    def suspend_and_record(streak, *arguments):
        if streak.cause is None:
            day.suspended_at.append(site.mesh.now)
        suspend(streak, *arguments)

    def build(name, sender, recipients, data, user, *, size_bytes):
        message = build_message(name, sender, recipients, data, user, size_bytes=size_bytes)
        if len(recipients) == 1 and recipients[0].startswith("good-umlaut"):
            data = MailData(len(UMLAUT), inline=UMLAUT, header=UMLAUT)
            return replace(message, envelope=replace(message.envelope, smtputf8=True), data=data)
        if recipients[0].startswith("bad") and _is_for_attachment(day.get_words(recipients[0])):
            return build_message(name, sender, recipients, data + ATTACHMENT, user, size_bytes=size_bytes)
        return message

    with (
        mock.patch.object(ModelledClient, "attempt", attempt_and_record),
        mock.patch.object(Streak, "suspend", suspend_and_record),
        mock.patch.object(running, "build_message", build),
    ):
        yield


def _is_for_attachment(words):
    is_verdict = SHIPPED_READER.read(words.reply, words.stage, ReplyContext()).is_verdict
    return words.stage is Stage.DOT and (is_verdict or not blames_message(words))


def _refuse(job, reply, **keys):
    replies = (reply,) * len(job.envelope.recipients)
    return AttemptResult(OutcomeKind.MESSAGE_REFUSED, replies, reply, str(reply), **keys)


def _record(day, now, node, host, job, result):
    """Record the replies of one attempt. Only a recipient's first refusal can begin an excuse."""
    for recipient, reply in zip(job.envelope.recipients, result.replies, strict=False):
        address = recipient.address
        if reply is None:
            continue
        if reply.positive and address in day.sent:
            day.taken.setdefault(address, (host, now))
            if host == CHEAPEST:
                day.runs[node] = 0
                day.excuses = [
                    Span(*span[:2], min(span.end, now)) if span.node == node else span for span in day.excuses
                ]
        elif reply.positive:
            for parcel in read_bounced(read_content(job.data)):
                day.bounced.setdefault(parcel[1], now)
        elif address.startswith("bad") and (node, address) not in day.refused:
            day.refused.add((node, address))
            day.runs[node] += 1
            if day.runs[node] >= RUN or not blames_message(day.get_words(address)):
                day.excuses.append(Span(node, now, math.inf))


def _check_alarms(day) -> Iterator[str]:
    warned = [at for at in day.warnings if not day.is_excused(at, LAG_S)]
    if warned:
        yield f"health warns for {len(warned) * STEP_S} s, first at {warned[0]:.0f} s: {day.warnings[warned[0]]}"
    if suspended := [at for at in day.suspended_at if not day.is_excused(at)]:
        yield f"a host is suspended {len(suspended)} times, first at {suspended[0]:.0f} s"
    is_open = False
    for letter in day.letters:
        ends_excused = is_open and letter.body.startswith(("RESOLVED", "WARNING, better than before"))
        if not (ends_excused or day.is_excused(letter.sent_at, LAG_S)):
            yield f"a notice at {letter.sent_at:.0f} s: {letter.title}"
        is_open = True


def _check_good_mail(day) -> Iterator[str]:
    late = []
    for address, at in day.sent.items():
        host, taken_at = day.taken.get(address, ("no host", math.inf))
        is_punctual = host == CHEAPEST and taken_at <= at + GOOD_S
        is_excused = day.is_excused(at) and address in day.taken
        if address.startswith("good") and not (is_punctual or is_excused):
            late.append(f"{address}, sent at {at:.0f} s, reaches {host} after {taken_at - at:.0f} s")
    if late:
        yield f"{len(late)} good messages are late or take the spare: {late[0]}"


def _check_bounces(day) -> Iterator[str]:
    late = []
    for address, at in day.sent.items():
        if not address.startswith("bad"):
            continue
        excused_until = max([at, *(span.end for span in day.excuses if span.start <= at + GOOD_S)])
        due_at = excused_until + KNOWN_S if blames_message(day.get_words(address)) else at + DOUBTED_S
        if day.bounced.get(address, math.inf) > due_at:
            late.append(f"{address}, sent at {at:.0f} s, after {day.bounced.get(address, math.inf) - at:.0f} s")
    if late:
        yield f"{len(late)} bounces are late: {late[0]}"
