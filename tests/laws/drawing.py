"""Draws pairs of set-ups that differ in one thing. A cluster has one node as often as several, and so for providers."""

import random
from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations
from typing import NamedTuple

from tests.laws.setups import (
    COMMON_SENDER,
    HIDDEN_RATES,
    NODES,
    TAGGED_SENDER,
    BusyTime,
    Cap,
    Change,
    Fault,
    Habit,
    Interruption,
    Lines,
    Message,
    Provider,
    Setup,
    Stream,
    Trouble,
)

WIDE_SEED_MIN = 2000
"""Lower seeds draw fewer kinds of mail and faults, so that those in `test_laws.py` keep their set-ups."""
RESERVE_SEEDS = range(70_000, 80_000)
"""With these seeds, one link of a cluster is a reserve."""
BUSY_SEEDS = range(80_000, 90_000)
"""With these seeds, lines have buffers, other people's traffic and changing bandwidths."""
OVER_AFTER_S = 90
"""The time after the end of a fault from which it may have no effect."""
MAIL_S = 80
"""The time for which clients submit the usual mail."""
LONG_FAULT_S = (180, 180, 360, 600)
"""When a long fault ends. By then the pauses between retries are far longer than any law allows."""
BUSY_S = 40
"""The time for which clients submit more mail than the main provider takes, if they do."""
BANDWIDTHS_MBPS = (2, 5, 20)
BUFFERS_S = (0.05, 0.15, 0.4)
"""With longer ones, opening a session alone would take the time that a law allows."""
ATTACHMENT_S = (0.5, 1.5)
"""The bounds on the time that an attachment needs on the narrowest line."""
HANG_STAGES = ("greeting", "ehlo", "auth", "mail", "rcpt", "data", *["dot"] * 6)
HABITS = (Habit.SLOW_TAIL, Habit.SLOW_EHLO, Habit.SLOW_RCPT, Habit.SHORT_SESSIONS, Habit.FILTERS_SPAM, *HIDDEN_RATES)
NODE_TROUBLES = (Trouble.CUT_OFF, Trouble.DEAD_NODE)
PROVIDER_TROUBLES = (
    *(trouble for trouble in Trouble if trouble not in NODE_TROUBLES),
    *[Trouble.DOWN] * 2,
    *[Trouble.HANGS] * 7,
)


class Pair(NamedTuple):
    base: Setup
    changed: Setup

    def describe(self) -> list[str]:
        """Return the lines of the changed set-up, with `+` before those that the base lacks."""
        known = self.base.describe()
        return [f"{' ' if line in known else '+'} {line}" for line in self.changed.describe()]


def add_reserve(pair: Pair, seed: int) -> Pair:
    """Make one link a reserve, in each set-up that has both its ends."""
    links = ["".join(ends) for ends in combinations(pair.changed.nodes, 2)]
    reserve = random.Random(f"reserve {seed}").choice(links or [""])
    return Pair(*(replace(setup, reserve=reserve) if set(reserve) <= set(setup.nodes) else setup for setup in pair))


class Drawing:
    """The draws of one seed. `troubles` are the faults to choose from; without any, providers have no habits either."""

    def __init__(self, seed: str, troubles: Sequence[Trouble], *, is_wide: bool = False) -> None:
        self._rng = random.Random(seed)
        self._troubles = troubles
        self._is_wide = is_wide

    def another_provider(self) -> Pair:
        base = self._draw_cluster(self._draw_nodes(), self._rng.choice([1, 1, 1, 2]))
        added = self._draw_provider("added", base.nodes)
        if self._troubles and self._happens(0.3):
            added = replace(added, tier="backup", habits=(Habit.STRICT,))
        base = self._add_mail(base, [*base.providers, added])
        base = self._add_faults(base, self._rng.choice([0, 1, 1, 1]))
        streams = tuple(replace(item, via=(*item.via, added.name)) if item.via else item for item in base.streams)
        changed = replace(base, providers=(*base.providers, added), streams=streams)
        if self._happens(0.4):
            changed = self._add_faults(changed, 1, [added])
        return Pair(base, changed)

    def another_node(self) -> Pair:
        changed = self._draw_cluster(NODES[: self._rng.choice([2, 3])], self._draw_count())
        main, *others = changed.providers
        if self._troubles and others and self._happens(0.25):  # only the main provider has a limit, and hides it
            main = Provider(main.name, habits=(self._rng.choice(list(HIDDEN_RATES)),), nodes=main.nodes)
            others = [Provider(other.name, other.tier, nodes=other.nodes) for other in others]
            changed = replace(changed, providers=(main, *others))
        changed = self._add_faults(self._add_mail(changed), self._rng.choice([0, 1, 1, 2]))
        providers = tuple(replace(provider, nodes=NODES) for provider in changed.providers)
        faults = tuple(fault for fault in changed.faults if not fault.node)
        return Pair(replace(changed, nodes=NODES[0], providers=providers, faults=faults), changed)

    def partial_mesh(self) -> Pair:
        """Put three nodes with one configuration in a row. A firewall lets each provider be reached from one or two."""
        base = self.another_node().base
        providers = tuple(replace(item, nodes=self._rng.choice(["b", "c", "c", "bc"])) for item in base.providers)
        firewall = self._rng.choice(["drops", "refuses"])
        return Pair(base, replace(base, nodes=NODES, providers=providers, firewall=firewall))

    def direct_mesh(self) -> Pair:
        """Put three nodes that deliver directly in a row. A firewall lets one or two of them reach MX hosts."""
        rng = self._rng
        mx = Provider("main", is_direct=True, reply_s=rng.choice([0.1, 1.0]))
        streams = [Stream("shop", rng.choice([0.1, 0.5, 2]), 0, MAIL_S, self._draw_subset(NODES))]
        if self._happens(0.5):
            streams.append(Stream("codes", 0.1, 0, MAIL_S))
        base = Setup(NODES[0], (mx,), tuple(streams))
        outer = replace(mx, nodes=rng.choice(["a", "b", "c", "c", "bc"]))
        return Pair(base, replace(base, nodes=NODES, providers=(outer,), firewall=rng.choice(["drops", "refuses"])))

    def other_mail(self) -> Pair:
        """Add news that the main provider refuses, or that may use only a provider of its own."""
        rng = self._rng
        base = self._add_mail(self._draw_cluster(self._draw_nodes(), self._draw_count()))
        news = Stream("news", rng.choice([4, 8]), 10, 20, self._draw_subset(base.nodes))
        main, *others = base.providers
        if self._troubles and self._happens(0.8 if others or self._is_wide else 0.3):
            habit = rng.choice([Habit.REFUSES_SENDER, Habit.REFUSES_SENDER, Habit.REFUSES_DOMAIN])
            if self._is_wide:
                habit = rng.choice([habit, Habit.SLOW_DOMAIN, Habit.CANNOT_PARSE])
                common = [] if habit is Habit.REFUSES_SENDER else [COMMON_SENDER]
                news = replace(news, sender=rng.choice(["", TAGGED_SENDER, *common]))
            others = [replace(other, rate="20/minute") if self._happens(0.7) else other for other in others]
            base = _make_busy(base) if self._happens(0.5) else base
            base = replace(base, providers=(replace(main, habits=(*main.habits, habit)), *others))
        else:
            base, news = self._add_provider_for(base, news)
        return Pair(base, replace(base, streams=(*base.streams, news)))

    def past_fault(self) -> Pair:
        """Add a fault, and mail that comes long after it. The usual mail may go on in between."""
        changed = self._add_mail(self._draw_cluster(self._draw_nodes(), self._draw_count()))
        changed = self._add_faults(changed, self._rng.choice([1, 1, 1, 2]))
        if Trouble.HANGS in self._troubles and self._happens(0.15):  # the worst hang, in which all connections can die
            hang = Fault(Trouble.HANGS, 10, 70, changed.providers[0].name, stage="dot", stays_dead=True)
            changed = replace(_make_busy(changed), faults=(hang,))
        since = find_end_of_faults(changed) + OVER_AFTER_S
        later = [replace(item, rate_mps=0.3, since=since, until=since + 15) for item in changed.streams[:2]]
        if self._happens(0.5):
            later.append(replace(changed.streams[0], rate_mps=0.1, since=MAIL_S, until=since))
        changed = replace(changed, streams=(*changed.streams, *later))
        return Pair(replace(changed, faults=()), changed)

    def long_fault(self) -> Pair:
        """Let mail wait until the main provider recovers, and then send a little more. Other faults go on."""
        rng = self._rng
        setup = self._draw_cluster(self._draw_nodes(), self._draw_count())
        until = rng.choice(LONG_FAULT_S)
        troubles = [trouble for trouble in self._troubles if trouble not in (*NODE_TROUBLES, Trouble.SLOW)]
        streams = [Stream("shop", rng.choice([0.05, 0.3]), 10, 30, self._draw_subset(setup.nodes))]
        main, *others = (replace(provider, habits=()) for provider in setup.providers)
        if self._happens(0.2):  # a short run of 4xx replies during a backlog
            main = Provider(main.name, rate="30/minute", nodes=main.nodes)
            streams.append(Stream("news", 15, 0, 5))
            until = 30
            troubles = [trouble for trouble in troubles if trouble is Trouble.DEFERS]
        elif self._happens(0.2):
            main = Provider(main.name, is_direct=True)
            troubles = [trouble for trouble in troubles if trouble in (Trouble.DOWN, Trouble.SILENT)]
        elif self._happens(0.5):
            streams.append(Stream("codes", 0.1, 10, 30))
        streams.append(Stream("shop", 0.2, until + 5, until + 20, rng.choice(setup.nodes)))
        setup = replace(setup, providers=(main, *others), streams=tuple(streams))
        faults = [
            Fault(rng.choice(troubles), 8, until if provider is main else until + MAIL_S, provider.name)
            for provider in (setup.providers if troubles else ())
        ]
        faults = [replace(it, stage=rng.choice(HANG_STAGES)) if it.trouble is Trouble.HANGS else it for it in faults]
        if until in LONG_FAULT_S and rng.choice([False, True]):
            setup = self._add_interruption(setup, until)
        return Pair(setup, replace(setup, faults=tuple(faults)))

    def hard_day(self) -> Setup:
        """Return a set-up with a cap, a fault that returns before its backlog has left, or deferred recipients."""
        rng = self._rng
        setup = self._draw_cluster(NODES[: rng.choice([1, 1, 2])], rng.choice([1, 1, 1, 2]))
        main, *others = setup.providers
        main = Provider(main.name, reply_s=main.reply_s, nodes=main.nodes)
        streams = [Stream("codes", 0.1, 0, MAIL_S)]
        faults = []
        match rng.choice(["cap", "cap", "returns", "returns", "deferrals"]):
            case "cap":
                stage = rng.choice(["mail", "rcpt", "dot"])
                main = replace(main, cap=Cap(rng.choice([15, 25]), rng.choice([45, 70]), stage, self._happens(0.5)))
                span_s = rng.choice([5, 20, MAIL_S])
                streams.append(Stream("shop", 2.5 * main.cap.count / span_s, 3, 3 + span_s))
            case "returns":
                main = replace(main, rate="1/second")
                streams.append(Stream("shop", 0.8, 0, MAIL_S, recipients=rng.choice([1, 1, 60])))
                trouble = rng.choice([*[Trouble.UNEXPLAINED] * 3, Trouble.PAUSED, Trouble.DEFERS, Trouble.DOWN])
                again_at = 45 + rng.choice([5, 10, 20])
                faults = [Fault(trouble, 5, 45, main.name), Fault(trouble, again_at, again_at + 30, main.name)]
            case _:
                main = replace(main, rate="2/second", habits=(Habit.DEFERS_GONE,))
                streams.append(Stream("news", 30, 5, 10))
        return replace(setup, providers=(main, *others), streams=tuple(streams), faults=tuple(faults))

    # -- the parts of a set-up -----------------------------------------------------------------------------------------

    def _happens(self, chance: float) -> bool:
        return self._rng.random() < chance

    def _draw_count(self) -> int:
        return self._rng.choice([1, 1, 2, 3])

    def _draw_nodes(self) -> str:
        return NODES[: self._draw_count()]

    def _draw_subset(self, nodes: str) -> str:
        """Return all nodes, or sometimes only some of these."""
        if len(nodes) == 1 or self._happens(0.65):
            return NODES
        return "".join(sorted(self._rng.sample(nodes, self._rng.randrange(1, len(nodes)))))

    def _draw_cluster(self, nodes: str, provider_count: int) -> Setup:
        main, *others = (self._draw_provider(name, nodes) for name in ("main", "second", "third")[:provider_count])
        return Setup(nodes, (replace(main, tier="equal"), *others), (), has_one_sender=self._happens(0.5))

    def _draw_provider(self, name: str, nodes: str) -> Provider:
        rng = self._rng
        preset = rng.choice(["plain", "plain", "ses", "m365"])
        habits = [Habit.STRICT] if self._troubles and preset == "ses" else []
        if self._troubles and self._happens(0.5):
            habits.append(rng.choice(HABITS))
        return Provider(
            name,
            tier=rng.choice(["equal", "costlier", "backup"]),
            preset=preset,
            rate="2/second" if preset == "plain" and self._happens(0.15) else "",
            reply_s=rng.choice([0.05, 0.3, 1]),
            habits=tuple(habits),
            nodes=self._draw_subset(nodes),
        )

    def _add_mail(self, setup: Setup, providers: Sequence[Provider] = ()) -> Setup:
        """Add mail that suits `providers`, by default those of the set-up. Most of it stays within their limits."""
        rng = self._rng
        habits = {habit for provider in providers or setup.providers for habit in provider.habits}
        main = setup.providers[0]
        rate_mps = rng.choice(_list_rates(main))
        recipients = 3 if Habit.RATE_BY_RECIPIENTS in habits else 1
        shop = Stream("shop", rate_mps, 0, MAIL_S, self._draw_subset(setup.nodes), recipients)
        may_overflow = HIDDEN_RATES.keys() & set(main.habits) and len(providers or setup.providers) > 1
        streams = [replace(shop, rate_mps=3, until=BUSY_S) if may_overflow else shop]
        if self._happens(0.5):
            streams.append(Stream("codes", 0.1, 0, MAIL_S))
        if Habit.STRICT in habits:
            streams.append(Stream("invoices", 0.15, 0, MAIL_S))
        if Habit.FILTERS_SPAM in habits:
            streams.append(Stream("offers", 0.05, 0, MAIL_S))
        if self._happens(0.3):
            via = tuple(provider.name for provider in setup.providers if provider is main or self._happens(0.7))
            streams.append(Stream("staff", 0.1, 0, MAIL_S, via=via, chooser=rng.choice(["route", "table", "sink"])))
        return replace(setup, streams=tuple(streams))

    def _add_provider_for(self, setup: Setup, news: Stream) -> tuple[Setup, Stream]:
        """Add a provider in trouble that only the news may use. Either the news or all other mail names its hosts."""
        chooser = self._rng.choice(["route", "table", "sink"])
        bulk = self._draw_provider("bulk", setup.nodes)
        if self._happens(0.5):
            news = replace(news, via=(bulk.name,), chooser=chooser)
            setup = replace(setup, providers=(*setup.providers, replace(bulk, is_default=False)))
        else:
            via = tuple(provider.name for provider in setup.providers)
            streams = tuple(item if item.via else replace(item, via=via, chooser=chooser) for item in setup.streams)
            providers = (*(replace(provider, is_default=False) for provider in setup.providers), bulk)
            setup = replace(setup, providers=(*providers[:-1], replace(bulk, tier="equal")), streams=streams)
        return self._add_faults(setup, 1, [bulk]), news

    def _add_faults(self, setup: Setup, count: int, providers: Sequence[Provider] = ()) -> Setup:
        """Add faults of different providers, mostly of the first ones. Some hit a node, if the cluster can spare it."""
        rng = self._rng
        has_spare_node = len(setup.nodes) > 1 and all(NODES[0] in provider.nodes for provider in setup.providers)
        of_nodes = NODE_TROUBLES if has_spare_node and not providers else ()
        troubles = [trouble for trouble in (*PROVIDER_TROUBLES, *of_nodes) if trouble in self._troubles]
        candidates = list(providers or setup.providers)
        if self._happens(0.25):
            candidates.reverse()
        faults = list(setup.faults)
        for provider in candidates[:count] if troubles else ():
            since = rng.choice([5, 10, 15])
            fault = Fault(rng.choice(troubles), since, since + rng.choice([10, 25, 60, 60]), provider.name)
            node = setup.nodes[-1]
            if fault.trouble is Trouble.HANGS:
                fault = replace(fault, stage=rng.choice(HANG_STAGES), stays_dead=self._happens(0.7))
            if fault.trouble is Trouble.DEAD_NODE:
                fault = replace(fault, provider="", node=node)
            if fault.trouble is Trouble.CUT_OFF:
                fault = replace(fault, node=node)
            is_possible = not fault.node or (node in provider.nodes and not any(other.node for other in faults))
            if is_possible:
                faults += self._repeat_sometimes(fault)
        return replace(setup, faults=tuple(faults))

    def _add_interruption(self, setup: Setup, returns_at: float) -> Setup:
        """Pass the waiting mail of a node to another process, before or just after its provider `returns_at`."""
        rng = self._rng
        change = rng.choice(list(Change))
        node = setup.find_node(Message(0, setup.streams[0], 0))
        if change in (Change.TAKEOVER, Change.HAND_OVER):  # the other nodes must be a majority, and have the providers
            setup = replace(setup, nodes=NODES, providers=tuple(replace(item, nodes=NODES) for item in setup.providers))
            lead_s = rng.choice([60, 20, 0, 0])
        else:
            lead_s = rng.choice([70, 30, 10, 10])
        return replace(setup, interruptions=(Interruption(change, node, returns_at - lead_s),))

    def _repeat_sometimes(self, fault: Fault) -> list[Fault]:
        """Return a fault, which a second one of the same kind may follow if it is short."""
        again = replace(fault, since=fault.since + MAIL_S / 2, until=fault.until + MAIL_S / 2)
        recurs = self._is_wide and again.since > fault.until and self._happens(0.5)
        return [fault, again] if recurs else [fault]


def add_lines(pair: Pair, seed: str) -> Pair:
    """Give both set-ups the same lines, which attachments fill now and then, but not for long."""
    rng = random.Random(f"lines {seed}")
    uplinks_mbps = tuple(rng.choice(BANDWIDTHS_MBPS) for _ in NODES)
    peers_mbps = rng.choice(BANDWIDTHS_MBPS)
    attachment_bytes = int(min(*uplinks_mbps, peers_mbps) * 1e6 / 8 * rng.uniform(*ATTACHMENT_S))
    lines = Lines(uplinks_mbps, peers_mbps, attachment_bytes, rng.choice([0.05, 0.1]))
    return Pair(replace(pair.base, lines=lines), replace(pair.changed, lines=lines))


def add_busy_lines(pair: Pair, seed: str) -> Pair:
    """Give both set-ups the same lines, with buffers. The uplink of each node is busy or narrower for a while."""
    pair = add_lines(pair, seed)
    rng = random.Random(f"busy lines {seed}")
    busy_times = []
    for node in NODES:
        since = rng.randrange(MAIL_S)
        terms = rng.choice([(0.5, 0, 0), (1, 1, 0), (1, 0, 3)])
        busy_times.append(BusyTime(node, since, since + rng.randint(10, 40), *terms))
    lines = replace(pair.base.lines, buffer_s=rng.choice(BUFFERS_S), busy_times=tuple(busy_times))
    return Pair(*(replace(setup, lines=lines) for setup in pair))


def draw_setup(seed: int) -> Setup:
    """Return one set-up of any kind, for a comparison with an earlier release. Every second one is a hard day."""
    drawing = Drawing(f"set-up {seed}", tuple(Trouble), is_wide=True)
    if seed % 2:
        return drawing.hard_day()
    draws = (drawing.another_provider, drawing.another_node, drawing.other_mail)
    return draws[seed // 2 % len(draws)]().changed


def _list_rates(main: Provider) -> list[float]:
    """Return the usual messages a second of users who have this main provider."""
    return [0.05, 0.2] if main.preset == "m365" else [0.05, 0.3, 1]


def _make_busy(setup: Setup) -> Setup:
    """Return a set-up whose first stream has at least the highest usual rate."""
    shop, *others = setup.streams
    rate_mps = max(shop.rate_mps, *_list_rates(setup.providers[0]))
    return replace(setup, streams=(replace(shop, rate_mps=rate_mps), *others))


def find_end_of_faults(setup: Setup) -> float:
    """Return when the last fault of a set-up ends, or when its usual mail does if it has no fault."""
    return max((fault.until for fault in setup.faults), default=MAIL_S)
