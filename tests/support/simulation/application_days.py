"""Draws a day on which the mail of an application does not get out, and compares the notices with its ledger.

The site is that of `on_call`, with two `applications`. Nothing asks the nodes what they think.
"""

import enum
import math
import random
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from smtp_edge.simulation import HostReply
from smtp_edge.sinks.api import Reject, TempFail
from tests.support.simulation.applications import PASSWORD, Application, Applications, Message
from tests.support.simulation.on_call import APPLICATIONS_DOMAIN, MINUTE, PAUSED, Letter, open_site
from tests.support.simulation.on_call_days import BEGIN, DENIED, DUE_S, RESOLVED_S, show_time

RUN = 5
"""So many failed messages in a row must be told."""
LATE_S = 5 * MINUTE
"""A message that has not left after this time has failed."""
MENTIONS_MAX = 4
"""Most notices with the same trouble in their title: it begins, gets worse, gets better and ends."""
BOUNCES_WARNED = 20
"""After so many bounces `bounce-share` stays for a day, so no RESOLVED is due."""
BIG_DOMAIN = "big.example"
SPAM = "550 This message was classified as SPAM and may not be delivered"
NO_ROUTE = (
    "550 The mail server could not deliver mail to this address.  The account or domain may not exist, they may be "
    "blacklisted, or missing the proper dns entries."
)
UNVERIFIED = "554 Message rejected: Email address is not verified"
DUPLICATE = "554 Transaction failed: Duplicate header 'Content-Type'."


class Bounces(enum.Enum):
    """The way of the bounces and delay warnings to the applications."""

    STORE = "go to a store"
    TAKEN = "pass the provider"
    REFUSED = "are refused too"


class Pace(NamedTuple):
    billing_gap_s: float
    shop_gap_s: float
    lasts_s: tuple[float, float]


PACES = {
    "quiet": Pace(12 * MINUTE, 5 * MINUTE, (100 * MINUTE, 160 * MINUTE)),
    "busy": Pace(MINUTE, 30, (35 * MINUTE, 50 * MINUTE)),
}


class Stage(NamedTuple):
    """What a fault acts on."""

    day: ApplicationDay
    answer: Callable[..., None]
    """Sets the rules of the main provider."""
    billing: Application
    shop: Application


Play = Callable[[Stage], Callable[[], object]]
"""Begins a fault, and returns the function that ends it."""


def refuse(at: str, reply: str, *, sender: str = "*", recipient: str = "*") -> Play:
    """Let the provider refuse mail. Canaries and notices pass, unless the day's bounces are refused with all mail."""

    def play(stage):
        spares_own = at != "mail" and recipient == "*" and stage.day.bounces is not Bounces.REFUSED
        rules = [HostReply(reply, at, sender=sender, recipient="*.example" if spares_own else recipient)]
        if stage.day.bounces is Bounces.REFUSED:
            rules.append(HostReply(reply, "rcpt" if at == "mail" else at, recipient=f"*@{APPLICATIONS_DOMAIN}"))
        stage.answer(*rules)
        return stage.answer

    return play


def filter_mail(verdict, *users: str) -> Play:
    def play(stage):
        def set_verdict(verdict):
            for user in users:
                getattr(stage, user).verdict = verdict

        set_verdict(verdict)
        return lambda: set_verdict(None)

    return play


def spoil_password(address: str = "") -> Play:
    """Give the billing application a wrong password, and perhaps a new address, as a deployment does."""

    def play(stage):
        stage.billing.password = "stale-password"
        stage.billing.address = address or stage.billing.address
        return lambda: setattr(stage.billing, "password", PASSWORD)

    return play


APPLICATION_FAULTS: dict[str, Play] = {
    "sender-denied": refuse("dot", DENIED, sender="billing@*"),
    "sender-unverified": refuse("dot", UNVERIFIED, sender="billing@*"),
    "sender-deferred": refuse("mail", "451 4.7.1 Try again later", sender="billing@*"),
    "sender-malformed": refuse("dot", DUPLICATE, sender="billing@*"),
    "sender-spam": refuse("dot", SPAM, sender="billing@*"),
    "domain-denied": refuse("rcpt", "554 5.7.1 Relay access denied", recipient=f"*@{BIG_DOMAIN}"),
    "domain-deferred": refuse(
        "rcpt", "450 4.1.2 Recipient address rejected: Domain not found", recipient=f"*@{BIG_DOMAIN}"
    ),
    "domain-unknown": refuse("rcpt", "550 5.1.1 User unknown", recipient=f"*@{BIG_DOMAIN}"),
    "all-spam": refuse("dot", SPAM),
    "all-unrouted": refuse("rcpt", NO_ROUTE),
    "all-paused": refuse("dot", PAUSED),
    "filter-defers": filter_mail(TempFail("Try again later", 451, "4.7.1"), "billing", "shop"),
    "filter-rejects": filter_mail(Reject("Message content rejected"), "billing", "shop"),
    "filter-rejects-one": filter_mail(Reject("Message content rejected"), "billing"),
    "login": spoil_password(),
    "login-elsewhere": spoil_password("192.0.2.3"),
}


class Run(NamedTuple):
    """`RUN` failed messages of one sender in a row."""

    user: str
    full_at: float
    """When the last of them was submitted."""
    left_at: float
    """When any mail of the sender next left after the first of them was submitted."""


@dataclass
class ApplicationDay:
    """What a seed has drawn, and what has happened. The notices that count are the `posts` at the URL."""

    name: str
    pace: str
    providers: int
    nodes: int
    bounces: Bounces
    end: float
    restart_at: float | None
    messages: list[Message] = field(default_factory=list)
    letters: list[Letter] = field(default_factory=list)
    posts: list[Letter] = field(default_factory=list)
    mistakes: list[str] = field(default_factory=list)

    @property
    def told_at(self) -> float:
        return min((post.sent_at for post in self.posts if not post.title.startswith("RESOLVED")), default=math.inf)

    def list_runs(self, *, at_one_node: bool = False) -> list[Run]:
        """Return the runs of all senders in the order of their times."""
        runs = []
        for user in sorted({message.user for message in self.messages}):
            own = [message for message in self.messages if message.user == user]
            nodes = sorted({message.node for message in own}) if at_one_node else [None]
            for node in nodes:
                runs += _find_runs([message for message in own if node in (None, message.node)], own)
        return sorted(runs, key=lambda run: run.full_at)

    @property
    def due_at(self) -> float:
        """When a notice must have come; infinite if none is due. Each node counts only its own messages."""
        lasting = (run for run in self.list_runs(at_one_node=True) if run.left_at > run.full_at + DUE_S)
        return min((run.full_at + DUE_S for run in lasting), default=math.inf)

    @property
    def told_after_s(self) -> float | None:
        """The time from the site's first run to the first notice, or 0 if that came earlier. None without either."""
        runs = self.list_runs()
        return max(0.0, self.told_at - runs[0].full_at) if runs and self.posts else None

    @property
    def excuse(self) -> str:
        """Why nobody need hear of the day's fault, or an empty string."""
        runs = self.list_runs()
        if not any(map(_has_failed, self.messages)):
            return "all mail of the applications left"
        if not runs:
            return "no five messages of an application failed in a row"
        if all(run.left_at <= run.full_at + DUE_S for run in runs):
            return "mail of the application left again within 20 minutes"
        return "the failed messages were spread over several nodes" if self.due_at == math.inf else ""

    def describe(self) -> str:
        site = f"{self.pace}, {self.providers} providers, {self.nodes} nodes, bounces {self.bounces.value}"
        restart = "" if self.restart_at is None else f", restart at {show_time(self.restart_at)}"
        lines = [f"{self.name} {show_time(BEGIN)}-{show_time(self.end)}, {site}{restart}"]
        fates = Counter((message.user, _name_fate(message)) for message in self.messages if _has_failed(message))
        lines += [f"    {user}: {count} {fate}" for (user, fate), count in sorted(fates.items())]
        lines += [f"    {show_time(post.sent_at)}: {post.title}" for post in self.posts]
        return "\n".join([*lines, *(f"  wrong: {mistake}" for mistake in self.mistakes)])


def draw_application_day(seed: int, name: str = "") -> ApplicationDay:
    """Draw a day. Successive seeds take the faults in turn, unless one is named."""
    dice = random.Random(seed)
    name = name or list(APPLICATION_FAULTS)[seed % len(APPLICATION_FAULTS)]
    pace = dice.choice(list(PACES))
    end = BEGIN + dice.uniform(*PACES[pace].lasts_s)
    restart_at = dice.choice([None, dice.uniform(BEGIN, end - MINUTE)])
    providers = dice.choice([1, 1, 2])
    return ApplicationDay(name, pace, providers, dice.choice([1, 1, 3]), dice.choice(list(Bounces)), end, restart_at)


def play_application_day(seed: int, name: str = "") -> ApplicationDay:
    """Play the day of a seed, and return it with its mistakes."""
    day = draw_application_day(seed, name)
    has_store = day.bounces is Bounces.STORE
    with open_site(seed=seed, nodes=day.nodes, is_plain=day.providers == 1, has_chat=True, has_store=has_store) as site:
        _run(day, site)
        day.letters = site.letters
        day.posts = site.posts
    day.mistakes = [*_check_told(day), *_check_end(day)]
    return day


def _run(day, site):
    """Play a day. All invoices go to the big domain, and a third of the shop's mail."""
    billing = Application("billing", "192.0.2.1")
    shop = Application("shop", "192.0.2.2")
    applications = Applications(site, billing, shop)
    stage = Stage(day, lambda *rules: site.mesh.answer("ses", *rules), billing, shop)
    pace = PACES[day.pace]
    until = day.end + day.nodes * 1.5 * pace.billing_gap_s + RESOLVED_S

    def send_invoice():
        applications.send(billing, BIG_DOMAIN)

    def send_receipt():
        applications.send(shop, BIG_DOMAIN if site.dice.random() < 1 / 3 else f"firm{site.dice.randrange(30)}.example")

    enders = []
    events = [(BEGIN, lambda: enders.append(APPLICATION_FAULTS[day.name](stage))), (day.end, lambda: enders.pop()())]
    events += [(2 * MINUTE, send) for send in (send_invoice, send_receipt) for _ in range(day.nodes)]
    events += [(at, send_invoice) for at in _draw_times(site.dice, pace.billing_gap_s, until)]
    events += [(at, send_receipt) for at in _draw_times(site.dice, pace.shop_gap_s, until)]
    if day.restart_at is not None:
        events.append((day.restart_at, site.restart))
    for at, act in sorted(events, key=lambda event: event[0]):
        site.run_until(at)
        act()
    site.run_until(until + 1)
    day.messages = list(applications.messages.values())
    retried_at = [item.left_at for item in day.messages if _has_failed(item) and item.left_at < math.inf]
    site.run_until(max(retried_at, default=0.0) + RESOLVED_S)


def _draw_times(dice, gap_s, until) -> Iterator[float]:
    at = 3 * MINUTE
    while (at := at + gap_s * dice.uniform(0.5, 1.5)) < until:
        yield at


def _has_failed(message: Message) -> bool:
    return message.left_at > message.sent_at + LATE_S


def _name_fate(message: Message) -> str:
    if message.is_turned_away:
        return "turned away"
    if message.left_at < math.inf:
        return "waited"
    return "bounced" if message.has_bounced else "still waiting, or bounced unheard"


def _find_runs(messages: Sequence[Message], of_sender: Sequence[Message]) -> Iterator[Run]:
    for start in range(len(messages) - RUN + 1):
        some = messages[start : start + RUN]
        if all(map(_has_failed, some)):
            left_at = min((item.left_at for item in of_sender if item.left_at > some[0].sent_at), default=math.inf)
            yield Run(some[0].user, some[-1].sent_at, left_at)


def _says_resolved(post: Letter, user: str) -> bool:
    """Return True if a notice calls anything resolved, except for the refusals of another user by the node."""
    ends = (line for line in post.body.splitlines() if line.startswith("RESOLVED"))
    return any(not re.search(rf"had said: user (?!{user} )", line) for line in ends)


def _check_told(day: ApplicationDay) -> Iterator[str]:
    if day.told_at < BEGIN:
        yield "a notice has come before the fault"
    if day.told_at > day.due_at:
        yield f"five messages have failed in a row 20 minutes before {show_time(day.due_at)}, and nobody has heard"
    headlines = Counter(words for post in day.posts for words in post.title.partition(": ")[2].split("; "))
    yield from (f"{count} notices say: {words}" for words, count in headlines.items() if count > MENTIONS_MAX)


def _check_end(day: ApplicationDay) -> Iterator[str]:
    runs = day.list_runs()
    for post in day.posts:
        stopped = {run.user for run in runs if run.full_at < post.sent_at < run.left_at}
        for user in sorted(stopped):
            if _says_resolved(post, user):
                yield f"RESOLVED at {show_time(post.sent_at)}, although no mail of {user} has left: {post.title}"
    lost_count = sum(message.left_at == math.inf and not message.is_turned_away for message in day.messages)
    is_open = bool(day.posts) and "No other trouble is open." not in day.posts[-1].body
    if is_open and day.providers == 1 and lost_count < BOUNCES_WARNED:
        yield "the last notice leaves trouble open, 40 minutes after mail has passed at each node"
