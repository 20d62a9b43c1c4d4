"""Measures how much of the possible mail random clusters deliver, in virtual time.

    python3 deploy/run.py bench optimum [--seeds 1-12] [--only burst] [--routes 3] [--scale 25 --short] [--late-gossip]
                                        [--no-tiers]

Each seed is a cluster of `lab/layouts.py`, which runs several times. In the first run, clients submit a tenth more than
the cluster can deliver. A phase scores the delivered mail, divided by the most that any routing could have delivered:

    calm     nothing has failed yet
    fault    a host is dead, silent or slow, a relay without clients is dead, or a site is cut off
    healed   the fault has ended a few seconds ago

In the second run the cluster is idle, and up to three relays get a minute's work at once:

    burst    the shortest possible time for all the mail, divided by the time taken; 0 if some mail never arrives

Hosts have random costs and shares. In the third run, clients submit 30 to 70 % of what the cluster can deliver, so
that there is a choice of hosts. `--no-tiers` leaves out the costs, the shares, and this run.

    light    the delivered mail, divided by the submitted mail
    shares   the mail of the host that is furthest behind its share, divided by what it is promised and can take

The next two runs, `mesh`, repeat the first two behind a firewall. It closes most links between the relays, for gossip
too, and all relays have all hosts in their configuration. The names of these phases begin with `mesh`.

Each phase then also has a score `cost`: the cost of a message in the cheapest of the maximum flows that keep the
shares, divided by the cost that was paid. It exceeds 1 if the dear hosts got less than that flow gives them.

The run `lines` has a cluster of its own, with up to eight relays, whose links and uplinks have 1 to 20 Mbit/s. It has
no tiers, and a firewall if the seed is even. Its messages have a tenth to four times their mean size.

    lines    as `calm`, but in bytes; the optimum does not sort the mail by size, so a router can exceed it
    busy     the same with buffers of up to a second. Some lines had another bandwidth at first, and some carry other
             people's traffic. The optimum gives the mail half of a line beside an upload, which a router can exceed

The worst tenth is the mean of the lowest tenth of the seeds. Reply times vary, so a score can exceed 1 slightly. Rate
limits count in full, although relays keep a margin of 6 %. Mail is stranded if it is still queued after 45 s in which
nothing was delivered. The command exits with 1 if mail was lost, bounced or stranded.
"""

import argparse
import contextlib
import itertools
import math
import os
import random
import statistics
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace

from smtp_edge.simulation import Mesh
from tests.bench.benchmarks.routing_evidence import ACCURATE_S, STALE_NOISE, STALE_S
from tests.bench.lab.figures import table
from tests.bench.lab.layouts import INTACT, Damage, Layout, Supply, add_firewall, draw_layout, draw_layout_with_lines
from tests.bench.lab.lines.plans import count_bytes
from tests.bench.lab.lines.simulated import UploadLog
from tests.bench.lab.meshes import domain_of
from tests.bench.lab.runs import hush

OVERLOAD, LIGHT_LOADS = 1.1, (0.3, 0.7)
SUBMISSION_S = 0.5
"""The time in which clients submit a whole burst."""
STRANDED_S = 45.0
SLOW_SPEED_MAX = 0.3
SIZE_FACTORS = (0.1, 0.1, 0.4, 0.4, 1, 4)
"""The sizes in the run `lines`, as multiples of their mean."""
BUFFERS_S = (0.1, 0.3, 1.0)
GOOD_SHARE = 0.85
FAILURES = ("lost", "bounced", "stranded")


@dataclass(frozen=True, slots=True)
class Timing:
    """The start and the end of each phase, and the seconds of work in a burst."""

    calm: tuple[float, float]
    fault: tuple[float, float]
    healed: tuple[float, float]
    burst_s: float


LONG, SHORT = Timing((10, 22), (22, 38), (43, 55), 60), Timing((6, 11), (11, 19), (23, 28), 20)


@dataclass(frozen=True, slots=True)
class Trial:
    """A seed with the options of the command."""

    seed: int
    route_count: int = 1
    scale: int = 1
    timing: Timing = LONG
    late_gossip: bool = False
    tiers: bool = False
    has_firewall: bool = False

    def draw_layout(self) -> Layout:
        """Return the cluster."""
        layout = draw_layout(self.seed, self.route_count, self.scale, tiers=self.tiers)
        return add_firewall(layout, self.seed) if self.has_firewall else layout


@dataclass(frozen=True, slots=True)
class Score:
    """The share of the optimum that one seed has reached in one phase."""

    seed: int
    phase: str
    share: float
    remark: str


Result = tuple[list[Score], Counter[str]]
"""The scores of a run, and what became of its messages."""


def play_overload(trial: Trial) -> Result:
    """Overload a cluster while a fault begins and ends."""
    layout = trial.draw_layout()
    entries, full_load = _draw_load(layout, random.Random(f"overload {trial.seed}"))
    rates_mps, timing, scores = {key: OVERLOAD * mps for key, mps in full_load.items()}, trial.timing, []
    with _open_mesh(trial, layout) as mesh:
        for (relay, route), rate_mps in rates_mps.items():
            mesh.load(relay, rate_mps, domain=domain_of(route), until=timing.healed[1], even=True)
        fault, damage = _schedule_fault(mesh, trial, layout, entries)
        for phase, (since, until) in (("calm", timing.calm), ("fault", timing.fault), ("healed", timing.healed)):
            mesh.run(since - mesh.now)
            span_s, is_faulty = until - since, phase == "fault"
            supply = _count_supply(mesh, layout, rates_mps, span_s)
            in_effect = _credit_begun_mail(mesh, layout, damage, span_s) if is_faulty else INTACT
            best_mps = layout.compute_most_mail(supply, span_s, in_effect) / span_s
            delivered_mps = mesh.run(span_s).throughput_mps(since, until)
            remark = f"{layout}; {delivered_mps:.1f} of {best_mps:.1f} a second{f'; {fault}' * is_faulty}"
            scores.append(Score(trial.seed, phase, delivered_mps / best_mps if best_mps else 1.0, remark))
            if trial.tiers and delivered_mps and best_mps:
                cheapest, _ = layout.compute_cheapest(supply, span_s, in_effect)
                scores.append(_score_cost(trial, phase, layout, cheapest, mesh.rates(since, until)))
        return scores, _finish(mesh)


def play_light(trial: Trial) -> Result:
    """Give a cluster so little mail that its cheaper hosts can take most of it."""
    layout, rng = trial.draw_layout(), random.Random(f"light {trial.seed}")
    part, (entries, full_load) = rng.uniform(*LIGHT_LOADS), _draw_load(layout, rng)
    since, until = trial.timing.calm[0], trial.timing.healed[1]
    span_s, offered_mps = until - since, part * sum(full_load.values())
    with _open_mesh(trial, layout) as mesh:
        for (relay, route), mps in full_load.items():
            mesh.load(relay, part * mps, domain=domain_of(route), until=until, even=True)
        rates_mps = mesh.run(until).rates(since, until)
        cheapest, promised = layout.compute_cheapest({key: span_s * part * it for key, it in full_load.items()}, span_s)
        remark = f"{layout}; {offered_mps:.1f} a second at {' '.join(entries)}, {part:.0%} of the capacity"
        scores = [
            Score(trial.seed, "light", sum(rates_mps.values()) / offered_mps, remark),
            _score_cost(trial, "light", layout, cheapest, rates_mps),
        ]
        if kept := [(span_s * rates_mps[name] / count, name) for name, count in promised.items() if count >= 1]:
            share, name = min(kept)
            scores.append(Score(trial.seed, "shares", min(1.0, share), f"{name} is promised {promised[name]:.0f}"))
        return scores, _finish(mesh)


def play_burst(trial: Trial) -> Result:
    """Give an idle cluster a burst, which has equal parts for each route at each of its relays."""
    layout, rng = trial.draw_layout(), random.Random(f"burst {trial.seed}")
    entries = rng.sample(list(layout.sites), min(len(layout.sites) - 1, rng.choices((1, 2, 3), (3, 1, 1))[0]))
    full_load = layout.compute_full_load(dict.fromkeys(itertools.product(entries, layout.routes), 1.0))
    burst = {key: math.ceil(trial.timing.burst_s * mps) for key, mps in full_load.items()}
    with _open_mesh(trial, layout) as mesh:
        for (relay, route), count in burst.items():
            for number in range(count):
                mesh.send(relay, [f"reader@{domain_of(route)}"], at=number / count * SUBMISSION_S)
        counts = _finish(mesh.run(SUBMISSION_S))
        total, best_s = sum(burst.values()), layout.compute_shortest_s(burst)
        taken_s = max(mesh.ledger.arrived.values(), default=math.inf)
        remark = f"{layout}; {total} messages at {' '.join(entries)} in {taken_s:.1f} s, at best {best_s:.1f} s"
        scores = [Score(trial.seed, "burst", best_s / taken_s if mesh.delivered == total else 0.0, remark)]
        if trial.tiers and mesh.delivered:
            cheapest, _ = layout.compute_cheapest(burst, best_s)
            scores.append(_score_cost(trial, "burst", layout, cheapest, mesh.rates(0, mesh.now)))
        return scores, counts


def play_mesh(trial: Trial) -> Result:
    """Play the overload and the burst of a seed behind a firewall, without tiers."""
    trial = replace(trial, tiers=False, has_firewall=True)
    overload_scores, overload_counts = play_overload(trial)
    burst_scores, burst_counts = play_burst(trial)
    scores = [replace(score, phase=f"mesh {score.phase}") for score in (*overload_scores, *burst_scores)]
    return scores, overload_counts + burst_counts


def play_lines(trial: Trial) -> Result:
    """Overload a cluster that has both narrow lines and hosts with limits."""
    return _overload_lines(trial, "lines", draw_layout_with_lines(trial.seed, trial.route_count))


def play_busy(trial: Trial) -> Result:
    """Overload the cluster of `play_lines`, whose lines now have buffers, change, and carry other traffic."""
    layout = draw_layout_with_lines(trial.seed, trial.route_count)
    buffer_s = random.Random(f"buffers {trial.seed}").choice(BUFFERS_S)
    return _overload_lines(trial, "busy", replace(layout, buffer_s=buffer_s))


def _disturb_lines(mesh: Mesh, trial: Trial, layout: Layout) -> None:
    """Change some lines, so that each leaves the mail the bandwidth of the layout when the score begins to count."""
    rng = random.Random(f"busy lines {trial.seed}")
    uplinks_mbps = {(relay, ""): mbps for relay, mbps in layout.uplinks_mbps.items()}
    for (relay, to), mbps in (*uplinks_mbps.items(), *layout.links_mbps.items()):
        match rng.choice(["quiet", "quiet", "upload", "download", "change"]):
            case "upload":
                mesh.change_line(relay, to=to, bandwidth_mbps=2 * mbps, other_uploads=1)
            case "download":
                mesh.change_line(relay, to=to, other_downloads=1)
            case "change":
                mesh.change_line(relay, to=to, bandwidth_mbps=mbps * rng.choice([0.25, 4]))
                mesh.change_line(relay, to=to, bandwidth_mbps=mbps, at=trial.timing.calm[0])


def _overload_lines(trial: Trial, phase: str, layout: Layout) -> Result:
    rng = random.Random(f"overload of lines {trial.seed}")
    entries, full_load = _draw_load(layout, rng)
    since = trial.timing.calm[0]
    until = trial.timing.healed[0]
    with _open_mesh(trial, layout) as mesh:
        if layout.buffer_s:
            _disturb_lines(mesh, trial, layout)
        supply: dict[tuple[str, str], float] = dict.fromkeys(itertools.product(layout.sites, layout.routes), 0.0)
        for (relay, route), mps in full_load.items():
            for at, factor in _draw_mail(rng, OVERLOAD * mps, until):
                mesh.send(relay, f"reader@{domain_of(route)}", size_bytes=int(factor * layout.size_bytes), at=at)
                supply[relay, route] += factor if at > since else 0
        log = UploadLog(mesh)
        log.run(since)
        for name, relay in mesh.relays.items():
            for claim in relay.unfinished():
                supply[name, claim.delivery.class_id] += claim.entry.data.size_bytes / layout.size_bytes
        log.run(until - since)
        counts = _finish(mesh)
        best_bytes = layout.compute_most_mail(supply, until - since) * layout.size_bytes
        delivered_bytes = count_bytes(log.list_arrivals(), since, until)
        rates = f"{delivered_bytes * 8e-6 / (until - since):.1f} of {best_bytes * 8e-6 / (until - since):.1f} Mbit/s"
        remark = f"{layout}; mail of {layout.size_bytes // 1000} kB at {' '.join(entries)}; {rates}"
        return [Score(trial.seed, phase, delivered_bytes / best_bytes, remark)], counts


def summarize(scores: Sequence[Score], counts: Counter[str]) -> str:
    """Return the table of the phases, and a line with the totals."""
    rows = [["phase", "median", "worst tenth", "worst seeds", f"at least {GOOD_SHARE}"]]
    for phase in dict.fromkeys(score.phase for score in scores):
        ranked = sorted((score.share, score.seed) for score in scores if score.phase == phase)
        shares = [share for share, _ in ranked]
        tenth = statistics.mean(shares[: math.ceil(len(shares) / 10)])
        worst = ", ".join(f"{seed} ({share:.2f})" for share, seed in ranked[:3])
        good = f"{sum(share >= GOOD_SHARE for share in shares)} of {len(shares)}"
        rows.append([phase, f"{statistics.median(shares):.2f}", f"{tenth:.2f}", worst, good])
    return f"{table(rows)}\n{_describe(counts)}"


def parse_seeds(text: str) -> range:
    """Parse `7` or `1-12`. Raises ArgumentTypeError."""
    first, _, last = text.partition("-")
    if not (first.isdigit() and (last or first).isdigit() and int(first) <= int(last or first)):
        raise argparse.ArgumentTypeError("expected a seed like 7, or a range like 1-12")
    return range(int(first), int(last or first) + 1)


def main() -> int:
    """Play the seeds, print each score and a summary, and return the exit code."""
    plays = {
        "overload": play_overload,
        "burst": play_burst,
        "light": play_light,
        "mesh": play_mesh,
        "lines": play_lines,
        "busy": play_busy,
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=parse_seeds, default="1-12", help="one seed, or FIRST-LAST")
    parser.add_argument("--only", choices=list(plays), help="leave the other runs out")
    parser.add_argument("--routes", type=int, default=1, choices=range(1, 21), metavar="N", help="they share the hosts")
    parser.add_argument(
        "--scale", type=int, default=1, choices=range(1, 51), metavar="N", help="hosts are N times as fast"
    )
    parser.add_argument("--short", action="store_true", help="phases of 5 to 8 s, and a burst of 20 s")
    parser.add_argument("--late-gossip", action="store_true", help="gossip takes 1 to 5 s and misstates capacities")
    parser.add_argument("--no-tiers", action="store_true", help="all hosts have the same cost, and no share")
    parser.add_argument("--processes", type=int, default=os.cpu_count())
    arguments = parser.parse_args()
    timing, tiers = SHORT if arguments.short else LONG, not arguments.no_tiers
    options = arguments.routes, arguments.scale, timing, arguments.late_gossip, tiers
    chosen = [play for name, play in plays.items() if arguments.only in (None, name) and (tiers or name != "light")]
    if not chosen:
        parser.error("the run `light` needs tiers")
    scores: list[Score] = []
    totals: Counter[str] = Counter()
    with ProcessPoolExecutor(arguments.processes, initializer=hush) as pool:
        for future in [pool.submit(play, Trial(seed, *options)) for seed in arguments.seeds for play in chosen]:
            found, counts = future.result()
            for score in found:
                print(f"seed {score.seed:<4} {score.phase:11} {score.share:.2f}  {score.remark}")
            print(f"{'':27} {_describe(counts)}", flush=True)
            scores += found
            totals.update(counts)
    print(summarize(scores, totals))
    return int(any(totals[name] for name in FAILURES))


@contextlib.contextmanager
def _open_mesh(trial: Trial, layout: Layout) -> Iterator[Mesh]:
    delay_s, noise = (STALE_S, STALE_NOISE) if trial.late_gossip else (ACCURATE_S, 0.0)
    with Mesh(seed=trial.seed, gossip_delay_s=delay_s, capacity_noise=noise, sample_s=0) as mesh:
        layout.declare(mesh)
        yield mesh


def _draw_load(layout: Layout, rng: random.Random) -> tuple[list[str], Supply]:
    """Return the relays that have clients, and rates for them at which the cluster is just full."""
    entries = rng.sample(list(layout.sites), rng.randint(1, min(4, len(layout.sites))))
    weights = {key: rng.uniform(1, 4) for key in itertools.product(entries, layout.routes)}
    return entries, layout.compute_full_load(weights)


def _draw_mail(rng: random.Random, rate_mps: float, until: float) -> Iterator[tuple[float, float]]:
    """Yield the time and the size factor of each message, so that the bytes come evenly."""
    at = 0.0
    while True:
        for factor in rng.sample(SIZE_FACTORS, len(SIZE_FACTORS)):
            if at >= until:
                return
            yield at, factor
            at += factor / rate_mps


def _score_cost(trial: Trial, phase: str, layout: Layout, cheapest: float, rates_mps: Mapping[str, float]) -> Score:
    """Compare the mean cost of the messages that the hosts got with the `cheapest` one."""
    hosts = layout.hosts.items()
    paid = sum(host.cost * rates_mps[name] for name, host in hosts) / sum(rates_mps.values())
    uses = ", ".join(f"{name} at {it.cost}: {rates_mps[name]:.1f} of {it.most_mps:.1f}" for name, it in hosts)
    return Score(trial.seed, f"{phase} cost", cheapest / paid, f"{paid:.2f} a message, at best {cheapest:.2f}; {uses}")


def _schedule_fault(mesh: Mesh, trial: Trial, layout: Layout, entries: Sequence[str]) -> tuple[str, Damage]:
    """Draw a fault, let it last for its phase, and return its description and its effect."""
    rng, (since, until) = random.Random(f"fault {trial.seed}"), trial.timing.fault
    first_site = {relay for relay, site in layout.sites.items() if site == 0}
    others, hosts = sorted(layout.sites.keys() - first_site), list(layout.hosts)
    victims = {
        "dead host": hosts,
        "silent host": hosts,
        "slow host": hosts,
        "dead relay": [relay for relay in layout.sites if relay not in entries],
        "cut off site": ["0"] if others else [],
    }
    kind = rng.choice([kind for kind, names in victims.items() if names])
    victim = rng.choice(victims[kind])
    if kind == "slow host":
        capacity_mps = layout.hosts[victim].capacity_mps
        left_mps = min(SLOW_SPEED_MAX * capacity_mps, trial.scale)
        mesh.degrade(victim, speed=left_mps / capacity_mps, error_rate=0, at=since)
        mesh.degrade(victim, speed=1, error_rate=0, at=until)
        damage = Damage(hosts_mps={victim: left_mps})
    elif kind == "cut off site":
        mesh.partition(sorted(first_site), others, at=since)
        mesh.heal(at=until)
        damage = Damage({way for way in layout.links_s if len(first_site.intersection(way)) == 1})
    else:
        (mesh.silence if kind == "silent host" else mesh.kill)(victim, at=since)
        mesh.restart(victim, at=until)
        damage = Damage({way for way in itertools.permutations([*layout.sites, *hosts], 2) if victim in way})
    return f"{kind} {victim}", damage


def _count_supply(mesh: Mesh, layout: Layout, rates_mps: Supply, span_s: float) -> Supply:
    """Return the mail that is queued now, plus what clients will submit within `span_s`."""
    queued = Counter(
        (name, claim.delivery.class_id) for name, relay in mesh.relays.items() for claim in relay.unfinished()
    )
    return {key: queued[key] + span_s * rates_mps.get(key, 0) for key in itertools.product(layout.sites, layout.routes)}


def _credit_begun_mail(mesh: Mesh, layout: Layout, damage: Damage, span_s: float) -> Damage:
    """Add the open transactions to the capacity of slow hosts, because the simulator ends them at the earlier speed."""
    hosts_mps = {
        name: left_mps + sum(mesh.inflight(relay, name) for relay in layout.hosts[name].latencies_s) / span_s
        for name, left_mps in damage.hosts_mps.items()
    }
    return replace(damage, hosts_mps=hosts_mps)


def _finish(mesh: Mesh) -> Counter[str]:
    """Run until the queues are empty or their mail is stranded, and count what became of the messages."""
    began = mesh.now
    mesh.run(1)  # mail in cut-through is in no queue
    while mesh.queued and mesh.now < max([began, *mesh.ledger.arrived.values()]) + STRANDED_S:
        mesh.run(1)
    return Counter(
        accepted=mesh.accepted,
        lost=mesh.lost,
        bounced=mesh.bounced,
        stranded=mesh.queued,
        doubled=mesh.doubled,
        transfers=mesh.ledger.transfers,
    )


def _describe(counts: Counter[str]) -> str:
    fates = ", ".join(f"{name} {counts[name]}" for name in ("accepted", *FAILURES, "doubled"))
    return f"{fates}; {counts['transfers'] / counts['accepted']:.2f} transfers a message"


if __name__ == "__main__":
    sys.exit(main())
