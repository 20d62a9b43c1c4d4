"""While nodes stop, die and return, no limit is exceeded, and the mail that a limit allows does leave."""

from collections import defaultdict

import pytest
from hypothesis import note

from router.decision import AttemptOutcome, ExitHop, OutcomeKind
from router.limits.limit import Demand, parse_limit
from router.policy import RouteRule
from smtp_edge.auth.api import Authenticator
from smtp_edge.auth.guard import Guard
from smtp_edge.config.sections.listeners import LimitsSettings
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.receive.session.auth import PasswordCheck
from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.envelope import Client
from smtp_edge.simulation import Mesh
from tests.models.histories import Dice, histories
from tests.models.limits_model import Logins, Mail, Quota, SenderLimit, judge_sender
from tests.support.simulation.example_meshes import CLASS, build_engine, host

DAY_S = 86_400
UNITS = ("messages", "recipients")
ACCOUNTS = ("one", "two")
LARGEST = Mail(recipients=3)
NAMES = {
    "user": ("ann", "bob"),
    "sender": ("ann@a.test", "bob@a.test", "ann@b.test"),
    "domain": ("@a.test", "@b.test"),
}


class Cluster(Mesh):
    """Simulated nodes, with a record of their mail and their absences."""

    def __init__(self, dice: Dice) -> None:
        super().__init__(
            seed=dice.randrange(1000), sample_s=0, queue=QueueSettings(copies=1, retry_first_s=2, retry_max_s=5)
        )
        self.names = dice.pick("ab", "abc")
        self.away: dict[str, str] = {}
        self.arrivals: dict[str, list[Mail]] = defaultdict(list)

    def _record_arrival(self, host: str, job: DeliveryJob) -> str:
        self.arrivals[host].append(Mail(len(job.envelope.recipients), at=self.now))
        return super()._record_arrival(host, job)

    def list_present(self) -> list[str]:
        return [name for name in self.names if name not in self.away]

    def submit(self, relay: str, mail: Mail, domain: str) -> str:
        """Send a message, and return its name in the ledger."""
        to = [f"to{number}@{domain}" for number in range(mail.recipients)]
        self.send(relay, to, sender=mail.sender, user=mail.user)
        self.run(0.01)
        note(f"{self.now:.1f} s: {relay}-{self.ledger.offered} is {mail} to {domain}")
        return f"{relay}-{self.ledger.offered}"

    def take_away(self, name: str, how: str) -> None:
        note(f"{self.now:.1f} s: {how} {name}")
        self.away[name] = how
        getattr(self, how)(name)
        assert self.run_until(lambda: not self.relays[name].running, 60)

    def bring_back(self) -> None:
        note(f"{self.now:.1f} s: all return")
        while self.away:
            self.restart(self.away.popitem()[0])
        self.run(0.01)
        assert self.run_until(lambda: all(relay.alive for relay in self.relays.values()), 60)


class Accounts(Cluster):
    """Two routes that share the quotas of two accounts. The hosts accept any excess, so that the model sees it."""

    def __init__(self, dice: Dice) -> None:
        super().__init__(dice)
        self.quotas = {
            name: [
                Quota(dice.randint(12, 22) * (2 if unit == "recipients" else 1), unit, dice.pick(61, DAY_S, DAY_S))
                for unit in dice.sample(UNITS, dice.pick(1, 2))
            ]
            for name in ACCOUNTS
        }
        self.exits = {"x.test": ["one"], "y.test": dice.pick(["two"], ["one", "two"])}
        self.sent: dict[str, tuple[Mail, str]] = {}
        self.cut_off: dict[str, list[Mail]] = defaultdict(list)
        """The messages that each account may have counted without getting them, because their node was killed."""
        self.uncounted: list[Mail] = []
        """If gossip fails, a count may be too low by one message for each node."""
        self.delay_s = dice.pick(0.05, 0.5)
        for name, quotas in self.quotas.items():
            backup = name == "two" and len(self.exits["y.test"]) == 2 and dice.chance()
            self.host(name, limits=list(map(str, quotas)), reply_delay_s=self.delay_s, reply_spread=0, backup=backup)
            self._topology.hosts[name].limits = ()
        for name in self.names:
            self.relay(name, ACCOUNTS if name == "a" else dice.pick(ACCOUNTS, ACCOUNTS, ["one"], ["two"]))
        for domain, via in self.exits.items():
            self.route(domain[0], [domain], via)
        note(f"{self.quotas} {self.exits}")

    def burst(self, dice: Dice, count: int) -> None:
        for _ in range(count):
            mail = Mail(dice.randint(1, LARGEST.recipients))
            domain = dice.pick(*self.exits)
            self.sent[self.submit(dice.choice(self.list_present()), mail, domain)] = mail, domain

    def take_away(self, name: str, how: str) -> None:
        for account in self.relays[name].node.settings.smart_host:
            if how == "kill" and not account.elsewhere:
                self.cut_off[account.name] += [LARGEST._replace(at=self.now)] * self.inflight(name, account.name)
        if how == "kill" and any(map(self.is_nearly_used, ACCOUNTS)):
            self.uncounted.append(LARGEST)  # the node may have used its turn, and its gossip ends before it says so
        super().take_away(name, how)

    def is_nearly_used(self, account: str) -> bool:
        """The nodes take turns at a remainder that is too small to divide."""
        one_each = [LARGEST] * len(self.names)
        return any(it.find_room(self.arrivals[account], self.now) < it.weigh(one_each) for it in self.quotas[account])

    def flood_both_sides(self, dice: Dice) -> None:
        note(f"{self.now:.1f} s: a is cut off")
        self.uncounted = [LARGEST] * len(self.names)
        self.run(2).partition(["a"], list(self.names[1:]))
        self.run(dice.pick(0.1, 6)).burst(dice, 50)
        self.run(10).heal()

    def has_room(self, account: str) -> bool:
        """Nodes count in steps of time, so they may take a period for some seconds longer than it is."""
        counted = self.arrivals[account] + self.cut_off[account]
        return all(it.find_room(counted, self.now, 5) >= it.weigh([LARGEST]) for it in self.quotas[account])

    def list_stuck(self) -> list[str]:
        waiting = self.ledger.accepted.keys() - self.ledger.arrived.keys()
        return [name for name in waiting if any(map(self.has_room, self.exits[self.sent[name][1]]))]

    def check(self) -> None:
        assert self.run_until(lambda: not self.list_stuck(), 60), (self.list_stuck(), self.arrivals, self.cut_off)
        self.run(3)
        assert (self.lost, self.bounced) == (0, 0)
        for account, mails in self.arrivals.items():
            for quota in self.quotas[account]:
                rooms = [quota.find_room(mails, mail.at, -self.delay_s) for mail in mails]
                assert -min(rooms, default=0) <= quota.weigh(self.uncounted), (account, quota)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["stop", "kill", "partition"])
@histories(1, steps=6)
def test_the_quotas_of_accounts_are_used_and_not_exceeded(ending: str, history: list[Dice]) -> None:
    """Each history ends with more mail than the quotas allow, during one kind of absence."""
    first = history[0]
    with Accounts(first) as cluster:
        for dice in history:
            cluster.burst(dice, dice.pick(1, 2, 3))
            present = cluster.list_present()
            if cluster.away and dice.chance():
                cluster.bring_back()
            elif len(present) > 1 and dice.chance(0.6):
                cluster.take_away(dice.choice(present), dice.pick("stop", "kill"))
            cluster.run(dice.pick(0.1, 1, 4))
        cluster.bring_back()
        cluster.check()
        if ending == "partition":
            cluster.flood_both_sides(first)
        elif ending == "stop" and not cluster.relays["b"].read_queue():
            cluster.take_away("b", "stop")  # its part goes to the others
            cluster.burst(first, 50)
        else:
            cluster.burst(first, 15)
            cluster.take_away(first.choice(cluster.names), "kill")
            cluster.burst(first, 35)
            cluster.run(5).bring_back()
        cluster.check()
        if any(quota.period_s < DAY_S for quota in cluster.quotas["one"]):
            cluster.run(65).check()


@pytest.mark.slow
@histories(10, steps=60)
def test_a_node_counts_what_a_host_may_have_taken_whatever_is_reloaded_meanwhile(history: list[Dice]) -> None:
    """Mail counts while it is in flight, and afterwards with the recipients that the host has not refused."""
    units = history[0].sample(UNITS, history[0].pick(1, 2))
    hop = host("one")
    engine = build_engine(1, ["one"])
    in_flight: list[Mail] = []
    taken: list[Mail] = []
    quotas: list[Quota] = []
    for now, dice in enumerate(history):
        if not quotas or dice.chance(0.2):
            quotas = [Quota(dice.randint(3, 6 + now // 2), unit, DAY_S) for unit in units]
            limits = tuple(parse_limit(str(quota)) for quota in quotas)
            engine.reconfigure([RouteRule(CLASS, ("*",), ("one",))], [ExitHop(hop, "one", limits=limits)], now)
        if in_flight and dice.chance():
            count = in_flight.pop(dice.randrange(len(in_flight))).recipients
            kind = dice.pick(OutcomeKind.ACCEPTED, OutcomeKind.IN_DOUBT, OutcomeKind.MESSAGE_REFUSED)
            refused = dice.randrange(count)
            engine.record(AttemptOutcome(hop, kind, now, recipients=count, recipients_refused=refused), CLASS, now)
            taken += [] if kind is OutcomeKind.MESSAGE_REFUSED else [Mail(count - refused)]
        mail = Mail(dice.randint(1, LARGEST.recipients))
        fits = all(quota.find_room([*taken, *in_flight, mail], now) >= 0 for quota in quotas)
        limiter = engine.limits.limiters[hop]
        demand = Demand(mail.recipients)
        allowed = limiter.count_recipients(demand) if limiter.admits(demand, now) else 0
        assert not allowed or all(quota.find_room([*taken, *in_flight, Mail(allowed)], now) >= 0 for quota in quotas)
        assert (allowed == mail.recipients) == fits, (quotas, taken, in_flight, mail)
        if fits:
            engine.begin(hop, CLASS, now, recipients=mail.recipients)
            in_flight.append(mail)
    engine.limits.close(len(history))  # the others go by the final count of a node that has stopped
    counts = [row for quota in engine.limits.limiters[hop].quotas for row in quota.advertise().counts]
    assert sum(count for row in counts for _, count in row.slots) == sum(
        quota.weigh([*taken, *in_flight]) for quota in quotas
    )


def draw_sender_limit(dice: Dice, by: str) -> SenderLimit:
    quota = Quota(dice.randint(4, 9), dice.choice(UNITS), DAY_S)
    only = dice.sample(NAMES[by], dice.pick(0, 2))
    action = dice.pick("defer", "hold", "refuse")
    but = dice.sample(NAMES[by], dice.pick(0, 1))
    return SenderLimit(quota, by, action, only, but, listeners=dice.pick([], [], ["other", "smtp"], ["other"]))


@pytest.mark.slow
@histories(6, steps=40)
def test_senders_are_limited_and_stopped_as_the_model_says(history: list[Dice]) -> None:
    first = history[0]
    limits = [draw_sender_limit(first, by) for by in first.sample(list(NAMES), first.pick(2, 3))]
    note(str(limits))
    passed: dict[str, Mail] = {}
    stopped: set[str] = set()
    free: set[str] = set()
    with Cluster(first) as cluster:
        cluster.host("one")
        for name in cluster.names:
            cluster.relay(name, ["one"])
        for it in limits:
            cluster.sender_limit(
                [str(it.quota)], by=it.by, action=it.action, only=it.only, except_=it.but, listeners=it.listeners
            )
        cluster.run(1)
        for dice in history:
            disturb(cluster, stopped, dice)
            mail = Mail(dice.pick(1, 1, 3), dice.pick("", *NAMES["user"] * 2), dice.choice(NAMES["sender"]))
            verdict = judge_sender(limits, list(passed.values()), mail)
            name = cluster.submit(dice.choice(cluster.list_present()), mail, "x.test")
            assert cluster.run_until(lambda: cluster.accepted + cluster.ledger.refused == cluster.ledger.offered, 30)
            if name in cluster.ledger.accepted:
                assert verdict in ("pass", "hold")
                passed |= {name: mail} if verdict == "pass" else {}
            else:  # the share of a dead node is reserved
                assert verdict in ("defer", "refuse") or "kill" in cluster.away.values()
            if not cluster.away:
                free |= {name for name, it in passed.items() if not stopped & {it.user, it.sender, it.domain}}
            elif name in passed and not stopped & {mail.user, mail.sender, mail.domain}:
                free.add(name)
            cluster.run_until(lambda free=free: free <= cluster.ledger.arrived.keys(), 30)
            assert cluster.ledger.arrived.keys() == free
        assert (cluster.run(3).ledger.arrived.keys(), cluster.lost) == (free, 0)


def disturb(cluster: Cluster, stopped: set[str], dice: Dice) -> None:
    """Sometimes stop or resume a sender, or let a node go or return, and give the others time to learn of it."""
    relay = dice.choice(cluster.list_present())
    if cluster.away and dice.chance(0.3):
        cluster.bring_back()
        cluster.run(5)
    elif not cluster.away and dice.chance(0.08):
        cluster.run(1.5).take_away(relay, dice.pick("stop", "kill"))
        cluster.run(1)
    elif not cluster.away and dice.chance(0.25):
        name = dice.pick("ann", "bob@a.test", "@a.test", *sorted(stopped))
        (cluster.resume_sender if name in stopped else cluster.stop_sender)(relay, name)
        stopped ^= {name}
        note(f"stopped: {stopped}")
        cluster.run(0.5)


class OnePassword(Authenticator):
    async def verify(self, user: str, password: str, client: Client) -> str | None:
        return user if password == "right" else None


@pytest.mark.slow
@pytest.mark.usefixtures("steady_monotonic")
@histories(20, steps=60)
async def test_users_at_one_address_are_blocked_for_wrong_passwords_as_the_model_says(history: list[Dice]) -> None:
    clients = {"192.0.2.1": "office", "192.0.2.2": "home", "2001:db8::1": "hotel", "2001:db8::2": "hotel"}
    bounds = {"per_client": history[0].pick(0, 3, 6), "per_user": history[0].pick(0, 2, 5)}
    model = Logins(**bounds)
    real = PasswordCheck(OnePassword(), Guard(**bounds), LimitsSettings(), timeout_s=60)
    for dice in history:
        user = dice.pick("ann", "bob", "eve")
        address = dice.pick(*clients)
        password = dice.pick("right", "right", "old", "typo", "guess")
        note(f"{user} at {address} gives {password}")
        reply, _ = await real.check(user, password, Client(address, 1))
        assert reply.code == model.log_in(user, clients[address], password)
