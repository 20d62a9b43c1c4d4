"""Nothing fails: throughput and delay against the bound, and how steady the shares are (rows 1, 2, 3 and 12).

    python3 deploy/run.py bench routing_steady [--meshes 10]

The meshes are those of `routing_evidence`. What is measured begins after 15 s, when a mesh that knew nothing has found
its windows and capacities, and lasts 45 s. Delays are those of mail submitted until 10 s before the end; what has not
arrived by then is as late as it is old.

How steady the shares are is looked at from 75 to 120 s, when what the links and hosts carry has been seen. A share is
the part of a class' mail, of all relays together, that a relay plans to send over one of its links. What one relay
alone plans to do with the little that it has of a class changes more often, and is shown beside it.

The wave moves the load by a fifth up and down within a minute, around 0.75 of what the mesh carries, so that its crest
is the 0.9 of row 1; its clients come evenly, so that a window of 4 s has no noise in it. (On a crest of 0.96 the queues
alone, which every link needs to be that full, keep 5 % of what came in 4 s.)
"""

from __future__ import annotations

import math
import statistics
from concurrent.futures import Executor
from dataclasses import dataclass

from router.planning.plan import JointPlan as JointPlan
from smtp_edge.simulation import Mesh
from smtp_edge.simulation.strategies import STRATEGIES
from tests.bench.lab.bars import Row, bar, median_and_worst
from tests.bench.lab.figures import percentile
from tests.bench.lab.meshes import Plan, build_mesh, evidence_plan
from tests.bench.lab.runs import hush, run_meshes
from tests.bench.routing_evidence import (
    ACCURATE_S,
    OURS,
    STALE_NOISE,
    STALE_S,
    delivered_share,
    worst_window,
)

RELAYS = 9
BEGIN_S, LAST_S, END_S = 15.0, 50.0, 60.0
STEADY_LOAD, SETTLED_S, SETTLED_END_S = 0.9, 75.0, 120.0
CHURN_WINDOW_S = 10.0
LOOK_S = 1.0
"""A plan is made at most this often."""
CHANGE = 0.1
WAVE_LOAD, WAVE_SHARE, WAVE_S = 0.75, 0.2, 60.0


@dataclass(frozen=True)
class Run:
    """What is tried."""

    load: float
    stale: bool = False
    strategy: str = OURS


RUNS = {
    "0.6": Run(0.6),
    "0.9": Run(0.9),
    "1.2": Run(1.2),
    "stale": Run(0.9, stale=True),
    "p2c": Run(0.9, strategy="p2c"),
    "backpressure": Run(0.9, strategy="backpressure"),
}


@dataclass(frozen=True)
class Figures:
    """One run."""

    share: float
    p95_s: float


@dataclass(frozen=True)
class Churn:
    """Most changes of planned shares within any `CHURN_WINDOW_S`."""

    of_class: int
    of_relay: int
    """The same where all that one relay has of a class counts as 1."""


def play(plan: Plan, run: Run) -> Figures:
    """One mesh."""
    hush()
    offered = run.load * plan.capacity_mps()
    with Mesh(
        seed=plan.seed,
        strategy=STRATEGIES[run.strategy],
        gossip_delay_s=STALE_S if run.stale else ACCURATE_S,
        capacity_noise=STALE_NOISE if run.stale else 0.0,
        sample_s=0,
    ) as mesh:
        build_mesh(mesh, plan, offered)
        mesh.run(END_S)
        return Figures(
            share=delivered_share(mesh, BEGIN_S, END_S, plan.carries(offered)),
            p95_s=percentile(mesh.ledger.delays(BEGIN_S, LAST_S, mesh.now), 0.95),
        )


def play_settled(plan: Plan) -> Churn:
    """One mesh under a constant load of 0.9."""
    hush()
    with Mesh(seed=plan.seed, sample_s=0) as mesh:
        build_mesh(mesh, plan, STEADY_LOAD * plan.capacity_mps())
        mesh.run(SETTLED_S)
        shares = Shares(mesh, plan)
        while mesh.now < SETTLED_END_S - LOOK_S / 2:
            mesh.run(LOOK_S)
            shares.look()
        return Churn(most_changes(shares.of_class), most_changes(shares.of_relay))


Looks = dict[tuple[str, ...], list[dict[str, float]]]
"""What it is of -> a mapping of links to parts of 1, second by second."""


class Shares:
    """What is planned to go where, second by second."""

    def __init__(self, mesh: Mesh, plan: Plan) -> None:
        self._mesh, self._plan = mesh, plan
        self.of_class: Looks = {}
        self.of_relay: Looks = {}

    def look(self) -> None:
        """Now."""
        for class_id in self._plan.classes:
            found: dict[str, float] = {}
            for name, relay in self._mesh.relays.items():
                planned = relay.engine.planning.of_class(class_id)
                if planned is None or relay.engine.planning.plan is None:
                    continue
                shares = {"exits": planned.exits, **planned.peers}
                self.of_relay.setdefault((name, class_id), []).append(shares)
                part = _part_of_class(relay.engine.planning.plan, class_id, relay.node_id)
                found |= {f"{name} {hop}": part * share for hop, share in shares.items()}
            self.of_class.setdefault((class_id,), []).append(found)


def _part_of_class(plan: JointPlan, class_id: str, node_id: str) -> float:
    """What leaves a relay, of all that comes into the mesh."""
    demand = sum(mps for item in plan.problem.commodities if item.class_id == class_id for _, mps in item.demand)
    leaves = sum(mps for (tail, _), mps in plan.flows[class_id].items() if tail == node_id)
    return leaves / demand


def most_changes(looks: Looks) -> int:
    """Looks at which a share had changed by more than `CHANGE`, in any `CHURN_WINDOW_S`."""
    most, length = 0, int(CHURN_WINDOW_S / LOOK_S)
    for seen in looks.values():
        changes, told = [], seen[0]
        for shares in seen:
            changed = _change(told, shares) > CHANGE
            changes.append(changed)
            told = shares if changed else told
        most = max(most, *(sum(changes[start : start + length]) for start in range(len(changes))))
    return most


def _change(one: dict[str, float], other: dict[str, float]) -> float:
    return max((abs(one.get(hop, 0.0) - other.get(hop, 0.0)) for hop in {*one, *other}), default=0.0)


def play_wave(plan: Plan) -> float:
    """The worst window under a load that rises and falls, as a share of what came and could be carried."""
    hush()
    capacity = plan.capacity_mps()
    with Mesh(seed=plan.seed, sample_s=0) as mesh:
        build_mesh(mesh, plan, WAVE_LOAD * capacity, even=True, wave=_wave)
        mesh.run(BEGIN_S + WAVE_S)
        transit_s = statistics.median(mesh.ledger.delays(BEGIN_S, BEGIN_S + WAVE_S, mesh.now))
        return worst_window(mesh, BEGIN_S, BEGIN_S + WAVE_S, capacity, transit_s)


def _wave(now: float) -> float:
    return 1 + WAVE_SHARE * math.sin(2 * math.pi * now / WAVE_S)


# -- bars --------------------------------------------------------------------------------------------------------------


def bars(pool: Executor, meshes: int) -> list[Row]:
    """Rows 1, 2, 3 and 12."""
    plans = [evidence_plan(seed, RELAYS) for seed in range(1, meshes + 1)]
    runs = {name: [pool.submit(play, plan, run) for plan in plans] for name, run in RUNS.items()}
    settled = [pool.submit(play_settled, plan) for plan in plans]
    wave = [pool.submit(play_wave, plan) for plan in plans]
    found = {name: [future.result() for future in futures] for name, futures in runs.items()}
    rows = []
    for name in ("0.9", "1.2"):
        shares = [item.share for item in found[name]]
        met = statistics.median(shares) >= 0.97 and min(shares) >= 0.93
        rows.append(bar(f"1  delivered / bound, load {name}", "0.97, worst 0.93", median_and_worst(shares), met=met))
    steady = _steady_bars([future.result() for future in settled], [future.result() for future in wave])
    return rows + _delay_bars(found) + steady


def _delay_bars(found: dict[str, list[Figures]]) -> list[Row]:
    p95 = {name: statistics.median(item.p95_s for item in runs) for name, runs in found.items()}
    loss = _median_share(found["0.9"]) - _median_share(found["stale"])
    slower = p95["stale"] / p95["0.9"]
    rows = [
        bar(
            "2  gossip of 1-5 s, capacities 25 % wrong",
            "-0.02, p95 x 1.5",
            f"{-loss:+.2f}, p95 x {slower:.2f}",
            met=loss <= 0.02 and slower <= 1.5,
        )
    ]
    for text, wanted, other in (
        ("3  p95 at load 0.9 / at 0.6", 2.5, "0.6"),
        ("3  p95 / of p2c", 0.1, "p2c"),
        ("3  p95 / of plain backpressure", 0.25, "backpressure"),
    ):
        ratio = p95["0.9"] / p95[other]
        rows.append(
            bar(text, f"{wanted:g}", f"{ratio:.2f} ({p95['0.9']:.2f} s, {p95[other]:.2f} s)", met=ratio <= wanted)
        )
    return rows


def _steady_bars(settled: list[Churn], wave: list[float]) -> list[Row]:
    churn, by_relay = [item.of_class for item in settled], [item.of_relay for item in settled]
    return [
        bar(
            "12 shares of a class that change by 10 %, in 10 s (one relay's own)",
            "1",
            f"{statistics.median(churn):g}, worst {max(churn)} ({statistics.median(by_relay):g}, {max(by_relay)})",
            met=max(churn) <= 1,
        ),
        bar("12 load wave of 20 %: worst 4 s", "0.95", median_and_worst(wave), met=min(wave) >= 0.95),
    ]


def _median_share(runs: list[Figures]) -> float:
    return statistics.median(item.share for item in runs)


if __name__ == "__main__":
    run_meshes(__doc__, bars)
