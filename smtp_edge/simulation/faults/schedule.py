"""Draws random schedules of overlapping faults, such as crashes and network cuts, for a simulation.

Each schedule uses its own small subset of the kinds of faults, because a kind that is always present can hide the bugs
that another one would show (Groce and others, "Swarm Testing", 2012).
"""

import enum
import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from smtp_edge.simulation.topology import MeshError

KINDS_MIN = 1
"""The fewest kinds of faults that are drawn for one random schedule."""
KINDS_MAX = 3
"""The most kinds of faults that are drawn for one random schedule, before those in `OFTEN` are added."""
DURATIONS_S = ((0.02, 1.0), (1.0, 4.0), (4.0, 6.0), (6.0, 12.0), (8.0, 14.0))
"""Ranges for the duration of a fault, from too short for the relays to notice to long enough for a takeover."""
LONG_SHARE = 0.01
"""The share of random faults that last unusually long."""
LONG_S = (30.0, 40.0)
"""The range of the durations of unusually long faults.

They outlast the half minute for which relays wait for a relay that was stopped, or for a lost reply.
"""
OVERLAP_SHARE = 0.5
"""The share of random faults that hit another relay while a fault lasts, and has lasted long enough for a takeover."""
TAKEOVER_S = 4.5
"""How long a fault must have lasted for a takeover to have begun."""
RECOVERY_SHARE = 0.5
"""The share of random faults that begin just after another has ended."""
RECOVERY_EXPONENTS = (-1.7, 0.2)
"""The delay of a fault that follows another is 10 to the power of an exponent from this range: 20 ms to 1.6 s."""


class FaultKind(enum.StrEnum):
    """The kinds of random faults. tests/bench/fault_trials/custody.md describes each."""

    KILL = "kill"
    POWER_CUT = "power_cut"
    STOP = "stop"
    FREEZE = "freeze"
    EMPTY_DISK = "empty_disk"
    RESTORE = "restore"
    FULL_DISK = "full_disk"
    FAILING_DISK = "failing_disk"
    SLOW_DISK = "slow_disk"
    CUT = "cut"
    ONE_WAY_CUT = "one_way_cut"
    ISOLATE = "isolate"
    LOST_REPLIES = "lost_replies"
    HOST_DOWN = "host_down"
    CLOCK_STEP = "clock_step"
    DRAIN = "drain"
    UPGRADE = "upgrade"
    RELOAD = "reload"
    HOLD = "hold"
    REMOVE = "remove"
    MOVE = "move"
    EXPORT = "export"
    FIREWALL = "firewall"
    TO_CLASS = "to_class"
    STOP_SENDER = "stop_sender"
    REMOVE_SENDER = "remove_sender"
    RESTORE_HOLD = "restore_hold"
    LEAVE = "leave"
    FORGET = "forget"
    WORKERS = "workers"
    COPIES = "copies"
    TIERS = "tiers"
    HUNG_HOST = "hung_host"
    SLOW_HOST = "slow_host"
    HUNG_PEER = "hung_peer"
    HUNG_DISK = "hung_disk"


BETWEEN_RELAYS = frozenset({FaultKind.CUT, FaultKind.ONE_WAY_CUT, FaultKind.FIREWALL, FaultKind.MOVE, FaultKind.FORGET})
"""The kinds of faults that involve two relays."""
AT_HOSTS = frozenset({FaultKind.HOST_DOWN, FaultKind.HUNG_HOST, FaultKind.SLOW_HOST})
GRAY = (FaultKind.HUNG_HOST, FaultKind.SLOW_HOST, FaultKind.HUNG_PEER, FaultKind.HUNG_DISK)
"""The kinds of faults in which something still answers, and finishes its work late or never."""
USUAL = tuple(kind for kind in FaultKind if kind not in (FaultKind.FIREWALL, FaultKind.COPIES, FaultKind.TIERS, *GRAY))
"""The kinds of faults from which a random schedule is drawn by default.

A firewall matters only when relays also die repeatedly. `copies` and `tiers` would change what the cluster promises.
Any further kind here, such as those in `GRAY`, would change the schedule of every seed.
"""
ONE_WORKER = frozenset({FaultKind.KILL, FaultKind.FREEZE})
"""The kinds of faults that may hit a single worker. All others hit all workers of a machine."""
LASTING = (FaultKind.KILL, FaultKind.KILL, FaultKind.POWER_CUT, FaultKind.STOP, FaultKind.ISOLATE, FaultKind.CUT)
"""The kinds from which the faults are drawn that nobody heals."""
UNHEALED_S = 90.0
"""Such faults last this long beyond the end of their schedule, which is longer than any wait of a relay for another."""
RESTORES = frozenset({FaultKind.RESTORE, FaultKind.RESTORE_HOLD})
OFTEN = (
    (FaultKind.KILL, 0.6),
    (FaultKind.POWER_CUT, 0.25),
    (FaultKind.EMPTY_DISK, 0.2),
    (FaultKind.RESTORE, 0.2),
    (FaultKind.CLOCK_STEP, 0.3),
    (FaultKind.EXPORT, 0.2),
    (FaultKind.UPGRADE, 0.2),
)
"""Kinds of faults that cause or disturb takeovers, each with the probability that it is added to a schedule's kinds."""


@dataclass(frozen=True, slots=True)
class Fault:
    """One failure in a random schedule: its kind, the relay or host that it affects, its start and its duration."""

    number: int
    """The position of the fault in its schedule, counted from 1."""
    kind: FaultKind
    at: float
    for_s: float
    target: str
    """The name of the relay or smart host that the fault affects."""
    other: str = ""
    """The second relay of a fault that involves two: the far end of a network cut, or the receiver of moved mail."""
    amount_s: float = 0.0
    """The size of the fault, by its kind: a clock's jump, a backup's age, or the time for a slow commit or reply."""

    def __str__(self) -> str:
        other = f" -> {self.other}" if self.other else ""
        amount = f" ({self.amount_s:g} s)" if self.amount_s else ""
        return f"{self.kind} {self.target}{other}{amount} for {self.for_s:g} s"


def describe_schedule(faults: Iterable[Fault]) -> str:
    """Return one line for each fault, with its number and its time."""
    return "\n".join(f"  {fault.number:2}  {fault.at:7.3f} s  {fault}" for fault in faults) or "  (none)"


def parse_kinds(names: Iterable[str]) -> list[FaultKind]:
    """Return the kinds with these names. Raises MeshError for an unknown name."""
    try:
        return [FaultKind(name) for name in ([names] if isinstance(names, str) else names)]
    except ValueError as error:
        raise MeshError(f"{error}; the kinds are {', '.join(FaultKind)}") from None


def draw_faults(
    rng: random.Random,
    count: int,
    span: tuple[float, float],
    machines: Mapping[str, Sequence[str]],
    hosts: Sequence[str],
    kinds: Sequence[FaultKind] = (),
) -> list[Fault]:
    """Return `count` faults that begin within `span`, in order. Without `kinds`, a random subset of all is used.

    `machines` has the names of the workers of each relay.
    """
    relays = list(machines)
    possible = _list_possible(kinds or USUAL, machines, hosts)
    if not possible:
        raise MeshError(f"{', '.join(kinds)}: this mesh has too few relays, workers or hosts for such faults")
    if not kinds:
        possible = rng.sample(possible, rng.randint(KINDS_MIN, KINDS_MAX))
        possible += [kind for kind, share in OFTEN if rng.random() < share]
    weights = [rng.uniform(0.4, 1.0) for _ in relays]
    start, end = span
    faults: list[Fault] = []
    for _ in range(count):
        kind = rng.choice(possible)
        (relay,) = rng.choices(relays, weights)
        at = _draw_time(rng, span, faults, relay)
        for_s = _draw_duration_s(rng)
        target = _draw_target(rng, kind, relay, machines, hosts)
        if kind is FaultKind.FIREWALL and all(fault.kind is not kind for fault in faults):
            at = start  # a wrong rule stays until somebody notices it
            for_s += end - start
        other = _draw_other(rng, kind, relay, relays)
        amount_s = _draw_amount(rng, kind, at - start)
        faults.append(Fault(0, kind, round(at, 3), round(for_s, 3), target, other, round(amount_s, 3)))
    faults.sort(key=lambda fault: fault.at)
    return [replace(fault, number=number) for number, fault in enumerate(faults, 1)]


def draw_unhealed(
    rng: random.Random, count: int, span: tuple[float, float], machines: Mapping[str, Sequence[str]], first: int
) -> list[Fault]:
    """Return `count` faults that begin within `span` and outlast it by `UNHEALED_S`, numbered from `first` on."""
    _, end = span
    return [
        replace(fault, number=first + fault.number - 1, for_s=round(end + UNHEALED_S - fault.at, 3))
        for fault in draw_faults(rng, count, span, machines, (), LASTING)
    ]


def _list_possible(
    kinds: Sequence[FaultKind], machines: Mapping[str, Sequence[str]], hosts: Sequence[str]
) -> list[FaultKind]:
    """Return those of `kinds` for which the mesh has enough relays, hosts and workers."""
    impossible: set[FaultKind] = set()
    if len(machines) < 2:
        impossible |= BETWEEN_RELAYS | {FaultKind.HUNG_PEER}
    if not hosts:
        impossible |= AT_HOSTS
    if not _list_with_workers(machines):
        impossible.add(FaultKind.WORKERS)
    return [kind for kind in kinds if kind not in impossible]


def _list_with_workers(machines: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the names of the relays that have several workers."""
    return [name for name, workers in machines.items() if len(workers) > 1]


def _draw_time(rng: random.Random, span: tuple[float, float], earlier: Sequence[Fault], relay: str) -> float:
    """Return a random start time for a fault: anywhere in `span`, late in an `earlier` fault, or just after one."""
    start, end = span
    windows = [(fault.at + TAKEOVER_S, min(end, fault.at + fault.for_s)) for fault in earlier if fault.target != relay]
    windows = [(since, until) for since, until in windows if since < until]
    if windows and rng.random() < OVERLAP_SHARE:
        return rng.uniform(*rng.choice(windows))
    ends = [fault.at + fault.for_s for fault in earlier if fault.at + fault.for_s < end]
    if ends and rng.random() < RECOVERY_SHARE:
        return min(end, rng.choice(ends) + 10 ** rng.uniform(*RECOVERY_EXPONENTS))
    return rng.uniform(start, end if earlier else (start + end) / 2)  # the first fault leaves time for others after it


def _draw_duration_s(rng: random.Random) -> float:
    shortest_s, longest_s = LONG_S if rng.random() < LONG_SHARE else rng.choice(DURATIONS_S)
    return rng.uniform(shortest_s, longest_s)


def _draw_target(
    rng: random.Random, kind: FaultKind, relay: str, machines: Mapping[str, Sequence[str]], hosts: Sequence[str]
) -> str:
    """Return what a fault hits: `relay` or one of its workers, unless the kind of fault needs another target."""
    if kind in AT_HOSTS:
        return rng.choice(hosts)
    if kind is FaultKind.WORKERS:
        return rng.choice(_list_with_workers(machines))
    if kind in ONE_WORKER and len(machines[relay]) > 1:
        worker = rng.choice(machines[relay])
        return rng.choice((relay, worker))
    return relay


def _draw_other(rng: random.Random, kind: FaultKind, relay: str, relays: Sequence[str]) -> str:
    """Return the second relay of a fault at `relay`, or an empty string if that kind of fault involves only one."""
    if kind in BETWEEN_RELAYS:
        return rng.choice([name for name in relays if name != relay])
    if kind is FaultKind.EXPORT:
        return rng.choice((relay, *relays))
    return ""


def _draw_amount(rng: random.Random, kind: FaultKind, elapsed_s: float) -> float:
    """Return the `amount_s` of a fault that begins `elapsed_s` after the start of its schedule."""
    match kind:
        case FaultKind.CLOCK_STEP:
            return rng.choice((-1, 1)) * rng.choice((5, 600, 600, 7200))
        case FaultKind.RESTORE | FaultKind.RESTORE_HOLD:
            return rng.uniform(0.3, 0.9) * elapsed_s
        case FaultKind.SLOW_DISK:
            return rng.choice((0.05, 0.2, 0.6))
        case FaultKind.SLOW_HOST:
            return rng.choice((1.0, 5.0, 12.0))
        case _:
            return 0.0
