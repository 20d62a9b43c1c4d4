"""Draws a day with one fault for the site of `on_call`, and compares the notices that arrive with what was played.

The evidence of a recovery is read from what the providers have accepted, not from the nodes.
"""

import math
import random
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from smtp_edge.features.canary.mailbox import MailboxError
from smtp_edge.features.feedback.blocklists import LISTED_S
from smtp_edge.simulation import HostReply
from tests.support.simulation.on_call import CANARY, HOUR, MINUTE, PAUSED, Letter, Site, open_site

BEGIN = 12 * MINUTE
"""When the fault begins. Both providers have delivered their first canaries by then."""
NOTICES_MAX = 3
DUE_S = 20 * MINUTE
"""Trouble that has lasted this long must have been told, whatever `health` says."""
MESSAGES_MIN = 3
"""Trouble with mail counts if it has met so many good messages."""
MOVED_SHARE_MAX = 0.15
"""Nobody need hear of a host that leaves less than this share of the mail to the spare, which delivers it at once."""
TOLD_S = 5 * MINUTE
"""A warning that `health` has shown for this long must have been told. The waiting time is up to two minutes."""
RESOLVED_S = 40 * MINUTE
RUN = 60
"""So many accepted messages in a row show the end of a partial fault."""
SETTLE_S = 12 * MINUTE
"""How long a day goes on after its RESOLVED, or after a fault that nobody has noticed."""
AFTER_MAX_S = 4 * HOUR
DENIED = "554 Access denied: User smtp is not authorized to perform ses:SendRawEmail"
TOO_FAST = "450 4.2.1 You are sending too many emails too fast."
LISTED = "550 5.7.1 Service unavailable, Client host [192.0.2.41] blocked using Spamhaus"


@dataclass(frozen=True)
class Fault:
    """Something that happens to SES or to the mailbox. `play` begins it, and returns the function that ends it."""

    play: Callable[[Site], Callable[[], object]]
    find_evidence: Callable[[Site, float], float]
    """Returns when the end of the fault, which came at the given time, was shown; infinite if it was not."""
    stops_mail: bool = False
    """True if no mail can be said to leave through SES."""
    subject: str = "ses"
    is_blip: bool = False
    """True if nobody should hear of it."""
    may_seem_over: bool = False
    """True if its evidence can come by chance while it lasts, which is a limit that the manual states."""
    told_s: float = TOLD_S
    """For how long `health` may warn of it before it is told."""
    is_of_canaries: bool = False
    """True if the application's mail does not meet it."""
    lasts_s: tuple[float, float] = (25 * MINUTE, 70 * MINUTE)
    more: str = ""


def _find_nth(times, after, count):
    later = sorted(at for at in times if at > after)
    return later[count - 1] if len(later) >= count else math.inf


def at_once(_site, end):
    return end


def any_mail(site, end):
    return _find_nth([*site.taken["ses"], *(at for at, _ in site.canaries["ses"])], end, 1)


def run_of_mail(site, end):
    return _find_nth(site.taken["ses"], end, RUN)


def delisting(site, end):
    """A listed host is not tested until it has its mail back."""
    return max(run_of_mail(site, end), end + LISTED_S)


def punctual_canaries(site, end):
    return _find_nth((at for at, delay_s in site.canaries["ses"] if delay_s is not None), end, 2)


def refuse(stage, reply, share=1.0, **keys):
    def play(site):
        class Sometimes(HostReply):
            def concerns(self, sender, recipient):
                return site.dice.random() < share and super().concerns(sender, recipient)

        site.mesh.answer("ses", Sometimes(reply, stage, **keys))
        return lambda: site.refuse("ses")

    return play


def silence(site):
    site.mesh.silence("ses")
    return lambda: site.mesh.restart("ses")


def hang(stage, **keys):
    def play(site):
        site.mesh.hang("ses", stage, **keys)
        return lambda: site.mesh.recover("ses")

    return play


def deliver(find_delay_s):
    """`find_delay_s` gets the site, the recipient and the time since the beginning, and returns None for a loss."""

    def play(site):
        site.delay_s["ses"] = lambda to: find_delay_s(site, to, site.mesh.now - BEGIN)
        return lambda: site.delay_s.pop("ses")

    return play


def get_listed(share):
    def play(site):
        site.mesh.bounce_later("ses", LISTED, recipient="*.hosted.example", share=share, delay_s=10)
        site.delay_s["ses"] = lambda to: 2 if to == CANARY or site.dice.random() > share else None
        return lambda: (
            site.mesh.bounce_later("ses", LISTED, recipient="*.hosted.example", share=0),
            site.delay_s.pop("ses"),
        )

    return play


def close_mailbox(*, is_login):
    def play(site):
        site.mailbox_error = MailboxError("the server is busy", is_login=is_login)
        return lambda: setattr(site, "mailbox_error", None)

    return play


def sort_into_junk(site):
    site.junk.add("ses")
    return site.junk.clear


FAULTS = {
    # Those of `bench incidents`.
    "certificate": Fault(refuse("greeting", "454 4.7.0 TLS not available"), any_mail, stops_mail=True),
    "network": Fault(silence, at_once, stops_mail=True, lasts_s=(5 * MINUTE, 15 * MINUTE)),
    "handshakes": Fault(hang("starttls", share=0.15), run_of_mail),
    "slow-login": Fault(hang("auth", share=0.7, delay_s=40), run_of_mail),
    "some-535": Fault(refuse("auth", "535 Authentication Credentials Invalid", 0.2), run_of_mail),
    "some-421": Fault(refuse("dot", "421 Service not available", 0.1), run_of_mail),
    "many-451": Fault(refuse("rcpt", "451 4.3.2 Temporary server error", 0.7), run_of_mail),
    "paused": Fault(refuse("dot", PAUSED), any_mail, stops_mail=True, lasts_s=(30 * MINUTE, 100 * MINUTE)),
    "stuck": Fault(deliver(lambda _, __, s: 1.5 * HOUR - s), punctual_canaries, lasts_s=(85 * MINUTE, 85 * MINUTE)),
    "late": Fault(deliver(lambda *_: 20 * MINUTE), punctual_canaries),
    "held": Fault(deliver(lambda _, __, s: HOUR - s), punctual_canaries, lasts_s=(55 * MINUTE, 55 * MINUTE)),
    "backlog": Fault(deliver(lambda _, __, s: s / 4), punctual_canaries, lasts_s=(HOUR, 1.5 * HOUR)),
    "lost": Fault(deliver(lambda *_: None), punctual_canaries),
    "shard": Fault(
        deliver(lambda site, *_: None if site.dice.random() < 0.2 else 2), punctual_canaries, may_seem_over=True
    ),
    "listed": Fault(get_listed(1.0), delisting, more="\n[feedback]\n"),
    "partly-listed": Fault(get_listed(0.3), delisting, lasts_s=(HOUR, 1.5 * HOUR), more="\n[feedback]\n"),
    # Further ones that concern notices.
    "suppressed": Fault(deliver(lambda _, to, __: None if to == CANARY else 2), punctual_canaries, is_of_canaries=True),
    "canaries-refused": Fault(
        refuse("rcpt", "550 5.1.1 No such user", recipient=CANARY), punctual_canaries, is_of_canaries=True
    ),
    "every-third": Fault(refuse("dot", DENIED, 1 / 3), run_of_mail, lasts_s=(40 * MINUTE, 100 * MINUTE)),
    "junk": Fault(sort_into_junk, punctual_canaries, is_of_canaries=True),
    "mailbox": Fault(close_mailbox(is_login=False), at_once, subject="canary", told_s=DUE_S),
    "mailbox-blip": Fault(close_mailbox(is_login=False), at_once, is_blip=True, lasts_s=(50, 10 * MINUTE)),
    "login-blip": Fault(close_mailbox(is_login=True), at_once, is_blip=True, lasts_s=(16, 60)),
    "one-junk": Fault(sort_into_junk, at_once, is_blip=True, lasts_s=(280, 280)),
    "rate": Fault(refuse("rcpt", TOO_FAST), any_mail, told_s=DUE_S),
}


@dataclass
class Day:
    """What a seed has drawn, and what has happened."""

    name: str
    nodes: int
    has_small_spare: bool
    end: float
    quiet: tuple[float, float]
    """The period without mail."""
    orders: list[tuple[float, str]]
    warned_s: float = 0.0
    """The longest time for which `health` has warned of the fault's subject."""
    has_spent_spare: bool = False
    letters: list[Letter] = field(default_factory=list)
    posts: list[Letter] = field(default_factory=list)
    excuse: str = ""
    """Why nobody need hear of the fault, or an empty string."""
    mistakes: list[str] = field(default_factory=list)

    @property
    def fault(self) -> Fault:
        return FAULTS[self.name]

    def describe(self) -> str:
        quiet = "-".join(map(show_time, self.quiet))
        orders = "".join(f", {order} at {show_time(at)}" for at, order in self.orders)
        spare = ", a small spare" if self.has_small_spare else ""
        period = f"{show_time(BEGIN)}-{show_time(self.end)}"
        lines = [f"{self.name} {period}, {self.nodes} nodes, no mail {quiet}{spare}{orders}"]
        for letter in self.letters:
            lost = " (lost)" if letter.arrives_at is None else ""
            lines.append(f"    {show_time(letter.sent_at)} by {letter.host}{lost}: {letter.title}")
        return "\n".join([*lines, *(f"  wrong: {mistake}" for mistake in self.mistakes)])


def draw_day(seed: int, name: str = "") -> Day:
    """Draw a day. Successive seeds take the faults in turn, unless one is named."""
    dice = random.Random(seed)
    name = name or list(FAULTS)[seed % len(FAULTS)]
    end = BEGIN + dice.uniform(*FAULTS[name].lasts_s)
    morning = end + dice.uniform(0, 20 * MINUTE)
    quiet = dice.choice([(0, 0), (0, 0), (dice.uniform(BEGIN, end), morning), (BEGIN, morning)])
    orders = sorted(
        (dice.uniform(BEGIN, morning), dice.choice(["reload", "restart"])) for _ in range(dice.randrange(3))
    )
    return Day(name, 3 if dice.random() < 0.25 else 1, dice.random() < 0.25, end, quiet, orders)


def play_day(seed: int, name: str = "") -> Day:
    """Play the day of a seed, and return it with its mistakes."""
    day = draw_day(seed, name)
    limits = ["100/day"] if day.has_small_spare else []
    with open_site(seed=seed, nodes=day.nodes, spare_limits=limits, more=day.fault.more, has_chat=True) as site:
        _run(day, site)
        day.letters = site.letters
        day.posts = site.posts
        day.excuse = _find_excuse(day, site)
        checks = (_check_told, _check_due, _check_end, _check_ways)
        day.mistakes = [text for check in checks for text in check(day, site)]
    return day


def _run(day, site):
    """Play a day minute by minute, until its notices should have come."""
    enders = []
    events = [(BEGIN, lambda: enders.append(day.fault.play(site))), (day.end, lambda: enders.pop()())]
    events += [(at, getattr(site, order)) for at, order in day.orders]
    events.sort(key=lambda event: event[0])
    warned_since = math.inf
    while events or not _is_over(day, site):
        until = site.mesh.now + MINUTE
        if not day.quiet[0] <= site.mesh.now < day.quiet[1]:
            for _ in range(2):
                domain = f"firm{site.dice.randrange(30)}.{site.dice.choice(['hosted', 'own'])}.example"
                site.send(f"user{{}}@{domain}", at=site.dice.uniform(site.mesh.now, until))
        while events and events[0][0] < until:
            at, act = events.pop(0)
            site.run_until(at)
            act()
        site.run_until(until)
        warnings = [item for relay in site.mesh.relays.values() for item in relay.node.findings.latest if item.level]
        day.has_spent_spare |= any(item.subject == "sendgrid" for item in warnings)
        is_warned = any(item.subject == day.fault.subject for item in warnings)
        warned_since = min(warned_since, site.mesh.now) if is_warned else math.inf
        day.warned_s = max(day.warned_s, site.mesh.now - warned_since)


def _list_own(day, letters):
    """Return the notices about the fault, as opposed to those that are only about the spare or about waiting mail."""
    about = re.compile(r"\bses\b" if day.fault.subject == "ses" else "canar|test message")
    return [item for item in letters if about.search(item.title) or about.search(_read_resolved(item))]


def _read_resolved(letter):
    """Return the first lines of the paragraphs that say RESOLVED."""
    return "\n".join(line for line in letter.body.splitlines() if line.startswith("RESOLVED"))


def _says_resolved(day, letter):
    return bool(_list_own(day, [letter._replace(title="")]))


def _is_over(day, site):
    now = site.mesh.now
    own = _list_own(day, site.letters)
    if not own or _says_resolved(day, own[-1]):
        return now > max([day.end, *(item.sent_at for item in own)]) + SETTLE_S
    return now > min(day.fault.find_evidence(site, day.end) + RESOLVED_S, day.end + AFTER_MAX_S)


def _check_told(day, site) -> Iterator[str]:
    if day.fault.is_blip and (site.letters or site.posts):
        yield "a blip is told"
    warnings = [item for item in _list_own(day, site.notices) if not item.title.startswith("RESOLVED")]
    if day.warned_s >= day.fault.told_s and not (warnings or day.fault.is_blip):
        yield f"health has warned for {day.warned_s / MINUTE:.0f} minutes, and no warning has arrived"
    if (count := max(len(site.notices), len(site.posts))) > NOTICES_MAX * (1 + day.has_spent_spare):
        yield f"{count} notices have arrived"


def _check_due(day, site) -> Iterator[str]:
    """Compare the notices at each target with what was played, whatever `health` has said."""
    due_at = _find_due_at(day, site)
    for target, notices in (("mailbox", site.notices), ("chat", site.posts)):
        own = _list_own(day, notices)
        told_at = min((item.arrives_at for item in own if not item.title.startswith("RESOLVED")), default=math.inf)
        if told_at > due_at:
            yield f"ses has taken no mail for 20 minutes at {show_time(due_at)}, and the {target} has not heard"
        elif not (own or day.excuse):
            yield f"the {target} has not heard, and there is no reason why it need not"


def _find_due_at(day, site) -> float:
    """Return when SES has first taken none of enough good messages for `DUE_S` of its fault; infinite if never."""
    for first in sorted(at for at in site.submitted if BEGIN <= at <= day.end - DUE_S):
        last = first + DUE_S
        is_tested = sum(first <= at <= last for at in site.submitted) >= MESSAGES_MIN
        if is_tested and not any(first <= at <= last for at in site.taken["ses"]):
            return last
    return math.inf


def _find_excuse(day, site) -> str:
    """Return why nobody need hear of the day's fault, or an empty string. It is read from what was played."""
    fault = day.fault
    sent = _count_during(day, site.submitted)
    if fault.is_blip:
        return "a blip"
    if fault.subject != "ses":
        return ""
    if fault.is_of_canaries:
        canaries = _count_during(day, (at for at, _ in site.canaries["ses"]))
        return "it met no mail, and at most one canary" if canaries <= 1 and sent < RUN else ""
    if sent < MESSAGES_MIN:
        return "it met fewer than three messages"
    if fault.may_seem_over:
        return "most canaries arrived, so the loss went unnoticed (a limit that the manual states)"
    is_in_smtp = fault.find_evidence is run_of_mail
    is_harmless = is_in_smtp and not site.mesh.bounced and site.mesh.delay_s(100) < TOLD_S
    if is_harmless and _count_during(day, site.taken["sendgrid"]) < max(MESSAGES_MIN, MOVED_SHARE_MAX * sent):
        return "the spare took under 15 % of the mail or under three messages, and none was late"
    return ""


def _count_during(day, times) -> int:
    return sum(BEGIN <= at < day.end for at in times)


def _check_end(day, site) -> Iterator[str]:
    own = _list_own(day, site.letters)
    ends = [item for item in own if _says_resolved(day, item)]
    if any(item.sent_at < day.end for item in ends) and not day.fault.may_seem_over:
        yield "RESOLVED while the fault lasts"
    evidence_at = day.fault.find_evidence(site, day.end)
    is_overdue = site.mesh.now > evidence_at + RESOLVED_S
    if own and is_overdue and (own[-1] not in ends or own[-1].sent_at > evidence_at + RESOLVED_S):
        yield f"no RESOLVED within 40 minutes of the evidence at {show_time(evidence_at)}"
    is_whole = all(delay_s is not None for _, delay_s in site.canaries["ses"])
    has_all_arrived = (
        is_whole and ends and all(at + s < ends[-1].sent_at - MINUTE for at, s in site.canaries["ses"][:-2])
    )
    if has_all_arrived and "may be lost" in ends[-1].body:
        yield "mail is called lost although all canaries have arrived"


def _check_ways(day, site) -> Iterator[str]:
    """Compare each "Mail now leaves through" with the fault, and with the way of the next messages."""
    for letter in site.letters:
        way = re.search(r"Mail now leaves through (\w+)", letter.body)
        if way is None:
            continue
        at = letter.sent_at
        counts = {host: sum(at < taken <= at + 2 * MINUTE for taken in times) for host, times in site.taken.items()}
        is_changing = any(at < change <= at + 2 * MINUTE for change in (day.end, *(when for when, _ in day.orders)))
        is_changing |= day.fault.find_evidence is run_of_mail and at < day.end  # the host comes and goes
        goes_elsewhere = sum(counts.values()) >= 2 and not counts.get(way[1]) and not is_changing
        is_stopped = way[1] == "ses" and day.fault.stops_mail and BEGIN < at < day.end
        if is_stopped or goes_elsewhere:
            yield f"at {show_time(at)} mail does not leave through {way[1]}"


class Calm(NamedTuple):
    titles: list[str]
    at_spare: int
    canaries: dict[str, int]


def play_calm_hours(hours: int, seed: int) -> Calm:
    """Play hours without a fault. Mail comes in the first ten of each day, and the ninth has a digest."""
    with open_site(seed=seed) as site:
        site.refuse("ses", "550 5.1.1 No such user", "rcpt", recipient="wrong*")
        blips = [fault for fault in FAULTS.values() if fault.is_blip]
        for hour in range(hours):
            if hour % 24 < 10:
                site.send_until((hour + 1) * HOUR, 2 * MINUTE)
                site.send("wrong{}@example.net")  # many more would rightly be told as `bounce-share`
            if hour % 24 == 8:
                site.send_until(site.mesh.now + MINUTE, 0.2)
            site.run_until(hour * HOUR + site.dice.uniform(15, 40) * MINUTE)
            blip = blips[hour % len(blips)]
            end = blip.play(site)
            site.mesh.run(site.dice.uniform(*blip.lasts_s))
            end()
            if hour % 5 == 1:
                site.restart()
            site.run_until((hour + 1) * HOUR)
        canaries = {host: len(sent) for host, sent in site.canaries.items()}
        return Calm(site.titles, len(site.taken["sendgrid"]), canaries)


def show_time(at):
    return f"{at // HOUR:.0f}:{at % HOUR // MINUTE:02.0f}"
