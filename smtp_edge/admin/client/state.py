"""Works out the state of the nodes and the providers from a sample, for the console and `host list`.

A provider is listed if any node's configuration or links name it, so one that is lost with its node stays visible. The
state of each link is the word of the node that has it. This module does no I/O.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from gossip.machines import machine_name
from router.class_ids import ALL_DOMAINS, DIRECT_PREFIX
from router.hop_ids import HOST_PREFIX, PEER_PREFIX, name_hop
from router.hop_states import HopState
from smtp_edge.admin.client.cluster import has_retired
from smtp_edge.admin.client.rates import Figure, Key
from smtp_edge.admin.client.sample import Sample
from smtp_edge.admin.wording import CLOSED_STATES, omit_events
from smtp_edge.base.monitoring.amounts import duration
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.config.own_classes import EVENTS_CLASS, NOT_IMPORTED
from smtpmesh.admin.v1 import admin_pb2 as pb

Tone = Literal["good", "dim", "info", "warn", "bad"]

DEPARTED = {"left": "has left", "revoked": "is revoked"}
"""The states of nodes that have said goodbye or were expelled, with the words for one that is not expected back."""
RELAY_STATES = {Cause.QUEUE_FAILS: "accepts no mail", Cause.OVERLOADED: "accepts no mail", Cause.DRAINING: "draining"}
"""The words for a node that is the subject of a finding. The first that applies is shown."""
MILD_TONES: Mapping[str, Tone] = {HopState.DRAINING: "info", HopState.OUT_OF_QUOTA: "warn"}
"""The tones of the states that keep mail from a provider, and are no failure."""


@dataclass(frozen=True, slots=True)
class Status:
    """The state of a node or a provider in words."""

    tone: Tone
    text: str
    detail: str = ""


DRAINED_WITHOUT_NODE = Status("info", HopState.DRAINING.words, "It has no reachable node.")


class ExitLink(NamedTuple):
    """The link from a running node to a provider."""

    origin: str
    state: str
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Relay:
    """A node. If it was not `asked`, its waiting mail and its rate are what it last advertised."""

    name: str
    node_id: str
    status: Status
    listed: bool
    """False if it has left or is revoked."""
    is_stopped: bool
    """True if it was stopped in an orderly way, and is expected back."""
    present: bool
    """True if it runs, as far as gossip knows."""
    asked: bool
    draining: bool
    clients_mps: float
    waiting: int
    oldest_s: int
    held: int


@dataclass(frozen=True, slots=True)
class Provider:
    """A smart host, or all MX hosts together."""

    name: str
    status: Status
    direct: bool
    relays: Sequence[str]
    """The running nodes that have a link to it."""
    in_use: bool
    """True if it takes mail from any of them."""
    draining_for: Sequence[str]
    is_drained: bool
    """True if an order for the cluster drains it, even if no running node has a link to it."""
    is_set_aside: bool
    mps: Figure


@dataclass(frozen=True, slots=True)
class Totals:
    """The figures of the whole cluster. Delivery events do not count as mail."""

    clients_mps: Figure
    delivered_mps: Figure
    failed_mps: Figure
    waiting: Figure
    held: Figure
    oldest_s: int
    relays: int
    relays_in_use: int
    hosts: int
    hosts_in_use: int


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The nodes, the providers and their totals at one moment."""

    relays: Sequence[Relay]
    providers: Sequence[Provider]
    totals: Totals


def build_state(sample: Sample, rates: Mapping[Key, float], unmeasured: Collection[str] = ()) -> ClusterState:
    """Return the state of the cluster. `unmeasured` are nodes that have answered, but whose rates are not known yet."""
    nodes = sorted(sample.nodes, key=lambda node: (node.zone, split_numbers(node.name)))
    relays = [_build_relay(node, sample, rates) for node in nodes]
    present = {relay.name for relay in relays if relay.present}
    unknown = {name for name in present if name not in sample.relays or name in unmeasured}
    flows = _sum_flows(rates)
    drained = _list_drained(sample)
    links = {hop: list[ExitLink]() for hop in drained} | _list_links(sample, present, flows)
    hops = sorted(links, key=lambda hop: (hop == ALL_DOMAINS, split_numbers(hop)))
    providers = [_build_provider(hop, links[hop], flows, unknown, is_drained=hop in drained) for hop in hops]
    return ClusterState(relays, providers, _build_totals(relays, providers, rates, unknown))


def split_numbers(name: str) -> list[tuple[int, str]]:
    """Return a natural sort key for a name, so that mx2 comes before mx10."""
    return [(int(part), "") if part.isdecimal() else (-1, part) for part in re.split(r"(\d+)", name)]


def describe_provider(links: Sequence[ExitLink], mps: Figure) -> Status:
    """Return the status of a provider. If its links have different faults, the mildest is shown."""
    if not links:
        return Status("bad", "has no reachable node")
    state = next((state for state in HopState if not state.takes_mail and _list_origins(links, state)), None)
    if state is None:
        return _describe_working(links, mps)
    reason = next((link.reason for link in links if link.state == state and link.reason), "")
    if not _takes_mail(links):
        return Status(find_tone(state), state.words, reason)
    detail = ": ".join(filter(None, (", ".join(_list_origins(links, state)), reason)))
    return Status("warn", f"{state.words} for some nodes", detail)


def find_tone(state: str) -> Tone:
    """Return the tone of a state in which a next hop takes no mail."""
    return MILD_TONES.get(state, "bad")


# -- nodes -------------------------------------------------------------------------------------------------------------


def _build_relay(node: pb.Node, sample: Sample, rates: Mapping[Key, float]) -> Relay:
    answers = sample.relays.get(node.name)
    backlogs = omit_events(answers.queue.classes if answers is not None else node.waiting)
    present = node.state != "unreachable" and node.state not in DEPARTED
    is_stopped = has_stopped(node, sample.nodes)
    return Relay(
        name=node.name or node.node_id[:8],
        node_id=node.node_id,
        status=_describe_relay(node, sample),
        listed=is_stopped or node.state not in DEPARTED,
        is_stopped=is_stopped,
        present=present,
        asked=answers is not None,
        draining=answers.status.orders.HasField("drain") if answers is not None else node.draining,
        clients_mps=round(_measure_clients(node, sample, rates), 1) if present else 0.0,
        waiting=sum(backlog.count for backlog in backlogs),
        oldest_s=round(max((backlog.oldest_s for backlog in backlogs if backlog.count), default=0)),
        held=answers.queue.held if answers is not None else 0,
    )


def has_stopped(node: pb.Node, nodes: Sequence[pb.Node]) -> bool:
    """Return True if a node has stopped without retiring, and no other of its name has taken its place."""
    if node.state != "left":
        return False
    successors = (other for other in nodes if other.state not in DEPARTED or has_retired(other))
    return machine_name(node) not in {machine_name(other) for other in successors}


def _measure_clients(node: pb.Node, sample: Sample, rates: Mapping[Key, float]) -> float:
    """Return the rate of new mail at a node. The gossiped rate is coarse and late, so counters are preferred.

    They can tell the mail of clients from that of peers only if all peers have answered.
    """
    if any(other.state in ("up", "reachable") and other.name not in sample.relays for other in sample.nodes):
        return float(sum(backlog.ingress_mps for backlog in node.backlogs))
    hop = PEER_PREFIX + node.node_id
    from_relays_mps = sum(mps for key, mps in rates.items() if key.hop == hop and key.outcome == "accepted")
    return max(0.0, rates.get(Key.for_received(node.name), 0.0) - from_relays_mps)


def _find_states(name: str, sample: Sample) -> list[tuple[Finding, str]]:
    """Return the findings of `RELAY_STATES` about the node `name`, each with its word."""
    about = {finding.cause: finding for finding in sample.findings if finding.subject == name}
    return [(about[cause], word) for cause, word in RELAY_STATES.items() if cause in about]


def _describe_relay(node: pb.Node, sample: Sample) -> Status:
    if has_stopped(node, sample.nodes):
        return Status("warn", "stopped", f"for {duration(node.since_s)}")
    if node.state in DEPARTED:
        return Status("dim", DEPARTED[node.state])
    if node.state == "unreachable":
        return Status("bad", "unreachable", f"for {duration(node.since_s)}")
    states = _find_states(node.name, sample)
    if not states and (node.overloaded or node.draining):  # the finding of a worker has its machine as the subject
        states = _find_states(node.name.rpartition("-")[0], sample)
    if states:
        finding, word = states[0]
        return Status("info" if word == "draining" else "bad", word, finding.text)
    if node.overloaded or node.draining:  # gossip shows this much of a node that cannot be asked
        return Status("bad", "accepts no mail") if node.overloaded else Status("info", "draining")
    if node.name not in sample.relays:
        return Status("warn", "cannot be asked", "The other nodes still see it as a member.")
    return Status("good", "in use")


# -- providers ---------------------------------------------------------------------------------------------------------


def _sum_flows(rates: Mapping[Key, float]) -> dict[tuple[str, str], float]:
    """Return the rate at which each exit accepts mail, by node name and hop. All MX hosts count as one hop."""
    flows: dict[tuple[str, str], float] = defaultdict(float)
    for key, mps in rates.items():
        if key.outcome == "accepted" and not key.hop.startswith(PEER_PREFIX):
            flows[key.relay, ALL_DOMAINS if key.hop.startswith(DIRECT_PREFIX) else key.hop] += mps
    return flows


def _list_links(sample: Sample, present: set[str], flows: Collection[tuple[str, str]]) -> dict[str, list[ExitLink]]:
    """Return the links of the running nodes to each provider, by hop id."""
    by_hop: dict[str, dict[str, ExitLink]] = {hop: {} for hop in _list_configured(sample)}
    used = ((hop, ExitLink(origin, HopState.UP)) for origin, hop in flows)
    for hop, link in (*used, *_read_links(sample)):
        links = by_hop.setdefault(hop, {})
        if link.origin in present:
            links[link.origin] = link
    return {hop: [links[origin] for origin in sorted(links)] for hop, links in by_hop.items()}


def _list_drained(sample: Sample) -> set[str]:
    """Return the ids of the smart hosts that an order for the cluster drains."""
    drains = (drain for answers in sample.relays.values() for drain in answers.status.orders.hosts)
    return {HOST_PREFIX + drain.host for drain in drains if drain.order.cluster}


def _list_configured(sample: Sample) -> set[str]:
    """Return the ids of the smart hosts of all routes, wherever they are."""
    routes = (route for answers in sample.relays.values() for route in answers.routes.routes)
    hosts = {hop for route in routes for hop in route.exits if hop.startswith(HOST_PREFIX)}
    return hosts - {HOST_PREFIX + NOT_IMPORTED}


def _read_links(sample: Sample) -> Iterator[tuple[str, ExitLink]]:
    """Yield what gossip says of the links to providers, and then the nodes' own answers, which are newer.

    All links from one node to MX hosts count as one, which is down if direct delivery has failed there as a whole.
    """
    for link in sample.links:
        if link.hop.startswith(HOST_PREFIX):
            yield link.hop, ExitLink(link.origin_name, link.condition or link.state)
    for relay, answers in sample.relays.items():
        for host in answers.routes.hosts:
            yield host.hop, ExitLink(relay, host.state, host.reason)
        if any(hop.hop.startswith(DIRECT_PREFIX) for route in answers.routes.routes for hop in route.next_hops):
            yield ALL_DOMAINS, ExitLink(relay, HopState.UP)
    for finding in sample.findings:
        if finding.cause == Cause.DIRECT_DELIVERY_FAILS:
            yield from ((ALL_DOMAINS, ExitLink(relay, HopState.DOWN, finding.text)) for relay in finding.nodes)


def _build_provider(
    hop: str, links: Sequence[ExitLink], flows: Mapping[tuple[str, str], float], unknown: set[str], *, is_drained: bool
) -> Provider:
    # A rate is a mean over some seconds, so it would outlast a link that has closed.
    working = [link.origin for link in links if link.state not in CLOSED_STATES]
    mps = Figure(
        round(sum(flows.get((origin, hop), 0.0) for origin in working), 1),
        lacks=tuple(origin for origin in working if origin in unknown),
    )
    return Provider(
        name=name_hop(hop),
        status=DRAINED_WITHOUT_NODE if is_drained and not links else describe_provider(links, mps),
        direct=hop == ALL_DOMAINS,
        relays=[link.origin for link in links],
        in_use=_takes_mail(links),
        draining_for=_list_origins(links, HopState.DRAINING),
        is_drained=is_drained,
        is_set_aside=bool(_list_origins(links, HopState.SET_ASIDE)),
        mps=mps,
    )


def _takes_mail(links: Sequence[ExitLink]) -> bool:
    """Return True if any link takes mail. One on standby depends on the others."""
    users = [link for link in links if link.state != HopState.STANDBY] or links
    return any(link.state not in CLOSED_STATES for link in users)


def _describe_working(links: Sequence[ExitLink], mps: Figure) -> Status:
    if late := [link.reason for link in links if link.state == HopState.LATE]:
        return Status("warn", "late", late[0])
    if mps.value:
        return Status("good", "in use")
    if untested := [link.reason for link in links if link.state == HopState.UNKNOWN]:
        return Status("dim", "untested", untested[0])
    return Status("good", "up" if mps.lacks else "ready")


def _list_origins(links: Sequence[ExitLink], state: str) -> list[str]:
    """Return the names of the nodes whose link is in a state."""
    return [link.origin for link in links if link.state == state]


def _build_totals(
    relays: Sequence[Relay], providers: Sequence[Provider], rates: Mapping[Key, float], unknown: set[str]
) -> Totals:
    of_mail = [provider for provider in providers if provider.name != EVENTS_CLASS]
    hosts = [provider for provider in of_mail if not provider.direct]
    present = [relay for relay in relays if relay.present]
    lacks = tuple(sorted(unknown))
    unasked = tuple(relay.name for relay in present if not relay.asked)
    absent = [relay for relay in relays if not relay.present]
    lost = [relay for relay in absent if relay.listed and not relay.is_stopped]
    away = tuple(relay.name for relay in absent if relay in lost or relay.waiting)
    attempts = [key for key in rates if key.hop and key.class_id != EVENTS_CLASS]
    return Totals(
        clients_mps=Figure(round(sum(relay.clients_mps for relay in present), 1), () if unasked else lacks),
        delivered_mps=Figure(round(sum(provider.mps.value for provider in of_mail), 1), lacks),
        failed_mps=Figure(round(sum(rates[key] for key in attempts if key.outcome != "accepted"), 1), lacks),
        waiting=Figure(sum(relay.waiting for relay in present), away),
        held=Figure(sum(relay.held for relay in present), unasked + away),
        oldest_s=max((relay.oldest_s for relay in present), default=0),
        relays=sum(relay.listed for relay in relays),
        relays_in_use=sum(relay.status.tone != "bad" and not relay.draining for relay in present),
        hosts=len(hosts),
        hosts_in_use=sum(host.in_use for host in hosts),
    )
