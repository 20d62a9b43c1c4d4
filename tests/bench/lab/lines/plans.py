"""Draws the meshes of `bench lines`, and turns what was observed in one of them into figures."""

import itertools
import math
import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import networkx as nx

from tests.bench.lab.meshes import Way

BRANCH = "branch"
INTERNET = "internet"
"""The machine that has the providers. It is no node."""
LAYOUTS = {
    "detour": "branch-office office-gw1 branch-gw1 gw1-internet",
    "two gateways": "branch-gw1 branch-gw2 gw1-internet gw2-internet",
    "own uplink": "branch-internet branch-gw1 branch-gw2 gw1-internet gw2-internet",
    "behind office": "branch-office office-gw1 office-gw2 gw1-internet gw2-internet",
    "three paths": "branch-office office-gw1 branch-gw1 branch-gw2 gw1-internet gw2-internet",
}
UNEVEN = ("detour", "own uplink", "three paths")
"""The layouts whose paths differ in length."""
MIXES = ("small", "large", "mixed")
MBIT = 1_000_000
HEADER_BYTES = 66
"""The headers of Ethernet, IP and TCP in each frame."""
PAYLOAD_SHARE = 1 - HEADER_BYTES / 1514
FLOW_BITS_MIN = 6 * MBIT
DRAWS_MAX = 100_000
BACKLOG_S = 25
"""The time that the backlog needs at the maximum flow."""
LARGE_S_MAX = 1.5
"""The most that one message needs of that time. Larger ones would spend much of it in storing and forwarding."""
RAMP_S = 5
MEASURED_SHARE = 0.8
SHAPED_S = 40
"""After this time the lines become quick, so that lost mail can be told from late mail."""
LIGHT_GAP_S = 0.5
LIGHT_COUNT = int(BACKLOG_S / LIGHT_GAP_S)
LIGHT_BYTES = 2000
BACKLOG_SENDER = "news@example.org"
LIGHT_SENDER = "shop@example.org"


@dataclass(frozen=True, slots=True)
class LinePlan:
    """A mesh and its mail, as numbers."""

    layout: str
    mix: str
    lines: Mapping[Way, int]
    """The bits a second of each line, which it has in both directions."""
    hosts: Mapping[str, list[str]]
    """The nodes that reach each provider."""
    nodes: Sequence[str]
    """The nodes in the order of their ids, which some choices follow."""
    flow_bytes_per_s: float
    """The maximum flow, without the headers of the packets."""
    one_path_share: float
    """The part of the maximum flow that the widest path carries alone."""
    sizes: Sequence[int]
    """The size of each message of the backlog."""

    @property
    def directions(self) -> dict[Way, int]:
        """The bits a second of each line in each direction."""
        return {way: rate for ends, rate in self.lines.items() for way in (ends, ends[::-1])}

    def list_unlinked(self, node: str) -> list[str]:
        """Return the other nodes to which a node has no line."""
        return [other for other in self.nodes if other != node and (node, other) not in self.directions]


class Progress(NamedTuple):
    """Some bytes of a message that have reached a provider, and when they did."""

    at: float
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Observation:
    """What has happened in one run. Times count from the submission of the backlog."""

    progress: Sequence[Progress]
    """How the backlog has reached the providers. A message counts once, and only if it was completed."""
    light_delays_s: Sequence[float]
    carried_bytes: Mapping[Way, int]
    gateway_bytes: int
    """The size of the messages that the providers have got from other nodes than the branch."""
    lost: int
    doubled: int
    starved_share: float = 0.0
    """The largest part of the time for which one node has waited for a CPU."""

    @property
    def done_s(self) -> float:
        return max((piece.at for piece in self.progress), default=math.inf)

    def compute_share(self, plan: LinePlan) -> float:
        """Return the part of the maximum flow that the backlog has used."""
        end = SHAPED_S
        missing_bytes = MEASURED_SHARE * sum(plan.sizes)
        for piece in sorted(self.progress):
            missing_bytes -= piece.size_bytes
            if missing_bytes <= 0:
                end = min(end, piece.at)
                break
        return count_bytes(self.progress, RAMP_S, end) / (end - RAMP_S) / plan.flow_bytes_per_s

    def compute_twice_share(self, plan: LinePlan) -> float:
        """Return the bytes that were carried without need, as a part of all mail."""
        carried = self.carried_bytes
        mail_bytes = sum(plan.sizes) + LIGHT_BYTES * LIGHT_COUNT
        from_branch = sum(size for (here, _), size in carried.items() if here == BRANCH)
        from_gateways = sum(size for (here, there), size in carried.items() if there == INTERNET and here != BRANCH)
        inner = [ends for ends in plan.lines if BRANCH not in ends and INTERNET not in ends]
        returned = sum(min(carried[ends], carried[ends[::-1]]) for ends in inner)
        return max(0, from_branch - mail_bytes + from_gateways - self.gateway_bytes + returned) / mail_bytes


def count_bytes(progress: Iterable[Progress], since: float, until: float) -> int:
    return sum(piece.size_bytes for piece in progress if since < piece.at <= until)


def draw_plan(seed: int) -> LinePlan:
    """Return the plan of a seed. Layouts and mixes take turns, so that any 30 seeds in a row have each kind."""
    rng = random.Random(seed)
    layout = list(LAYOUTS)[seed % len(LAYOUTS)]
    mix = MIXES[seed % len(MIXES)]
    lines, flow_bits, one_path_share = _draw_lines(rng, layout, must_split=seed % 2 == 0)
    gateways = [here for here, there in lines if there == INTERNET]
    apart = {"main": gateways[:1], "second": gateways[1:] or gateways}
    hosts = rng.choice([{"main": gateways}, {"main": gateways, "second": gateways}, apart])
    nodes = sorted(set(itertools.chain(*lines)) - {INTERNET})
    rng.shuffle(nodes)
    flow_bytes_per_s = flow_bits / 8 * PAYLOAD_SHARE
    sizes = _draw_sizes(rng, mix, flow_bytes_per_s)
    return LinePlan(layout, mix, lines, hosts, nodes, flow_bytes_per_s, one_path_share, sizes)


def draw_between(rng: random.Random, low: float, high: float) -> float:
    """Return a number whose logarithm is evenly distributed."""
    return math.exp(rng.uniform(math.log(low), math.log(high)))


def _draw_lines(rng: random.Random, layout: str, *, must_split: bool) -> tuple[dict[Way, int], int, float]:
    """Return the lines, their maximum flow in bits a second, and the part of it that the widest path has."""
    ways = [(text.split("-")[0], text.split("-")[1]) for text in LAYOUTS[layout].split()]
    for _ in range(DRAWS_MAX):
        lines = {way: round(draw_between(rng, 1, 20) * 10) * MBIT // 10 for way in ways}
        graph: nx.DiGraph[str] = nx.DiGraph()
        for way, rate in lines.items():
            graph.add_edges_from([way, way[::-1]], capacity=rate)
        flow_bits = nx.maximum_flow_value(graph, BRANCH, INTERNET)
        paths = sorted(nx.all_simple_paths(graph, BRANCH, INTERNET), key=len)
        widths = [min(graph.edges[way]["capacity"] for way in itertools.pairwise(path)) for path in paths]
        share = max(widths) / flow_bits
        is_shortest_widest = len(paths[widths.index(max(widths))]) == len(paths[0])
        has_narrow_path = 0.7 < share <= 0.95 and not (layout in UNEVEN and is_shortest_widest)
        fits = share <= 0.7 if must_split else has_narrow_path
        if fits and flow_bits >= FLOW_BITS_MIN:
            return lines, flow_bits, share
    raise AssertionError("no draw had lines within the bounds")


def _draw_sizes(rng: random.Random, mix: str, flow_bytes_per_s: float) -> list[int]:
    sizes: list[int] = []
    large_bytes = 0
    while (total_bytes := sum(sizes)) < BACKLOG_S * flow_bytes_per_s:
        if mix == "large" or (mix == "mixed" and large_bytes < 0.6 * total_bytes):
            sizes.append(int(draw_between(rng, 300_000, LARGE_S_MAX * flow_bytes_per_s)))
            large_bytes += sizes[-1]
        else:
            sizes.append(int(draw_between(rng, 10_000, 200_000)))
    rng.shuffle(sizes)
    return sizes
