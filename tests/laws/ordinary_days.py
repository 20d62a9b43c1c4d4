"""Draws days without any fault, with a mailing of up to 2,000 recipients, and judges them by absolute bars.

    once     Each good recipient gets the message once.
    use      The backlog uses the rate as the laws promise (`rates.py`), and a learned rate never rests for long.
    limits   The provider sees no more than a set quota, nor more than a set rate plus one transaction for each node.
    turns    At a set rate, single messages of another sender wait no longer than two transactions for each node.
    quota    A backlog of several days at a quota loses none of it to the nodes' own mail, such as delay warnings.

The provider is modelled here, so that the simulators of earlier releases can play the same days.
"""

import itertools
import math
import random
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from msgspec import structs

from router.limits.limit import Limit, parse_limit
from smtp_edge.config.providers import PROVIDERS
from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.simulation.smtp.host import TOO_FAST
from smtp_edge.simulation.smtp.server import EnvelopeReplies
from tests.laws.playing import LATENCY_S, SES_RATE
from tests.laws.rates import LEARNED_SHARE_MIN, LEARNING_S, SET_SHARE_MIN, SPAN_MIN_S
from tests.laws.setups import NODES
from tests.laws.throttles import THROTTLES

ADDED_RATES = {"ses": SES_RATE, "azure": "30/minute", "resend": "2/second"}
"""The rates that users add to the presets."""
DAY_S = 120.0
SHORT_QUOTA = "300 recipients/2 minutes"
"""Stands for a daily quota, so that a run sees it renewed."""
SHORT_DAYS = QueueSettings(copies=1, delay_notice_s=DAY_S / 6, lifetime_s=5 * DAY_S, retry_max_s=DAY_S / 6)
"""The default times of the delay warning and the expiry, in days of that length."""
MAILING_AT = 8.0
MESSAGES_MAX = 150
SINGLE_WAIT_S = 10.0
"""Single mail may wait this long even if transactions are short."""
REST_MAX_S = 25.0
"""The longest time, beyond the period of a learned rate, for which a backlog may leave the provider idle."""
DEAD = HostReply("550 5.1.1 No such user", "rcpt", recipient="dead*")


@dataclass(frozen=True)
class Day:
    """One provider, one mailing, and single messages of another sender."""

    preset: str = "ses"
    nodes: int = 1
    recipients: int = 1500
    batch: int = 50
    """The recipients of each message of the mailing."""
    mailing_at: str = "a"
    """The nodes to which the mailing is submitted, in turn."""
    single_gap_s: float = 1.0
    singles_at: str = "a"
    singles_route: str = ""
    """The priority of the single messages, if they have a route of their own."""
    throttle: str = ""
    """How the provider enforces its rate, if the nodes have to learn it."""
    quota: str = ""
    dead_every: int = 0
    """One in this many addresses of the mailing does not exist."""
    is_backlog: bool = False
    """True if the mailing needs the quota of several days, so that delay warnings become due, and mail can expire."""
    has_senders_route: bool = False
    """True if mail to the senders has a route of its own, to the same provider."""

    @property
    def limits(self) -> list[Limit]:
        texts = (*PROVIDERS[self.preset].limits, ADDED_RATES.get(self.preset), self.quota)
        return [parse_limit(text) for text in texts if text]

    @property
    def rate(self) -> Limit | None:
        return next((limit for limit in self.limits if not limit.is_quota), None)

    @property
    def transaction(self) -> int:
        """The most recipients that the provider takes in a transaction of the mailing."""
        return min(self.batch, PROVIDERS[self.preset].keys.get("recipients_max", self.batch))


class Transaction(NamedTuple):
    at: float
    recipients: int


@dataclass
class Seen:
    """What the clients and the provider have seen of a day."""

    day: Day
    mailing: list[str] = field(default_factory=list)
    """The good addresses of the mailing."""
    singles: dict[str, float] = field(default_factory=dict)
    """When the message for each single recipient was submitted."""
    turns: list[Transaction] = field(default_factory=list)
    """The transactions that have used the rate."""
    accepted: list[Transaction] = field(default_factory=list)
    arrivals: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    throttled: int = 0
    notices: int = 0
    """How many of the accepted transactions were the nodes' own mail."""

    def find_arrival(self, address: str) -> float:
        return min(self.arrivals[address], default=math.inf)

    @property
    def mailing_ends_at(self) -> float:
        return max(map(self.find_arrival, self.mailing))

    @property
    def single_wait_s(self) -> float:
        return max(self.find_arrival(address) - at for address, at in self.singles.items())


def draw_day(seed: int) -> Day:
    rng = random.Random(f"ordinary {seed}")
    if seed % 5 == 0:
        return _draw_backlog(rng)
    preset = rng.choice([*sorted(PROVIDERS), *["ses"] * 10, "m365"])
    nodes = NODES[: rng.choice([1, 1, 2, 3])]
    quota = SHORT_QUOTA if rng.random() < 0.25 else ""
    recipients = rng.randint(200, 700) if quota else rng.randint(400, 2000)
    batch = rng.choice([1, rng.randint(2, 49), 50, 50, rng.randint(51, 600), recipients, recipients])
    day = Day(
        preset,
        len(nodes),
        min(recipients, batch * MESSAGES_MAX),
        batch,
        mailing_at=rng.choice([nodes, nodes[0]]),
        single_gap_s=rng.choice([1, 1, 10]) if preset == "ses" and not quota else 15,
        singles_at=rng.choice([nodes, nodes[-1]]),
        singles_route=rng.choice(["", "", "normal", "high"]),
        quota=quota,
        dead_every=rng.choice([0, 0, 97]),
    )
    return replace(day, throttle=rng.choice(list(THROTTLES))) if day.rate and rng.random() < 0.4 else day


def _draw_backlog(rng: random.Random) -> Day:
    nodes = NODES[: rng.choice([1, 1, 2, 3])]
    batch = rng.choice([1, 1, rng.randint(2, 49), 300])
    quota_count = min(50 * batch, 300)
    return Day(
        "brevo",
        len(nodes),
        round(quota_count * rng.uniform(2, 3.5)),
        batch,
        mailing_at=rng.choice([nodes, nodes[0]]),
        single_gap_s=DAY_S / 2,
        quota=f"{quota_count} recipients/2 minutes",
        is_backlog=True,
        has_senders_route=rng.random() < 0.5,
    )


def play_day(day: Day, seed: int = 1) -> Seen:
    """Play a day until all mail has arrived, or until it has had three times as long as the limits demand."""
    seen = Seen(day)
    with Mesh(seed=seed, queue=SHORT_DAYS if day.is_backlog else QueueSettings(copies=1), sample_s=0) as mesh:
        _declare(mesh, seen)
        _submit_mailing(mesh, seen)
        nodes = itertools.cycle(day.singles_at)
        while mesh.now < LEARNING_S + 3 * _estimate_duration_s(day):
            if seen.mailing_ends_at == math.inf:
                address = f"user{len(seen.singles)}@singles.test"
                seen.singles[address] = mesh.now
                mesh.send(next(nodes), [address], at=mesh.now, sender="shop@client.test")
            elif seen.single_wait_s < math.inf and not mesh.queued:
                break
            mesh.run(day.single_gap_s)
    return seen


def list_breaches(seen: Seen) -> Iterator[str]:
    """Yield a line for each bar that a day has missed."""
    day = seen.day
    if wrong := sum(len(seen.arrivals[address]) != 1 for address in (*seen.mailing, *seen.singles)):
        yield f"once: {wrong} recipients do not get the message exactly once"
    for limit in _list_set_limits(day):
        most = _count_in_a_period(limit, seen.accepted if limit.is_quota else seen.turns)
        if most > limit.count + (0 if limit.is_quota else day.nodes * limit.cost(day.transaction)):
            yield f"limits: the provider sees {most} in one period of {limit}"
    if day.is_backlog and seen.notices:
        yield f"quota: {seen.notices} messages of the nodes themselves use the quota"
    if day.rate is not None and not (wrong or day.quota):
        yield from _judge_rate(seen, day.rate)


def measure_use(seen: Seen, rate: Limit, since: float) -> float:
    """Return the share of a rate that is used from some time until the mailing has arrived."""
    until = seen.mailing_ends_at
    used = sum(rate.cost(turn.recipients) for turn in seen.turns if since <= turn.at <= until)
    return used / (until - since) / (rate.count / rate.period_s)


def measure_rest_s(seen: Seen) -> float:
    """Return the longest time for which the provider takes nothing while the mailing waits."""
    until = seen.mailing_ends_at
    times = [turn.at for turn in seen.turns if MAILING_AT <= turn.at <= until]
    return max((later - earlier for earlier, later in itertools.pairwise(times)), default=0.0)


def _judge_rate(seen: Seen, rate: Limit) -> Iterator[str]:
    day = seen.day
    since = MAILING_AT + (LEARNING_S if day.throttle else 0)
    if seen.mailing_ends_at - since >= max(SPAN_MIN_S, rate.period_s):
        use = measure_use(seen, rate, since)
        if use < (LEARNED_SHARE_MIN if day.throttle else SET_SHARE_MIN):
            yield f"use: the backlog uses {use:.2f} of the rate"
    if measure_rest_s(seen) > REST_MAX_S + rate.period_s:
        yield f"use: the provider is idle for {measure_rest_s(seen):.0f} s"
    transaction_s = rate.cost(day.transaction) * rate.period_s / rate.count
    if not day.throttle and seen.single_wait_s > max(SINGLE_WAIT_S, 2 * day.nodes * transaction_s):
        yield f"turns: a single message waits {seen.single_wait_s:.0f} s"


def _count_in_a_period(limit: Limit, transactions: list[Transaction]) -> int:
    """Return the most that a limit has had to count in any span of its length."""
    spans = ([it for it in transactions if 0 <= it.at - first.at < limit.period_s] for first in transactions)
    return max((sum(limit.cost(it.recipients) for it in span) for span in spans), default=0)


def _list_set_limits(day: Day) -> list[Limit]:
    return [limit for limit in day.limits if limit.is_quota or not day.throttle]


def _estimate_duration_s(day: Day) -> float:
    transactions = day.recipients / day.transaction
    binding = [limit for limit in day.limits if limit.period_s < 3600]
    return max((transactions * it.cost(day.transaction) * it.period_s / it.count for it in binding), default=0.0)


def _declare(mesh: Mesh, seen: Seen) -> None:
    day = seen.day
    keys = PROVIDERS[day.preset].keys
    mesh.host("main", reply_delay_s=0.2, connections_max=keys.get("connections_max"), replies=[DEAD])
    sections = mesh._topology.sections
    sections["main"] = structs.replace(
        sections["main"],
        provider=day.preset,
        recipients_max=keys.get("recipients_max", 0),
        limits=tuple(_list_set_limits(day)),
    )
    _watch_provider(mesh._topology.hosts["main"], seen)
    for node in NODES[: day.nodes]:
        mesh.relay(node, ["main"])
        mesh.way(node, "main", latency_s=LATENCY_S)
    if day.singles_route:
        mesh.route("singles", ["singles.test"], ["main"], priority=day.singles_route)
    if day.has_senders_route:
        mesh.route("senders", ["client.test"], ["main"])
    mesh.route("default", via=["main"])


def _watch_provider(host, seen: Seen) -> None:
    """Make a simulated host throttle as the day says, and record what it gets."""
    day = seen.day
    throttle = day.throttle and THROTTLES[day.throttle](day.rate, day.rate.cost(day.transaction))
    answer_envelope = host.answer_envelope
    deliver = host.deliver

    def answer(job, client):
        count = len(job.envelope.recipients)
        if throttle and not throttle.admit(day.rate.cost(count), host.now()):
            seen.throttled += 1
            return EnvelopeReplies(mail=TOO_FAST)
        seen.turns.append(Transaction(host.now(), count))
        return answer_envelope(job, client)

    def accept(job):
        seen.notices += not job.envelope.sender
        seen.accepted.append(Transaction(host.now(), len(job.envelope.recipients)))
        for recipient in job.envelope.recipients:
            seen.arrivals[recipient.address].append(host.now())
        return deliver(job)

    host.answer_envelope = answer
    host.deliver = accept


def _submit_mailing(mesh: Mesh, seen: Seen) -> None:
    day = seen.day
    addresses = []
    for number in range(1, day.recipients + 1):
        is_dead = day.dead_every and number % day.dead_every == 0
        addresses.append(f"{'dead' if is_dead else 'reader'}{number}@d{number % 7}.test")
    seen.mailing = [address for address in addresses if not address.startswith("dead")]
    for number, start in enumerate(range(0, day.recipients, day.batch)):
        node = day.mailing_at[number % len(day.mailing_at)]
        mesh.send(node, addresses[start : start + day.batch], at=MAILING_AT + number / 100, sender="news@client.test")
