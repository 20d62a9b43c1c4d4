"""A cluster, its features, its mail and the kinds of its faults, all chosen by a seed.

One host is the exit of a single relay, so that mail is transferred. Most recipients are deferred for a while, so that
mail waits and leaves at every fault, and a few bounce. A message has up to three recipients in different classes.

`EXTREMES` come from a random stream of their own. They bring within a run of seconds what otherwise needs days, or
thousands of messages, or megabytes.
"""

import itertools
import math
import random
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from msgspec.structs import replace

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.simulation.faults.schedule import GRAY, UNHEALED_S, USUAL
from smtp_edge.simulation.search import Experiment, Trial
from tests.support.simulation.constants import patch_constant

DURATION_S = 20.0
FAULTS_MIN, FAULTS_MAX, THEME_FAULTS_MAX = 3, 9, 6
"""With many faults of a few kinds, too few relays are left for a takeover."""
MESSAGES = 20
BURST = 30
"""The messages that some seeds get at once. They are more than a keeper may send again."""
GONE = HostReply(550, recipient="gone*")
NEVER = HostReply(450, recipient="never*", status="4.2.2")
DEFERRED = {"soon": 0.25, "then": 0.55, "late": 1.0}
"""The mailboxes that hosts defer, each with the part of the run for which they do so."""
MAILBOXES, WEIGHTS = ("user", *DEFERRED, "gone"), (37, 18, 17, 25, 3)
INLINE_BYTES_MAX = 4000
FEATURES = {
    "copies": 0.7,
    "alone": 0.1,
    "defer": 0.35,
    "workers": 0.25,
    "zones": 0.3,
    "limits": 0.35,
    "events": 0.3,
    "tags": 0.25,
    "tls": 0.25,
    "transit": 0.2,
    "priorities": 0.3,
    "lossy": 0.25,
    "burst": 0.1,
}
"""The share of the seeds that have each feature."""
COMMAND = "python3 deploy/run.py bench custody"
TIERS_FROM = 100_000
"""The seeds from this one on also have tiers and shares. Tests rely on what some lower seeds draw."""
GRAY_FROM = 1_000_000
"""The seeds from this one on also have hosts, peers and disks that hang."""
UNHEALED_FROM = 2_000_000
"""The seeds from this one on also have unhealed faults, mail that comes meanwhile, and one to three workers."""
PROVIDERS_FROM = 3_000_000
"""The seeds from this one on may have hosts with rates, a host that objects to some mail, and `resend_after_s`."""
AUTO_FROM = 4_000_000
"""The seeds from this one on have `copies = "auto"`, and the faults of `AUTO_THEMES` in turn."""
AUTO_THEMES = (
    ("isolate", "isolate", "cut", "cut", "kill"),
    ("forget", "forget", "kill", "isolate"),
    ("kill", "kill", "empty_disk", "isolate", "one_way_cut"),
    ("forget", "leave", "cut", "freeze", "stop", "restore"),
    ("workers", "forget", "isolate", "kill"),
)
OBJECTION = HostReply("554 Transaction failed: Duplicate header 'Date'.", "dot", recipient="user*1@common.test")
EXTREMES = {"expiry": 0.25, "retention": 0.35, "batches": 0.4, "large": 0.3, "power": 0.3}
"""The share of the seeds that have each extreme.

    expiry      mail expires after seconds, senders are warned of delays, and hosts defer some mail for ever
    retention   the history of a message is deleted after seconds, and a memo has room for only a few messages
    batches     a few messages fill a batch of any kind, and the dispatcher's memory
    large       half of the messages have several pieces, and often all mail, bounces and events are in spool files
    power       the power is cut in half of the places where the theme has a kill or a stop
"""
RECORDED = range(2000, 3000)
"""These seeds have no extremes, because tests rely on the exact course of their runs."""
BATCHES = (
    "control.recovery.doubtful_transfers.PAGE",
    "control.queue_commands.PAGE",
    "control.recovery.restored_queue.PAGE",
    "core.dispatch.fetch.BATCH_MAX",
    "core.dispatch.routing.drain.BATCH_MAX",
    "core.dispatch.routing.reclassify.PAGE_COUNT",
    "core.queue.cut_through.HISTORY_COUNT_MAX",
    "core.queue.sql.export.PAGE_COUNT",
    "core.queue.sql.export.STEP_COUNT_MAX",
    "core.queue.sql.writing.group_commit.BATCH_COUNT_MAX",
    "core.queue.sql.pick.DUE_MAX",
    "core.queue.sql.search.PAGE_ROWS",
    "core.queue.sql.store.STEP_COUNT_MAX",
    "features.copies.feed.PAGE_COUNT",
    "features.copies.keeper.IDS_MAX",
    "features.copies.kept_queue.STEP_COUNT",
    "features.copies.second_copies.STEP_COUNT_MAX",
    "features.events.writer.EVENTS_PER_ENTRY",
    "features.senders.exchange.PAGE_CELLS",
    "features.senders.held_mail.PAGE",
    "node.takeovers.PAGE",
)
"""The constants below `smtp_edge` that end a batch of messages."""
PIECE_BYTES = 3000
BANDWIDTHS_MBPS = (2.0, math.inf)
"""The bandwidths between relays with large mail. At the first, a piece takes as long as a real one at 700 Mbit/s."""
SIZES = {
    "core.queue.cut_through.LARGE_BYTES": PIECE_BYTES,
    "core.queue.sql.writing.bulk_rows.SMALL_BYTES": PIECE_BYTES,
    "features.copies.batch_budget.BYTES_MIN": PIECE_BYTES // 5,
    "features.copies.batch_budget.TRANSFER_S": 0.005,
    "features.copies.capture.PAGE_BYTES": 2 * PIECE_BYTES,
    "features.copies.kept_queue.STEP_BYTES": 8 * PIECE_BYTES,
    "features.copies.parts.PART_BYTES": PIECE_BYTES,
    "features.copies.uploads.MEMORY_BYTES_MAX": 8 * PIECE_BYTES,
    "simulation.relay.KEPT_BYTES_MAX": 4 * PIECE_BYTES,
}
"""Values for the constants that decide what a large message is."""
LEAVING = ("kill", "kill", "kill", "leave", "leave", "forget"), {"copies"}
LOST_DISKS = ("kill", "kill", "empty_disk"), {"copies"}
ORDERS = (
    ("hold", "stop_sender", "stop_sender", "remove_sender", "restore", "restore_hold", "to_class", "reload"),
    {"limits"},
)
WORKERS = ("workers", "workers", "kill", "forget", "drain", "stop"), {"copies", "workers"}
BACKUPS = ("copies", "restore", "drain", "kill", "freeze", "full_disk"), {"copies"}
ONE_WAY = ("kill", "kill", "kill", "firewall"), {"copies", "alone"}
THEMES = (
    LEAVING,
    LOST_DISKS,
    ORDERS,
    ONE_WAY,
    WORKERS,
    BACKUPS,
    LEAVING,
    LOST_DISKS,
    ORDERS,
    LOST_DISKS,
    WORKERS,
    BACKUPS,
)
"""The kinds of faults and the features of the odd seeds, in turn. A free choice seldom brings these together."""
RESERVES_DIGIT = 7
"""Seeds with this fifth digit from the right, such as 70000 and 1070000, also have links that are reserves."""
DENSE = range(90_000, TIERS_FROM)
DENSE_THEMES = (
    (("kill", "power_cut"), {"copies", "batches", "large"}),
    (("kill", "empty_disk", "drain"), {"copies", "batches", "large"}),
    (("export", "export", "power_cut"), {"batches", "large"}),
    (("restore", "restore", "restore_hold"), {"batches", "retention"}),
    (("host_down", "host_down", "power_cut", "isolate"), {"expiry", "large", "events"}),
    (("stop_sender", "hold", "move", "leave", "reload", "lost_replies"), {"batches", "retention"}),
)
"""The themes of the seeds in `DENSE`, in turn. Each has an extreme together with the faults for which it matters."""


@dataclass(frozen=True, slots=True)
class Plan:
    """What a seed has chosen before its mesh is built."""

    names: str
    features: frozenset[str]
    kinds: tuple[str, ...]
    count: int
    duration_s: float
    unhealed: int = 0


def draw_plan(seed: int) -> Plan:
    """Return the relays, the features and the faults of a seed."""
    if seed >= AUTO_FROM:
        return _draw_auto_plan(seed)
    rng, theme = random.Random(f"plan {seed}"), THEMES[seed // 2 % len(THEMES)] if seed % 2 else None
    theme = DENSE_THEMES[seed % len(DENSE_THEMES)] if seed in DENSE else theme
    kinds, needed = theme or ((), set())
    features = {name for name, share in FEATURES.items() if rng.random() < share} | needed
    count = 2 if theme is ONE_WAY else rng.choice((3, 3, 3, 4) if theme else (2, 2, 2, 3, 3, 3, 3, 3, 4))
    count = min(count, 3) if "workers" in features else count  # the time of a run grows with its processes
    duration_s = 2 * DURATION_S if theme is ONE_WAY else DURATION_S  # two takeovers in a row need more time
    faults = rng.randint(FAULTS_MIN, THEME_FAULTS_MAX if theme else FAULTS_MAX)
    if seed >= TIERS_FROM:
        features, kinds = features | {"tiers"}, kinds and (*kinds, "tiers")
    if seed >= GRAY_FROM:
        kinds = (*(kinds or ("kill", *rng.sample(USUAL, 2))), *rng.choices(GRAY, k=3))
    extremes = random.Random(f"extremes {seed}")
    features |= {name for name, share in EXTREMES.items() if extremes.random() < share and seed not in RECORDED}
    if "power" in features:
        kinds = tuple(extremes.choice((kind, "power_cut")) if kind in ("kill", "stop") else kind for kind in kinds)
    if theme is None:  # a free choice of faults may set a clock, which would delete all history at once
        features.discard("retention")
    if seed < UNHEALED_FROM:
        return Plan("abcde"[:count], frozenset(features), kinds, faults, duration_s)
    features |= {"copies", "workers"} | ({"alone"} if rng.random() < 0.2 else set())
    if seed >= PROVIDERS_FROM:
        features |= {name for name in ("rates", "objections", "resends") if rng.random() < 0.5}
    return Plan("abc"[:count], frozenset(features), kinds, faults // 2, duration_s, unhealed=rng.choice((1, 1, 2)))


def _draw_auto_plan(seed: int) -> Plan:
    rng, kinds = random.Random(f"auto plan {seed}"), AUTO_THEMES[seed % len(AUTO_THEMES)]
    features = {name for name, share in FEATURES.items() if rng.random() < share} - {"alone", "defer"}
    features |= {"copies", "auto"} | ({"workers"} if "workers" in kinds else set())
    count = rng.choice((2, 3, 3, 3, 4) if "workers" in features else (2, 3, 3, 3, 3, 4, 5))
    faults = rng.randint(FAULTS_MIN, FAULTS_MAX)
    return Plan(
        "abcde"[:count], frozenset(features), kinds, faults, 1.5 * DURATION_S, unhealed=rng.choice((0, 0, 1, 2))
    )


def build_mesh(seed: int, *, logs: bool = False) -> Mesh:
    """Return the mesh of a seed, with its mail."""
    rng, plan = random.Random(f"mesh {seed}"), draw_plan(seed)
    has, extremes = plan.features.__contains__, random.Random(f"extreme mesh {seed}")
    queue = QueueSettings(
        copies="auto" if has("auto") else 2 if has("copies") else 1,
        copies_takeover="alone" if has("alone") else "majority",
        copies_missing="defer" if has("defer") else "accept",
        copies_zone=rng.choice(("other", "same")),
        cut_through=rng.random() < 0.8,
        inline_bytes_max=INLINE_BYTES_MAX,
        in_doubt_hold_s=rng.choice((0.0, 2.0, 30.0, 30.0)),
        retry_first_s=3.0,
        retry_max_s=6.0,
        connect_timeout_s=1.0,
        attempt_timeout_s=rng.choice((3.0, 30.0)),
        final_timeout_s=3.0,  # so the same as attempt_timeout_s
        free_bytes_min=0,
    )
    delay_s, commit_s = (0.001, rng.choice((0.001, 0.03))), rng.choice((0.002, 0.01, 0.04))
    if has("batches") or has("large"):  # the audit's times do not allow for a slow disk with so many small steps
        commit_s = min(commit_s, 0.01)
    mesh = Mesh(
        seed=seed,
        queue=_make_extreme(queue, plan, extremes),
        sample_s=0,
        logs=logs,
        gossip_delay_s=delay_s,
        commit_s=commit_s,
        delivery_events=has("events"),
        bandwidth_mbps=random.Random(f"bandwidth {seed}").choice(BANDWIDTHS_MBPS) if has("large") else math.inf,
    )
    domains = _declare_cluster(mesh, plan, rng)
    if seed // 10_000 % 10 == RESERVES_DIGIT:
        _declare_reserves(mesh, plan, random.Random(f"reserves {seed}"))
    if has("limits"):
        limit = rng.choice(("3/day", "6/day", "8 recipients/day"))
        mesh.sender_limit(limit, by="user", action=rng.choice(("defer", "refuse", "hold")))
    _plan_mail(mesh, plan, domains, rng, extremes, late=rng.random() < 0.15)
    return mesh


def _make_extreme(queue: QueueSettings, plan: Plan, rng: random.Random) -> QueueSettings:
    if "expiry" in plan.features:
        queue = replace(queue, lifetime_s=rng.choice((6.0, 10.0, 16.0)), delay_notice_s=rng.choice((0.0, 3.0)))
    if "retention" in plan.features:  # the history has to outlast a doubt, to reveal a repeated transfer
        queue = replace(queue, history_s=8.0, in_doubt_hold_s=min(2.0, queue.in_doubt_hold_s))
    if "batches" in plan.features and rng.choice((True, False)):
        queue = replace(queue, active_max=12)
    if "large" in plan.features:
        queue = replace(queue, inline_bytes_max=rng.choice((0, INLINE_BYTES_MAX, 3 * PIECE_BYTES)))
    return queue


def draw_constants(seed: int) -> dict[str, float]:
    """Return the values that a seed gives to constants below `smtp_edge`."""
    has, rng = draw_plan(seed).features.__contains__, random.Random(f"constants {seed}")
    constants: dict[str, float] = {} if seed in RECORDED else {"node.node.PRUNE_S": 5.0}
    if has("auto"):  # so that copies end while a forgotten machine is away
        constants["features.copies.layout.UNFIT_S"] = rng.choice((0.0, 2.0))
    if has("retention"):
        constants["core.queue.sql.queue_memo.MESSAGES_BYTES_MAX"] = 40
    if has("batches"):
        constants |= {name: rng.choice((2, 3, 5)) for name in BATCHES}  # with equal sizes, no batch would split another
        constants["core.queue.sql.schema.rows.ROWS_TOGETHER"] = rng.choice((1, 2))
    return constants | SIZES if has("large") else constants


def _declare_cluster(mesh: Mesh, plan: Plan, rng: random.Random) -> list[str]:
    """Declare the hosts, relays and routes, and return the domains that have routes."""
    names, has = plan.names, plan.features.__contains__
    rare, common = rng.choice(names), rng.sample(names, max(rng.randint(1, len(names)) for _ in range(2)))
    untagged = rng.choice([name for name in names if name != rare])
    edge = rng.choice([name for name in names if name not in (rare, common[0])] or [""]) if has("transit") else ""
    large = rng.choice(names) if has("workers") else ""
    workers = {large: rng.choice((2, 3)), rng.choice(names): 2} if plan.unhealed else {large: 2}
    for host, tags, tls in (("common", (), "opportunistic"), ("rare", ("eu",), "encrypted")):
        keys = _draw_tier(rng) if has("tiers") else {}
        if has("rates"):
            keys["limits"] = [rng.choice(("2/second", "5/second"))]
        objections = [OBJECTION] if has("objections") and host == "common" else []
        mesh.host(host, reply_delay_s=rng.choice((0.0, 0.0, 0.3)), tags=tags, tls=tls, **keys)  # type: ignore[arg-type]
        for part in (0, *DEFERRED.values()):
            later = [HostReply(450, recipient=f"{box}*", status="4.2.1") for box in DEFERRED if DEFERRED[box] > part]
            mesh.answer(host, GONE, NEVER, *objections, *later, at=part * plan.duration_s)
    for name in names:
        mesh.relay(
            name,
            exits=["rare"] * (name == rare) + ["common"] * (name in common),
            tags=["eu"] * (name != untagged),
            workers=workers.get(name, 1),
            zone=rng.choice(("north", "south")) if has("zones") else "default",
            transit=name != edge,
        )
    mesh.route("rare", ["rare.test"], via=["rare"], priority="high" if has("priorities") else None)
    if has("tags"):
        mesh.route("tags", ["tags.test"], require_tags=["eu"])
    if has("tls"):  # the other relays would send such mail by the default route
        mesh.route("tls", ["tls.test"], tls_min="encrypted", relays=sorted({rare, rng.choice(names)}))
    via, after_s = (["common", "rare"], rng.choice((0, 3, 30))) if has("tiers") else (["common"], 3)
    resend = {"resend_after_s": 5} if has("resends") else {}
    mesh.route("default", via=via, priority="low" if has("priorities") else None, overflow_after_s=after_s, **resend)
    for here, there in itertools.permutations(names, 2) if has("lossy") else ():
        mesh.way(here, there, lost_replies=0.3)
    return ["rare", "common", *filter(has, ("tags", "tls"))]


def _declare_reserves(mesh: Mesh, plan: Plan, rng: random.Random) -> None:
    pairs = list(itertools.combinations(plan.names, 2))
    for one, other in rng.sample(pairs, rng.randint(1, max(1, len(pairs) // 2))):
        mesh.link(one, other, backup=True)


def _draw_tier(rng: random.Random) -> dict[str, Any]:
    """Return keys of a host. With one connection, the host is soon busy enough for mail to overflow."""
    cost, share = rng.choice((0, 0, 5, 10, 100)), rng.choice((0, 0, 0.05, 0.5))
    return {"cost": cost, "share": share, "connections_max": rng.choice((1, None))}


def _plan_mail(
    mesh: Mesh, plan: Plan, domains: list[str], rng: random.Random, extremes: random.Random, *, late: bool
) -> None:
    """Plan the messages. With `late`, the first faults meet empty queues."""
    count = rng.choice((rng.randint(1, len(plan.names)), len(plan.names)))
    entries, numbers = rng.sample(plan.names, count), itertools.count()
    for _ in range(MESSAGES):
        mailboxes = rng.choices(MAILBOXES, WEIGHTS, k=rng.choice((1, 1, 2, 3)))
        if "expiry" in plan.features and extremes.random() < 0.15:
            mailboxes[0] = "never"
        is_large = "large" in plan.features and extremes.random() < 0.5
        size_bytes = extremes.randrange(PIECE_BYTES, 6 * PIECE_BYTES) if is_large else 0
        to = [f"{box}{next(numbers)}@{rng.choice(domains)}.test" for box in mailboxes]
        mesh.send(
            rng.choice(entries),
            to,
            size_bytes=2 * INLINE_BYTES_MAX if rng.random() < 0.05 else size_bytes,
            at=rng.uniform(0.5, 0.9) * DURATION_S if late else rng.uniform(0, DURATION_S) * rng.choice((1, 0.1)),
            user="ann" if rng.random() < 0.5 else "",
            fallback=rng.sample(plan.names, rng.randint(0, 1)),
        )
    mesh.send(plan.names[0], ["first@common.test"], at=0)  # all other mail may come while its relays are down
    at = rng.uniform(0, DURATION_S / 4)
    for _ in range(BURST if "burst" in plan.features else 0):
        mesh.send(entries[0], [f"then{next(numbers)}@common.test"], at=at)
    for name in plan.names if plan.unhealed else ():
        mesh.send(name, [f"user{next(numbers)}@common.test"], at=plan.duration_s + UNHEALED_S / 2)


@dataclass(frozen=True, slots=True)
class ScaledExperiment(Experiment):
    """An experiment during whose runs some constants below `smtp_edge` have other values."""

    constants: Mapping[str, float] = field(default_factory=dict)

    def run(self, only: Collection[int] | None = None, show: Callable[[Mesh], None] | None = None) -> Trial:
        with ExitStack() as stack:
            for name, value in self.constants.items():
                stack.enter_context(patch_constant(name, value))
            return Experiment.run(self, only, show)


def plan_experiment(seed: int, *, logs: bool = False) -> Experiment:
    """Return the experiment of a seed."""
    plan, build = draw_plan(seed), partial(build_mesh, seed, logs=logs)
    return ScaledExperiment(build, plan.count, plan.duration_s, plan.kinds, plan.unhealed, draw_constants(seed))
