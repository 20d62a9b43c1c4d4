"""Finds the problems that `smtpmesh health` and the page report, in the responses to admin calls.

Each problem has one of these levels:

    critical    the node does not answer or accepts no mail; its disk fails; mail waits that no next hop can take;
                two machines use one key; a certificate is about to expire
    warning     a node or a smart host is down; spare capacity is low; mail is damaged; the node is draining;
                a reload was refused; a certificate expires soon; mail has waited for long; nodes differ in their
                routes, smart hosts or drains; the endpoint for delivery events is down
    unknown     the command could not ask the node, because the configuration or a permission is missing

Parts of the node also report problems (`monitoring.problems`), and choose their level. Only `check_cluster` and
`ask_node` do I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from smtp_edge.admin.client.answers import Failure, NodeAnswer
from smtp_edge.admin.wording import count_deliveries, duration, omit_events
from smtp_edge.config.own_classes import EVENTS_CLASS

if TYPE_CHECKING:
    from smtp_edge.admin.client.cluster import Cluster, NodeClient

OK, WARNING, CRITICAL, UNKNOWN = range(4)
WORDS = ("OK", "WARNING", "CRITICAL", "UNKNOWN")
SEVERITY = (OK, WARNING, UNKNOWN, CRITICAL)
"""The result levels of the health check, ordered from best to worst."""
QUESTIONS: dict[str, dict[str, Any]] = {
    "GetStatus": {},
    "GetQueue": {"limit": 1, "recipients_max": 1},
    "GetRoutes": {},
    "ListNodes": {},
}
"""The admin calls that the health check makes, each with its request. Of the queue, only the totals are needed."""
COMPARE_S = 3.0
"""How long a node may take to answer if it is only asked for a comparison. Monitoring allows about 10 s in all."""
OLDEST_WARNING_S = 3600.0
"""The age at which waiting mail counts as stuck by default. Greylisting and short outages are over by then."""
ONE_COPY = "no other relay has a copy of all waiting mail"
SENDS_NOTHING = "stored mail waits until other relays have said whether they took it over"
AWAY_STATES = ("unreachable", "left")
LITTLE_HEADROOM_PERMILLE = 500
CERTIFICATE_DAYS_CRITICAL = 7
OPEN_STATES = ("up", "unknown", "suspect")
"""The link states in which a next hop is considered able to accept mail."""
REFUSING = "refusing"
"""The state of a next hop that answers, but refuses all sessions or all mail of a class."""
CLOSED_VERDICTS = ("edge-down", "policy", "no-path", "no-transit", "draining", "pinned-elsewhere")
"""The router's reasons for not using a next hop that last until something changes, such as the hop being down."""
ELSEWHERE_VERDICTS = ("policy", "pinned-elsewhere")
"""The router's reasons for not using a next hop that come from an operator's policy or pin, and not from a failure."""
UNROUTABLE = "unroutable:"
"""The prefix of the class id for waiting mail that no [[route]] accepts any more."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One problem that the health check found, with its severity."""

    level: int
    text: str
    advice: str = ""
    """Further lines that show how to fix the problem."""
    node: str = ""
    """The node that has the problem. Empty if the problem is a difference between nodes."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """The thresholds for the number and age of waiting deliveries. None means that there is no threshold."""

    waiting_warning: int | None = None
    waiting_critical: int | None = None
    oldest_warning_s: float | None = OLDEST_WARNING_S
    oldest_critical_s: float | None = None


@dataclass(frozen=True, slots=True)
class HealthReport:
    """The result of a health check of one or more nodes."""

    findings: Sequence[Finding]
    """The problems, with the worst first."""
    notes: Sequence[Finding]
    """Facts that are worth mentioning and do not affect the level, such as a node that could not be asked."""
    answers: Sequence[NodeAnswer]
    """What the nodes answered. Each value holds the responses by the name of the call."""

    @property
    def level(self) -> int:
        """The level of the worst finding."""
        return self.findings[0].level if self.findings else OK


def check_cluster(cluster: Cluster, bounds: Bounds) -> HealthReport:
    """Ask all nodes of a cluster, and return their problems and the differences between them."""
    return judge_cluster(cluster.ask(ask_node), bounds)


def ask_node(client: NodeClient, *, fully: bool = True) -> dict[str, Any]:
    """Make the calls of the health check at one node. Unless `fully` is set, ask only what a comparison needs."""
    if not fully:
        return {"GetStatus": client.call("GetStatus", {}, timeout_s=COMPARE_S)}
    return {name: client.call(name, request) for name, request in QUESTIONS.items()}


def judge_cluster(answers: Sequence[NodeAnswer], bounds: Bounds, *, compare: bool = True) -> HealthReport:
    """Find the problems in the results of `ask_node`, and with `compare` also the differences between the nodes.

    Differences are warnings if the first node answers its peers. Otherwise the nodes are operated one by one and may
    differ on purpose, so differences are only notes.
    """
    views = [answer.value["ListNodes"] for answer in answers if is_full(answer)]
    members = views[0].nodes if views else ()
    difference = WARNING if views and views[0].peers in ("read", "change") else OK
    away = {member.name for member in members if member.state in AWAY_STATES}
    found: list[Finding] = []
    for answer in answers:
        if is_full(answer):
            seen = {finding.text for finding in found} if not answer.local else ()
            shared = {finding.text for finding in _judge_shared(answer.value)}.intersection(seen)
            found += [
                replace(item, node=answer.node) for item in find_all(answer.value, bounds) if item.text not in shared
            ]
        elif answer.failure is not None:
            found.append(Finding(_rate_failure(answer, difference, away), answer.reason, node=answer.node))
    if compare:
        statuses = {answer.node: answer.value["GetStatus"] for answer in answers if answer.value is not None}
        texts = [*_compare_routes(members), *_compare_hosts(statuses), *_compare_drains(statuses)]
        found += [Finding(difference, text) for text in texts]
    found.sort(key=lambda finding: -SEVERITY.index(finding.level))
    return HealthReport([f for f in found if f.level != OK], [f for f in found if f.level == OK], answers)


def is_full(answer: NodeAnswer) -> bool:
    """Return True if a node has answered all calls of the health check."""
    return answer.value is not None and answer.value.keys() >= QUESTIONS.keys()


def _rate_failure(answer: NodeAnswer, difference: int, away: set[str]) -> int:
    """Return the level for a node that gave no answer. `away` names the nodes that gossip knows to be absent."""
    broken = answer.failure in (Failure.SILENT, Failure.BUSY)
    if answer.required:
        return CRITICAL if broken else UNKNOWN
    return difference if broken and answer.node not in away else OK


def _compare_routes(members: Sequence[Any]) -> Iterator[str]:
    own = next((member.name for member in members if member.self), "")
    others = [member.name for member in members if member.routes_differ and member.state not in AWAY_STATES]
    if others:
        yield f"the routes of {', '.join(others)} differ from those of {own}"


def _compare_hosts(statuses: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence for each smart host whose name stands for different addresses on different nodes."""
    for host in sorted({host for status in statuses.values() for host in status.smart_hosts}):
        nodes: dict[str, list[str]] = {}
        for node, status in statuses.items():
            if status.smart_hosts.get(host):
                nodes.setdefault(status.smart_hosts[host], []).append(node)
        if len(nodes) > 1:
            uses = " but ".join(f"{address} on {', '.join(names)}" for address, names in nodes.items())
            yield f"smart host {host} differs: {uses}"


def _compare_drains(statuses: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence for each smart host that some nodes have drained while others use it."""
    drains = {node: {item.host for item in status.orders.hosts} for node, status in statuses.items()}
    for host in sorted(set().union(*drains.values())):
        drained = [node for node in statuses if host in drains[node]]
        using = [node for node, status in statuses.items() if host in status.smart_hosts and node not in drained]
        if using:
            yield (
                f"smart host {host} is drained on {', '.join(drained)} but in use on {', '.join(using)}:"
                f" run `smtpmesh host drain {host}` or `smtpmesh host undrain {host}`"
            )


def find_all(answers: dict[str, Any], bounds: Bounds) -> Iterator[Finding]:
    """Yield every problem that the health check finds in one node's responses to the admin calls."""
    status, queue = answers["GetStatus"], answers["GetQueue"]
    yield from _judge_node(status)
    yield from _judge_queue(queue, bounds)
    yield from _judge_events(queue, answers["GetRoutes"], bounds)
    yield from _judge_routes(answers["GetRoutes"], {item.class_id: item.count for item in omit_events(queue.classes)})
    yield from _judge_shared(answers)


def _judge_shared(answers: dict[str, Any]) -> Iterator[Finding]:
    """Yield the problems that all nodes know of through gossip, and that need to be reported only once."""
    yield from _judge_members(answers["ListNodes"].nodes)
    for end in answers["GetStatus"].ending:
        yield Finding(CRITICAL if end.days_left < CERTIFICATE_DAYS_CRITICAL else WARNING, end.text)


def _judge_members(nodes: Iterable[Any]) -> Iterator[Finding]:
    away = sorted((node for node in nodes if node.state == "unreachable"), key=lambda node: node.name)
    if away:
        yield Finding(WARNING, f"unreachable: {', '.join(_describe_away(node) for node in away)}")
    for node in nodes:
        if node.duplicate_reporters:
            text = f"two machines use the key of {node.name}: stop one, and set it up as a new node"
            yield Finding(CRITICAL, text)


def _describe_away(node: Any) -> str:
    """Format the name of an unreachable node with the number of deliveries that last waited in its queue."""
    count = sum(item.count for item in omit_events(node.waiting))
    return f"{node.name} ({count_deliveries(count)} waited there)" if count else str(node.name)


def _judge_node(status: Any) -> Iterator[Finding]:
    for problem in status.problems:
        yield Finding(CRITICAL if problem.critical else WARNING, problem.text, problem.advice)
    room = status.room
    if room.trouble:
        yield Finding(CRITICAL, room.trouble)
    elif room.overloaded:
        yield Finding(CRITICAL, f"takes no mail: {room.reason}")
    elif room.headroom_permille < LITTLE_HEADROOM_PERMILLE:
        yield Finding(WARNING, f"headroom {room.headroom_permille / 10:.0f} %: {room.reason}")
    if room.open_files_max and room.open_files >= room.open_files_max:
        yield Finding(CRITICAL, f"{room.open_files} open files: clients are refused; raise the limit (ulimit -n)")
    if status.copies.wanted and not status.copies.keeper:
        yield Finding(WARNING, ONE_COPY)
    if status.copies.asks:
        yield Finding(CRITICAL, SENDS_NOTHING)
    if status.configuration.mistakes:
        yield Finding(WARNING, "the last reload was refused (`smtpmesh status`)")
    if status.orders.HasField("drain"):
        yield Finding(WARNING, f"draining, by {status.orders.drain.by}")


def _judge_queue(queue: Any, bounds: Bounds) -> Iterator[Finding]:
    classes = omit_events(queue.classes)
    waiting, oldest_s = sum(item.count for item in classes), max((item.oldest_s for item in classes), default=0.0)
    if queue.corrupt:
        yield Finding(WARNING, f"{queue.corrupt} damaged (`smtpmesh queue`)")
    if queue.restored.held and queue.held:
        held = min(queue.restored.held, queue.held)
        yield Finding(WARNING, f"{held} held since a backup was restored (`smtpmesh queue --state held`)")
    yield from _compare(waiting, bounds.waiting_warning, bounds.waiting_critical, f"{waiting} deliveries wait")
    oldest = max(classes, key=lambda item: item.oldest_s).class_id if classes else ""
    age = f"{oldest_s / 60:.0f} min" if 60 <= oldest_s < 3 * 3600 else duration(oldest_s)
    text = f"the oldest delivery has waited for {age} (`smtpmesh queue --class {oldest}`)"
    yield from _compare(oldest_s, bounds.oldest_warning_s, bounds.oldest_critical_s, text)


def _judge_events(queue: Any, answer: Any, bounds: Bounds) -> Iterator[Finding]:
    """Yield a warning if delivery events wait for an endpoint that is down or not configured, or have waited long."""
    for item in queue.classes:
        if item.class_id == EVENTS_CLASS and item.count:
            is_up = any(has_way_out(route) for route in answer.routes if route.class_id == EVENTS_CLASS)
            if not is_up or item.oldest_s >= (bounds.oldest_warning_s or OLDEST_WARNING_S):
                text = f"delivery events have waited {duration(item.oldest_s)} for their endpoint"
                yield Finding(WARNING, f"{text} (`smtpmesh queue --class {EVENTS_CLASS}`)")


def _compare(value: float, warning: float | None, critical: float | None, text: str) -> Iterator[Finding]:
    if critical is not None and value >= critical:
        yield Finding(CRITICAL, text)
    elif warning is not None and value >= warning:
        yield Finding(WARNING, text)


def _judge_routes(answer: Any, waiting: Mapping[str, int]) -> Iterator[Finding]:
    """Yield findings for classes whose waiting mail no next hop can take, and for hops that are down or refuse mail.

    `waiting` has the number of deliveries of each class, including deferred ones.
    """
    routes = {route.class_id: route for route in answer.routes}
    for class_id, count in waiting.items():
        route = routes.get(class_id)
        if count and (class_id.startswith(UNROUTABLE) or (route is not None and not has_way_out(route))):
            yield Finding(CRITICAL, f"class {class_id}: {count} wait and have no way out")
    hops = [hop for route in answer.routes for hop in route.next_hops]
    refusing = (hop for hop in hops if hop.state == REFUSING and hop.verdict not in ELSEWHERE_VERDICTS)
    for text in sorted({f"{hop.label} {hop.reason}" for hop in refusing}):
        yield Finding(WARNING, text)
    closed = (hop for hop in hops if hop.state not in (*OPEN_STATES, "draining", REFUSING))
    down = {hop.label for hop in closed if hop.hop.startswith("host:")}
    if down:
        yield Finding(WARNING, f"down: {', '.join(sorted(down))}")


def has_way_out(route: Any) -> bool:
    """Return True if some next hop can accept mail of the route's class, now or once it has a free connection.

    The router's current choice is not used for this, because it briefly names a dead host whenever that host is
    retried.
    """
    return any(hop.state in OPEN_STATES and hop.verdict not in CLOSED_VERDICTS for hop in route.next_hops)


def measure_all(workers: list[dict[str, Any]]) -> dict[str, float]:
    """Combine the performance data of all workers.

    Counts are added up. `oldest` and `members` are the largest value of any worker, and `headroom` the smallest.
    """
    measured = [measure(answers) for answers in workers]
    joined = dict(measured[0]) if measured else {}
    for more in measured[1:]:
        for name, value in more.items():
            joined[name] = WORST[name](joined[name], value) if name in WORST else joined[name] + value
    return joined


WORST: dict[str, Callable[[float, float], float]] = {"oldest": max, "headroom": min, "members": max}


def measure(answers: dict[str, Any]) -> dict[str, float]:
    """Return the figures that the health check prints as Nagios performance data, for one worker."""
    status, queue = answers["GetStatus"], answers["GetQueue"]
    classes = omit_events(queue.classes)
    return {
        "waiting": sum(item.count for item in classes),
        "deferred": sum(item.deferred for item in classes),
        "held": queue.held,
        "damaged": queue.corrupt,
        "oldest": round(max((item.oldest_s for item in classes), default=0.0)),
        "headroom": status.room.headroom_permille / 10,
        "accepted": status.accepted,
        "relayed": status.relayed,
        "members": len(answers["ListNodes"].nodes),
    }
