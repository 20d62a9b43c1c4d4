"""A month of mail through the deciding parts of three nodes, with dead addresses, groups, forwards and two outages."""

import heapq
import itertools
import random
from collections import Counter

import pytest

from smtp_edge.features.feedback.verdicts import Sign
from tests.long_form import FULL, for_release
from tests.support.parts.samples import WORDINGS
from tests.unit.smtp_edge.features.feedback.deciders import DAY_S, HOUR_S, START_S, Deciders

MONTH_S = 30 * DAY_S


class Month:
    """`refusing_share` of the mail takes an exit that refuses at RCPT. The other exit reports, and has its own list."""

    def __init__(self, seed, refusing_share):
        self.rng = random.Random(seed)
        self.refusing_share = refusing_share
        self.cluster = Deciders()
        self.people = [f"user{number}@{'big' if number % 2 else number % 40}.test" for number in range(300)]
        special = self.rng.sample(self.people, 39)
        self.dead = set(special[:9])
        self.forwarding = set(special[9:])
        starts_s = [START_S + self.rng.uniform(day, day + 12) * DAY_S for day in (2, 16)]
        self.outages = [(start_s, start_s + self.rng.uniform(1, 12) * HOUR_S) for start_s in starts_s]
        self.listed_until_s = Counter()
        self.reached = Counter()
        self.wronged_s = {}
        self.overhang_s = 0.0
        """The longest time for which a living address was suppressed after its last wrong bounce."""
        self.named = set()
        self._events = []
        self._numbers = itertools.count()

    def run(self):
        for address in self.people:
            self.later(self.rng.uniform(0, HOUR_S), self.send, address, self.rng.choice([4, 12, 24, 72]) * HOUR_S)
        self.later(HOUR_S, self.prune)
        while self.cluster.now_s < START_S + MONTH_S:
            at_s, _, act, arguments = heapq.heappop(self._events)
            self.cluster.now_s = max(self.cluster.now_s, at_s)
            act(*arguments)

    def later(self, delay_s, act, *arguments):
        heapq.heappush(self._events, (self.cluster.now_s + delay_s, next(self._numbers), act, arguments))

    def prune(self):
        self.later(HOUR_S, self.prune)
        for node in self.cluster.nodes:
            node.prune(self.cluster.now_s)
        for address in filter(self.cluster.count_hours, set(self.people) - self.dead):
            self.overhang_s = max(self.overhang_s, self.cluster.now_s - self.wronged_s.get(address, 0))

    def send(self, address, pause_s):
        cluster = self.cluster
        self.later(HOUR_S if address in self.dead else self.rng.expovariate(1 / pause_s), self.send, address, pause_s)
        if cluster.count_hours(address):
            return
        self.reached[address] += 1
        is_out = address.endswith("@big.test") and any(start <= cluster.now_s < end for start, end in self.outages)
        is_denied = is_out or address in self.dead
        is_refusing = self.rng.random() < self.refusing_share
        delay_s = self.rng.uniform(1, 600)
        if is_denied and is_refusing:
            self.deny(cluster.offer(address), Sign.REFUSAL, address)
            return
        message = cluster.take(address)
        if not is_refusing and cluster.now_s < self.listed_until_s[address]:
            self.later(1, self.deny, message, Sign.LISTED, address)
        elif is_denied:
            self.listed_until_s[address] = cluster.now_s + self.rng.choice([0, 14 * DAY_S])
            self.later(delay_s, self.deny, message, Sign.BOUNCE, address)
        elif address in self.forwarding:
            self.later(delay_s, self.deny, message, Sign.BOUNCE, "former@firm.test")

    def deny(self, message, sign, named):
        self.cluster.deny(message, sign, self.rng.choice(WORDINGS).format(address=named, name=named.partition("@")[0]))
        if named == message.address:
            if sign is not Sign.LISTED:
                self.wronged_s[named] = self.cluster.now_s
            self.cluster.review()
            self.named.update(self.cluster.list_outages())


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *for_release(*range(1, 50 if FULL else 3))])
def test_a_month_spares_the_living_and_the_providers(seed):
    month = Month(seed, refusing_share=seed % 3 / 2)
    month.run()
    reached_max = max(month.reached[address] for address in month.dead)
    print(f"seed {seed}: living suppressed {month.overhang_s / HOUR_S:.1f} h after, dead reached {reached_max} times")
    assert month.overhang_s < DAY_S
    assert reached_max <= 8
    assert month.named == {"big.test"}
