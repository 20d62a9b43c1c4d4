"""Takes a snapshot of all values that a node exports as Prometheus metrics.

The values are read on the node's event loop when a scrape arrives. The node therefore needs no second set of counters,
no thread sees a value while it changes, and metrics cost nothing between scrapes.
"""

import asyncio
import dataclasses
import heapq
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import islice
from typing import NamedTuple

from gossip.pki.expiry import CertificateEnd
from gossip.status import GossipStats, MemberState
from router.decision import Hop, HopKind, HopState
from router.links.measured_link import MeasuredLink
from smtp_edge.base.monitoring.copies_status import NO_COPIES, CopiesStatus
from smtp_edge.base.monitoring.counters import Counters
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.base.monitoring.histogram import Histogram
from smtp_edge.base.monitoring.overload import NO_OVERLOAD, NOTHING_READ, Overload, Readings
from smtp_edge.core.queue.entry import QueueSummary
from smtp_edge.node.node import Node
from smtp_edge.setup.reload import ActiveConfiguration

HOPS_MAX = 50
"""The most next hops that appear in metrics under their own names. The rest are combined under the label `OTHER`."""
OTHER = "other"
SLICE = 500
"""Number of links that are read before other work gets a turn on the event loop. That takes a few milliseconds."""


@dataclass(frozen=True, slots=True)
class HopSample:
    """The metrics of this node's link to one next hop, or the combined metrics of the hops beyond `HOPS_MAX`.

    In a combined sample, counts are added, fractions are averaged, and there is no latency.
    """

    next_hop: str
    """The id of the next hop, such as `host:NAME` or `peer:NODE_ID`."""
    name: str
    """The name of the next hop as operators see it, such as a peer's name instead of its node id."""
    up: float
    """1 if the link is up or on standby, and else 0. If the sample combines several links, the fraction that are up."""
    availability: float
    reliability: float
    capacity_mps: float
    latency_s: float | None
    inflight: int
    window: int
    quota_used: float | None = None
    """The share that is used of the hop's fullest quota; None if it has no quota."""
    learned_mps: float | None = None
    bandwidth_bytes_per_s: float | None = None


class SentBytes(NamedTuple):
    """The labels of the counter of the bytes that a link has carried."""

    next_hop: str
    name: str
    kind: str


@dataclass(frozen=True, slots=True)
class MetricsSample:
    """All values that the metrics of a node show, read for one scrape."""

    node_id: str
    name: str
    cluster: str
    uptime_s: float
    counters: Counters
    queue: QueueSummary
    at: datetime
    """The time at which the totals of the queue were read."""
    gossip: GossipStats
    members: Mapping[MemberState, int]
    hops: tuple[HopSample, ...]
    hop_states: Mapping[HopState, int]
    watchers: int
    configuration: ActiveConfiguration
    draining: bool = False
    copies: CopiesStatus = NO_COPIES
    pressure: Overload = NO_OVERLOAD
    readings: Readings = NOTHING_READ
    pinned: int = 0
    """The number of destination classes whose mail an operator has forced through one next hop with `smtpmesh pin`."""
    plans: int = 0
    """How often since its start the router has searched the graph for paths."""
    shares_moved: int = 0
    """How often a link of this node has become full, so that mail took further paths."""
    ends: tuple[CertificateEnd, ...] = ()
    """The expiry dates of the certificates of the cluster, the listeners and the smart hosts, earliest first."""
    findings: Sequence[Finding] = ()
    departed: Sequence[str] = ()
    """The ids of the nodes that were forgotten, or were drained before they stopped."""
    delays: Mapping[tuple[str, str], Histogram] = dataclasses.field(default_factory=dict)
    """The times from first acceptance to delivery, by route and exit."""
    round_trips: Mapping[str, Histogram] = dataclasses.field(default_factory=dict)
    """The round trips of canaries, by the name of the smart host."""
    suppressed_count: int = 0
    waiting_reports_count: int = 0
    sent_bytes: Mapping[SentBytes, int] = dataclasses.field(default_factory=dict)


async def read_sample(node: Node) -> MetricsSample:
    """Read all metrics of a node. Long lists are read in slices, so that mail does not wait for a scrape."""
    queue = await node.store.summary()
    hops, states = await _read_hops(node)
    feedback = node.feedback.running
    return MetricsSample(
        node_id=node.identity.node_id,
        name=node.settings.node.name,
        cluster=node.identity.cluster,
        uptime_s=node.context.now() - node.started_at,
        counters=dataclasses.replace(node.counters),
        queue=queue,
        at=node.context.clock(),
        gossip=node.gossip.stats(),
        members=Counter(member.state for member in node.gossip.members()),
        hops=hops,
        hop_states=states,
        watchers=node.events.subscriber_count,
        draining=node.overrides.draining,
        copies=node.copies.status(),
        pressure=node.overload.pressure,
        readings=node.overload.readings,
        pinned=len(node.overrides.orders.pins),
        plans=node.engine.views.counts.searches,
        shares_moved=node.engine.views.counts.links_filled,
        configuration=node.reloader.active,
        ends=node.list_certificate_ends(),
        findings=node.findings.current(),
        departed=_list_departed(node),
        round_trips=node.canaries.round_trips,
        delays=node.store.tally.delays,
        suppressed_count=len(feedback.suppression) if feedback else 0,
        waiting_reports_count=len(feedback.inbox) if feedback else 0,
        sent_bytes=_count_sent_bytes(node),
    )


def _count_sent_bytes(node: Node) -> Counter[SentBytes]:
    """Return the bytes that each link has carried. Domains come and go, so they are all counted as `OTHER`."""
    counts = Counter({SentBytes(OTHER, OTHER, "mail"): node.engine.uploads.former_bytes})
    links = node.engine.measured_links()
    named = set(islice((link for link in links if link.hop.kind is not HopKind.MX), HOPS_MAX))
    for link in links:
        labels = (link.hop.id, link.label) if link in named else (OTHER, OTHER)
        counts[SentBytes(*labels, "mail")] += link.line.carried_bytes
    names = {link.hop: link.label for link in links}
    for keeper, size_bytes in node.copies.sent_bytes.items():
        hop = Hop(HopKind.PEER, keeper)
        counts[SentBytes(hop.id, names.get(hop, keeper), "copies")] = size_bytes
    return counts


def _list_departed(node: Node) -> list[str]:
    """Return the ids of the nodes that were forgotten, or were drained and then stopped.

    Nodes that were only stopped are left out, because somebody should notice if they do not start again.
    """
    infos = {record.node_id: record.info for record in node.gossip.snapshot().nodes}
    standing = node.gossip.standing()
    return sorted(standing.forgotten.union(node_id for node_id in standing.stopped if infos[node_id].draining))


async def _read_hops(node: Node) -> tuple[tuple[HopSample, ...], Counter[HopState]]:
    """Return the samples of the links, and the number of links in each state."""
    engine = node.engine
    links = [link for link in engine.measured_links() if link.in_service or link.hop not in engine.dry_runs.departed]
    now = node.context.now()
    samples: dict[Hop, HopSample] = {}
    states: Counter[HopState] = Counter()
    for number, link in enumerate(links, 1):
        state = engine.conditions.judge(link, now).state
        states[state] += 1
        samples[link.hop] = _read_hop(link, state, now)
        if number % SLICE == 0:
            await asyncio.sleep(0)
    shown = [samples.pop(link.hop) for link in heapq.nsmallest(HOPS_MAX, links, key=_rank)]
    return (*shown, *_combine(list(samples.values()))), states


def _rank(link: MeasuredLink) -> tuple[object, ...]:
    """Return a sort key that puts smart hosts first, then busy links, then the most recently used."""
    return link.hop.kind is not HopKind.SMART_HOST, -link.open_count, -link.used_at, link.hop.id


def _read_hop(link: MeasuredLink, state: HopState, now: float) -> HopSample:
    quotas = link.limiter.quotas if link.limiter is not None else ()
    return HopSample(
        next_hop=link.hop.id,
        name=link.label,
        up=float(state in (HopState.UP, HopState.STANDBY)),
        availability=link.availability.at(now),
        reliability=link.reliability.estimate(now),
        capacity_mps=link.capacity_mps(now),
        latency_s=link.latency.typical,
        inflight=link.open_count,
        window=link.breaker.slots(link.window.size, now),
        quota_used=max((quota.used / quota.limit.count for quota in quotas), default=None),
        learned_mps=link.revealed.rate_milli / 1000 or None,
        bandwidth_bytes_per_s=link.line.bandwidth or None,
    )


def _combine(hops: list[HopSample]) -> Iterator[HopSample]:
    """Yield one sample named `OTHER` that sums up `hops`, or nothing if there are none."""
    if hops:
        yield HopSample(
            next_hop=OTHER,
            name=OTHER,
            up=sum(hop.up for hop in hops) / len(hops),
            availability=sum(hop.availability for hop in hops) / len(hops),
            reliability=sum(hop.reliability for hop in hops) / len(hops),
            capacity_mps=sum(hop.capacity_mps for hop in hops),
            latency_s=None,
            inflight=sum(hop.inflight for hop in hops),
            window=sum(hop.window for hop in hops),
        )
