"""How much of a provider's limits the relays use, and how often it refuses them: the real code in virtual time.

    python3 deploy/run.py bench limits [--seeds 3] [--only WORD ...] [--hour 3 12]

Each row has a simulated host with strict rolling limits, and one or three relays with more mail than it takes. The
limits are either set in the relays' configuration or have to be learned. `--only` selects the rows whose names have all
the words. `--hour` instead runs an hour of overload at an unknown limit, with each of these numbers of relays.
That takes about two minutes for each relay.

Whole simulated relays need many minutes for a virtual day. So the rows with a daily quota run the relays' routing
engines without their queues, unless `--whole` is given.
"""

from __future__ import annotations

import argparse
import itertools
import random
import statistics
import string
import sys
import time
from bisect import bisect_left
from dataclasses import dataclass

from gossip.linkstate import NodeId, NodeInfo, NodeRecord, Snapshot
from router.decision import AttemptOutcome, ExitHop, Hop, OutcomeKind, RouteQuery
from router.engine import RoutingEngine
from router.limits.limit import parse_limit
from router.policy import RoutePolicy, RouteRule, RouteTable
from router.reading import About, Reading, Stage
from router.settings import RouterSettings
from smtp_edge.simulation import Mesh
from tests.bench.lab.bars import Row, bar, exit_code, show
from tests.support.simulation.example_meshes import pick_hop

USED_SET, USED_LEARNED, REFUSED_SET = 0.9, 0.75, 0.01
"""The bars. The host refuses every message beyond a limit, so few refusals also mean that it was hardly exceeded."""
SURPLUS = 1.2
BUSY_STEP_S, IDLE_STEP_S = 0.5, 7.0
"""The steps of time for engines without queues, while mail flows and while it does not. Transactions take one step."""


@dataclass(frozen=True)
class Provider:
    """A host's limits, for how long mail is sent to it, and how many messages it allows in that time."""

    limit: str
    connections: int
    seconds: float
    allowed: int
    submitted_mps: float = 100.0


HOUR = Provider("14/second", 0, 3600, 14 * 3600, submitted_mps=14 * SURPLUS)
USED_HOUR, REFUSED_HOUR = 0.9, 0.03
PROVIDERS = (
    Provider("14/second", 0, 120, 14 * 120),
    Provider("30/minute", 3, 1800, 30 * 30),
    Provider("2000/day", 0, 26 * 3600, 2 * 2000),
)


def run_relays(provider: Provider, relays: int, seed: int, *, known: bool) -> tuple[list[float], int]:
    """Run whole relays, and return when the host accepted each message, and how many it refused."""
    with Mesh(seed=seed, sample_s=0) as mesh:
        mesh.host(
            "provider",
            reply_delay_s=0.3,
            limits=[provider.limit] if known else [],
            hidden_limits=[] if known else [provider.limit],
            hidden_connections_max=provider.connections,
            connections_max=provider.connections // relays if known and provider.connections else 50,
        )
        for name in string.ascii_lowercase[:relays]:
            mesh.relay(name, ["provider"])
            mesh.way(name, "provider", latency_s=0.02)
            mesh.load(name, provider.submitted_mps / relays, until=SURPLUS * provider.allowed / provider.submitted_mps)
        mesh.run(provider.seconds)
        assert not mesh.lost
        assert not mesh.bounced
        return mesh.ledger.by_host["provider"], mesh.throttled("provider")


def run_engines(provider: Provider, relays: int, seed: int, *, known: bool) -> tuple[list[float], int]:
    """Run routing engines that always have mail and that hear of each other one step late. See `run_relays`."""
    limit, hop, rng = parse_limit(provider.limit), Hop.parse("host:provider"), random.Random(seed)
    table = RouteTable([RouteRule("out", ("*",), (hop.name,), RoutePolicy(transit=False))])
    exits = [ExitHop(hop, hop.name, window_max=50, limits=(limit,) * known)]
    engines = {
        node: RoutingEngine(
            node_id=node, node_name=node, table=table, exits=exits, settings=RouterSettings(), rng=rng, now=0
        )
        for node in (NodeId(f"{number:032x}") for number in range(relays))
    }
    taken, refused, now = list[float](), 0, 0.0
    under_way: list[tuple[RoutingEngine, AttemptOutcome]] = []
    while now < provider.seconds:
        nodes = tuple(
            NodeRecord(node, NodeInfo(node, "", ""), it.links(now), it.load(now)) for node, it in engines.items()
        )
        now += (BUSY_STEP_S if not taken or now - taken[-1] < 60 else IDLE_STEP_S) * rng.uniform(0.9, 1.1)
        while under_way:
            engine, outcome = under_way.pop(0)
            engine.record(outcome, "out", now)
        for engine in engines.values():
            engine.apply(Snapshot("", nodes), now)
            engine.on_timer(now)
            while pick_hop(engine, RouteQuery("out"), now) == hop:
                engine.begin(hop, "out", now)
                if len(taken) - bisect_left(taken, now - limit.period_s) < limit.count:
                    taken.append(now)
                    outcome = AttemptOutcome(hop, OutcomeKind.ACCEPTED, now, BUSY_STEP_S)
                else:
                    refused += 1
                    outcome = AttemptOutcome(
                        hop, OutcomeKind.MESSAGE_REFUSED, now, reading=Reading(About.RATE, Stage.MAIL)
                    )
                under_way.append((engine, outcome))
    return taken, refused


def measure(provider: Provider, relays: int, seed: int, *, known: bool, whole: bool) -> tuple[float, float]:
    """Return the share of the allowance that was used, and the refusals for each accepted message."""
    run = run_engines if parse_limit(provider.limit).is_quota and not whole else run_relays
    times, refused = run(provider, relays, seed, known=known)
    return len(times) / provider.allowed, refused / len(times)


def main() -> int:
    """Print the median of each row."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--only", nargs="*", default=[])
    parser.add_argument("--whole", action="store_true")
    parser.add_argument("--hour", type=int, nargs="+", default=[], metavar="RELAYS")
    options, rows = parser.parse_args(), list[Row]()
    for provider, known, relays in itertools.product(PROVIDERS, (True, False), (1, 3)):
        name = f"{provider.limit}, {'set' if known else 'learned'}, {'one relay' if relays == 1 else 'three relays'}"
        if options.hour or not all(word in name for word in options.only):
            continue
        began = time.process_time()
        runs = [
            measure(provider, relays, seed, known=known, whole=options.whole) for seed in range(1, options.seeds + 1)
        ]
        used, refused = map(statistics.median, zip(*runs, strict=True))
        wanted = f"{USED_SET} used, {REFUSED_SET:.0%} refused" if known else f"{USED_LEARNED} used"
        measured, met = f"{used:.3f} used, {refused:.1%} refused", used >= USED_LEARNED
        if known:
            met = used >= USED_SET and refused <= REFUSED_SET
        rows.append(bar(name, wanted, measured, met=met))
        print(f"{name}: {measured} ({time.process_time() - began:.0f} s)", file=sys.stderr, flush=True)
    for relays in options.hour:
        used, refused = measure(HOUR, relays, seed=1, known=False, whole=True)
        wanted, measured = f"{USED_HOUR} used, {REFUSED_HOUR:.0%} refused", f"{used:.3f} used, {refused:.1%} refused"
        rows.append(
            bar(f"an hour, {relays} relays", wanted, measured, met=used >= USED_HOUR and refused < REFUSED_HOUR)
        )
    print(show(rows))
    return exit_code(rows)


if __name__ == "__main__":
    sys.exit(main())
