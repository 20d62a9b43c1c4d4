"""Routing engines that share the smart hosts `poor` and `sound`, and read each other's advertisements at once."""

import itertools
import random
from collections import Counter

from gossip.linkstate import Snapshot
from router.decision import ACCEPTED, AttemptOutcome, ExitHop, OutcomeKind, RouteQuery
from router.engine import RoutingEngine
from router.policy import RouteRule, RouteTable
from router.reading import About, Reading, Stage
from router.settings import RouterSettings
from router.terms import Terms
from tests.support.simulation.example_meshes import CLASS, host, node_id, record

POOR = host("poor")
HEALTHY = host("sound")
DEFERRED = {"kind": OutcomeKind.MESSAGE_REFUSED, "reading": Reading(About.HOST, Stage.DOT)}
REPLY_LOST = {"kind": OutcomeKind.IN_DOUBT}


class ScoredCluster:
    """`cost` is that of `sound`, and `share` is promised to `poor`."""

    def __init__(self, count=1, *, cost=0, share=0.0, **settings):
        self.now = 10.0
        self._numbers = itertools.count()
        exits = [ExitHop(POOR, "poor", terms=Terms(share=share)), ExitHop(HEALTHY, "sound", terms=Terms(cost=cost))]
        self.nodes = [
            RoutingEngine(
                node_id=node_id(number),
                node_name=f"r{number}",
                table=RouteTable([RouteRule(CLASS, ("*",), ("poor", "sound"))]),
                exits=exits,
                settings=RouterSettings(**settings),
                rng=random.Random(1),
                now=0.0,
            )
            for number in range(1, count + 1)
        ]

    def wait(self, seconds=1):
        """Let time pass, and let the nodes gossip."""
        self.now += seconds
        for node in self.nodes:
            node.on_timer(self.now)
        records = (record(number, node.links(self.now), no_transit=True) for number, node in enumerate(self.nodes, 1))
        snapshot = Snapshot("root", tuple(records))
        for node in self.nodes:
            node.apply(snapshot, self.now)

    def attempt(self, index=0, hop=POOR, hint=None, **outcome):
        """Let a node offer a new message to a host, which accepts it unless `outcome` says otherwise."""
        usual = {"kind": ACCEPTED, "latency_s": 0.2, "message": f"m{next(self._numbers)}", "domain": "example.org"}
        self.nodes[index].begin(hop, CLASS, self.now, hint=hint)
        self.nodes[index].record(AttemptOutcome(hop, began=self.now, **usual | outcome), CLASS, self.now)

    def meet(self, failure, indexes=(0,), *, hop=POOR, one_in=5, count=50):
        """Let each of some nodes offer `count` messages to a host, of which one in `one_in` meets a failure."""
        for index, number in itertools.product(indexes, range(count)):
            self.attempt(index, hop, **failure if number % one_in == 1 else {})
        self.wait()
        self.wait()

    def send(self, count, index=0, **query):
        """Route a message each second. Both hosts accept it. Return how many messages each host has got."""
        counts = Counter()
        for _ in range(count):
            pick = self.nodes[index].pick(RouteQuery(CLASS, **query), self.now)
            self.attempt(index, pick.hop, pick.hint)
            counts[pick.hop] += 1
            self.wait()
        return counts

    def show(self, index=0):
        """Return the row of `poor` in the routing table of a node."""
        return next(
            row for row in self.nodes[index].dry_runs.row(CLASS, self.now).decision.candidates if row.hop == POOR
        )
