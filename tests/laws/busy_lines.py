"""Draws meshes whose lines have buffers, other people's traffic and changing bandwidths, and checks them in three ways.

    calm    Nothing fails. No reserve or backup host gets mail, no host or node counts as failed, nothing is doubled.
    fault   A line is cut, or a next hop hangs. New mail arrives again within 30 s, and nothing is lost.
    idle    An idle reserve changes no line's bytes.

All mail comes from the relay `branch`. At first it is light, so that others alone fill the lines, and then a backlog
follows. A line leaves *free* what a single message would get of it.
"""

import itertools
import math
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from router.hop_states import HopState
from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import Mesh
from smtp_edge.simulation.traffic import BYTES_PER_MBIT, OTHERS_WEIGHT
from smtp_edge.testing.faults import HangStage
from tests.bench.lab.lines.simulated import STEP_S, UploadLog
from tests.bench.lab.meshes import Way
from tests.laws.playing import FORGET_IDLE_S, SOCKET_BUFFER_BYTES

BRANCH = "branch"
RESERVE = (BRANCH, "gateway")
LAN_MBPS = 100
LIGHT_S = 40
"""The time for which there is only light mail."""
BACKLOG_S = 40
OPENING_S = 12
"""The bytes of a backlog count after this time, in which sessions open on the slowest line."""
DRAIN_MAX_S = 120
LIGHT_GAP_S = 4
LIGHT_BYTES = 3000
WAITING_S = 30
"""Clients keep so much mail waiting as the lines would need this time for, if they were free."""
MOVED_MAX_S = 30
GOOD_SHARE = 0.8
BYTES_CHANGE_MAX = 0.05
WORKING = (None, HopState.UP, HopState.SUSPECT, HopState.UNKNOWN)


class Shape(NamedTuple):
    """The relays with their exits, the next hops behind each line of the branch, and the links without such a line."""

    exits: dict[str, tuple[str, ...]]
    lines: tuple[tuple[str, ...], ...]
    lans: tuple[Way, ...] = ()
    has_reserve: bool = False


HOSTS = ("main", "backup")
SHAPES = {
    "one node": Shape({BRANCH: HOSTS}, (HOSTS,)),
    "a reserve": Shape(
        {BRANCH: (), "office": (), "gateway": HOSTS}, (("office",),), (("office", "gateway"),), has_reserve=True
    ),
    "two gateways": Shape({BRANCH: (), "east": HOSTS, "west": HOSTS}, (("east",), ("west",)), (("east", "west"),)),
}


class Period(NamedTuple):
    """The state of a line from some time on."""

    since: float
    bandwidth_mbps: float
    other_uploads: int = 0
    other_downloads: int = 0

    def __str__(self) -> str:
        others = f", {self.other_uploads} up" if self.other_uploads else ""
        others += f", {self.other_downloads} down" if self.other_downloads else ""
        return f"at {self.since:g} s {self.bandwidth_mbps:g} Mbit/s{others}"

    @property
    def free_bytes_per_s(self) -> float:
        return self.bandwidth_mbps * BYTES_PER_MBIT / (1 + OTHERS_WEIGHT * self.other_uploads)


@dataclass(frozen=True)
class WideLine:
    """A line of the branch."""

    to: tuple[str, ...]
    latency_s: float
    buffer_s: float
    forget_idle_s: float
    periods: tuple[Period, ...]

    def __str__(self) -> str:
        terms = f"latency {self.latency_s:g} s, buffer {self.buffer_s:g} s, forgets after {self.forget_idle_s:g} s"
        return f"to {' and '.join(self.to)}: {terms}; {'; '.join(map(str, self.periods))}"


@dataclass(frozen=True)
class BusyMesh:
    """What a seed has drawn."""

    seed: int
    shape_name: str
    lines: tuple[WideLine, ...]
    copies: Literal[1, "auto"]
    fault_at: int
    hang_stage: HangStage | None
    """Where the first next hop of the branch hangs in the check `fault`. With None, it is cut off."""

    @property
    def shape(self) -> Shape:
        return SHAPES[self.shape_name]

    @property
    def quiet_bytes_per_s(self) -> float:
        return sum(line.periods[0].free_bytes_per_s for line in self.lines)

    def __str__(self) -> str:
        return "\n".join([f"  {self.shape_name}, copies = {self.copies}", *(f"  {line}" for line in self.lines)])


@dataclass
class Verdict:
    """The result of one check."""

    breaches: list[str] = field(default_factory=list)
    figure: float = 0.0
    """The share of the free bytes that was carried, the seconds until mail moved, or the largest change of bytes."""
    delay_s: float = 0.0
    """The delay of the first message after a failure. Later ones may overtake it."""


def draw_mesh(seed: int) -> BusyMesh:
    """Return the mesh of a seed. The shapes take turns."""
    rng = random.Random(f"busy lines {seed}")
    name = list(SHAPES)[seed % len(SHAPES)]
    lines = tuple(_draw_line(rng, to) for to in SHAPES[name].lines)
    stage = rng.choice([None, None, None, "greeting", "ehlo", "mail", "data"])
    return BusyMesh(seed, name, lines, rng.choice([1, "auto"]), rng.randrange(15, LIGHT_S + 15), stage)


def check_calm(seed: int) -> Verdict:
    """Play a mesh without a failure. The figure is the share of the free bytes that the lines have carried."""
    drawn = draw_mesh(seed)
    with _open_mesh(drawn) as mesh:
        run = _Run(drawn, mesh)
        run.run(LIGHT_S + OPENING_S)
        before = run.count_bytes()
        spans = []
        for until in range(LIGHT_S + OPENING_S + 1, LIGHT_S + BACKLOG_S + 1):
            run.run(until)
            spans.append((until - 1, run.count_bytes() - before))
            before = run.count_bytes()
        run.drain()
        breaches = [f"{subject} at {at:.0f} s" for subject, at in run.failed.items()]
        if drawn.shape.has_reserve and (count := mesh.taken(*RESERVE)):
            breaches.append(f"{count} messages take the reserve")
        if count := len(mesh.ledger.by_host.get("backup", ())):
            breaches.append(f"{count} messages take the backup host")
        counts = {"doubled": mesh.doubled, "lost": mesh.lost, "still queued": mesh.queued}
        breaches += [f"{count} messages are {fate}" for fate, count in counts.items() if count]
        return Verdict(breaches, _compute_share(drawn, spans))


def check_fault(seed: int) -> Verdict:
    """Play a mesh with one failure. The figure is the time until a message arrives that has come after it."""
    drawn = draw_mesh(seed)
    victim = drawn.lines[0].to[0]
    with _open_mesh(drawn) as mesh:
        run = _Run(drawn, mesh)
        run.run(drawn.fault_at)
        if drawn.hang_stage is None:
            mesh.partition([BRANCH], [victim])
        else:
            mesh.hang(victim, drawn.hang_stage)
            mesh.failures_to_come.clear()  # with two gateways, no mail may meet the hang
        earlier = set(run.sizes_bytes)
        name = run.send(LIGHT_BYTES)
        while name not in mesh.ledger.arrived and mesh.now < drawn.fault_at + 2 * MOVED_MAX_S:
            run.run(mesh.now + 1)
        ledger = mesh.ledger
        arrivals = (at for other, at in ledger.arrived.items() if other not in earlier)
        moved_s = min(arrivals, default=math.inf) - drawn.fault_at
        breaches = [f"{mesh.lost} messages are lost"] if mesh.lost else []
        if moved_s > MOVED_MAX_S:
            fault = f"hangs at {drawn.hang_stage}" if drawn.hang_stage else "is cut off"
            breaches.append(f"mail moves after {moved_s:.0f} s when {victim} {fault} at {drawn.fault_at} s")
        return Verdict(breaches, moved_s, ledger.arrived.get(name, math.inf) - drawn.fault_at)


def check_idle(seed: int) -> Verdict:
    """Play the same mail with a reserve and without that link. The figure is the largest change of a line's bytes."""
    drawn = draw_mesh(seed)
    carried = []
    for has_link in (False, True):
        with _open_mesh(drawn, has_reserve=has_link) as mesh:
            run = _Run(drawn, mesh)
            for until in range(5, LIGHT_S, 10):
                run.run(until)
                run.send(round(drawn.quiet_bytes_per_s))
            run.drain()
            carried.append(run.count_bytes())
    without, with_reserve = carried
    ways = [way for way in without | with_reserve if BRANCH in way]  # on a LAN, chance decides which mail is copied
    total = sum(without[way] for way in ways)
    changes = {way: abs(with_reserve[way] - without[way]) / total for way in ways}
    changed = (way for way, change in changes.items() if change > BYTES_CHANGE_MAX)
    breaches = [f"{' -> '.join(way)} carries {with_reserve[way]} bytes in place of {without[way]}" for way in changed]
    return Verdict(breaches, max(changes.values()))


CHECKS = {"calm": check_calm, "fault": check_fault, "idle": check_idle}


def can_check(name: str, seed: int) -> bool:
    return name != "idle" or draw_mesh(seed).shape.has_reserve


def check(name: str, seed: int) -> Verdict:
    return CHECKS[name](seed)


class _Run:
    """Submits the mail of a mesh while it runs, and notes what counts as failed."""

    def __init__(self, drawn: BusyMesh, mesh: Mesh) -> None:
        self._drawn = drawn
        self._mesh = mesh
        self._rng = random.Random(f"mail {drawn.seed}")
        self._log = UploadLog(mesh)
        self.sizes_bytes: dict[str, int] = {}
        self._losses_before = len(mesh._clock.world.losses)
        self.failed: dict[str, float] = {}
        """What has counted as failed, with the first time."""

    def send(self, size_bytes: int) -> str:
        """Submit a message now, and return its name."""
        self._mesh.send(BRANCH, "reader@example.org", size_bytes=size_bytes)
        name = f"{BRANCH}-{self._mesh.ledger.offered}"
        self.sizes_bytes[name] = size_bytes
        return name

    def run(self, until: float) -> None:
        while (second := round(self._mesh.now)) < round(until):
            if second % LIGHT_GAP_S == 0:
                self.send(LIGHT_BYTES)
            if second >= LIGHT_S:
                self._keep_backlog()
            self._run_second()

    def drain(self) -> None:
        """Run without new mail until all has arrived."""
        for _ in range(DRAIN_MAX_S):
            if self._mesh.delivered == len(self.sizes_bytes) and not self._mesh.queued:
                return
            self._run_second()

    def count_bytes(self) -> Counter[Way]:
        """Return the bytes of mail and of second copies that each link has carried."""
        carried: Counter[Way] = Counter()
        for way, upload in self._log.list_uploads():
            carried[way] += upload.passed_bytes
        return carried

    def _keep_backlog(self) -> None:
        quiet_bytes_per_s = self._drawn.quiet_bytes_per_s
        arrived = self._mesh.ledger.arrived
        waiting_bytes = sum(size for name, size in self.sizes_bytes.items() if name not in arrived)
        while waiting_bytes < WAITING_S * quiet_bytes_per_s:
            size_bytes = round(self._rng.uniform(0.5, 2.5) * quiet_bytes_per_s)
            self.send(size_bytes)
            waiting_bytes += size_bytes

    def _run_second(self) -> None:
        for _ in range(round(1 / STEP_S)):
            self._mesh.run(STEP_S)
            for subject in self._list_failed():
                self.failed.setdefault(subject, self._mesh.now)

    def _list_failed(self) -> Iterator[str]:
        mesh = self._mesh
        for here, there in _list_links(self._drawn.shape):
            if (state := mesh.relays[here].edge_state(mesh._topology.hop_id(there))) not in WORKING:
                yield f"{there} is {state} for {here}"
        names = {relay.node_id: name for name, relay in mesh.relays.items()}
        for _, node, peer, _ in mesh._clock.world.losses[self._losses_before :]:
            yield f"{names[node]} loses its gossip with {names[peer]}"


def _draw_line(rng: random.Random, to: tuple[str, ...]) -> WideLine:
    usual_mbps = rng.choice([1, 1, 2, 4])
    periods = [Period(0, usual_mbps)]
    while (since := periods[-1].since + rng.randint(8, 25)) < LIGHT_S + BACKLOG_S:
        bandwidth_mbps = usual_mbps * rng.choice([0.25, 0.5, 1, 1, 1, 2])
        others = rng.choice([(0, 0), (1, 0), (1, 0), (3, 0), (0, 3)])
        periods.append(Period(since, bandwidth_mbps, *others))
    periods.append(Period(LIGHT_S + BACKLOG_S, LAN_MBPS))  # the rest of the backlog costs little time
    latency_s = rng.choice([0.005, 0.015, 0.04])
    buffer_s = rng.choice([0.1, 0.3, 0.8, 1.5])
    return WideLine(to, latency_s, buffer_s, rng.choice([FORGET_IDLE_S, math.inf]), tuple(periods))


def _list_links(shape: Shape) -> Iterator[Way]:
    """Yield the ends of all links but the reserve."""
    peers = [(BRANCH, there) for line in shape.lines for there in line if there in shape.exits]
    for here, there in (*peers, *shape.lans):
        yield from ((here, there), (there, here))
    yield from ((relay, host) for relay, hosts in shape.exits.items() for host in hosts)


def _open_mesh(drawn: BusyMesh, *, has_reserve: bool = True) -> Mesh:
    shape = drawn.shape
    queue = QueueSettings(copies=drawn.copies)
    mesh = Mesh(seed=drawn.seed, queue=queue, sample_s=0, socket_buffer_bytes=SOCKET_BUFFER_BYTES)
    mesh.host("main", reply_delay_s=0.1)
    mesh.host("backup", reply_delay_s=0.1, backup=True)
    closed = dict(itertools.permutations(RESERVE)) if shape.has_reserve and not has_reserve else {}
    for relay, exits in shape.exits.items():
        mesh.relay(relay, exits, no_direct_link=closed.get(relay, ()))
    for here, there in _list_links(shape):
        mesh.way(here, there, bandwidth_mbps=LAN_MBPS, latency_s=0.01 if there in HOSTS else 0.0005)
    if closed:
        mesh.separate(*RESERVE)
    elif shape.has_reserve:
        mesh.link(*RESERVE, backup=True)
        for here, there in itertools.permutations(RESERVE):
            mesh.way(here, there, bandwidth_mbps=4, latency_s=0.03, buffer_s=0.2)
    for line in drawn.lines:
        _declare_line(mesh, line)
    return mesh


def _declare_line(mesh: Mesh, line: WideLine) -> None:
    first, *later = line.periods
    mesh.uplink(BRANCH, first.bandwidth_mbps, to=line.to, buffer_s=line.buffer_s, forget_idle_s=line.forget_idle_s)
    for there in line.to:
        mesh.way(BRANCH, there, latency_s=line.latency_s)
        if there not in HOSTS:
            mesh.way(there, BRANCH, latency_s=line.latency_s, bandwidth_mbps=LAN_MBPS)
    for period in later:
        changes = period._asdict()
        mesh.change_line(BRANCH, to=line.to[0], at=changes.pop("since"), **changes)


def _compute_share(drawn: BusyMesh, spans: list[tuple[int, Counter[Way]]]) -> float:
    """Return the part of the free bytes that was carried, given each second with its bytes.

    Several connections get more than is free. That does not make up for another period or line.
    """
    free: Counter[tuple[WideLine, Period]] = Counter()
    carried: Counter[tuple[WideLine, Period]] = Counter()
    for (second, by_way), line in itertools.product(spans, drawn.lines):
        period = max(period for period in line.periods if period.since <= second)
        free[line, period] += round(period.free_bytes_per_s)
        carried[line, period] += sum(by_way[BRANCH, there] for there in line.to)
    return (free & carried).total() / free.total()
