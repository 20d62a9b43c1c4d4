"""Publishes an event for every change of a state in the routing table.

The states come from `router.explain.conditions`, as those of `GetRoutes` do. They are compared with the published ones
when the router reports a change, when a caller reads the table, and regularly, because time alone changes some. So no
caller sees a state in the table that the events skip.

Thousands of domains come and go in direct delivery. That is no event for a domain whose MX hosts work.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

from router.class_ids import ALL_DOMAINS, DIRECT_PREFIX, split_class_id
from router.decision import MX, Hop, HopState
from router.engine import RoutingEngine
from router.explain.conditions import Condition
from router.explain.reports import RouteRow
from router.health.suspensions import DIRECT_CLASSES
from router.links.fault_list import OTHER_CLASS
from router.links.measured_link import MeasuredLink
from smtp_edge.node.events import HopChange

OVERALL = ""
"""The route that stands for all mail."""


@dataclass(frozen=True, slots=True)
class HopStates:
    """The conditions of one hop in all rows of the routing table."""

    name: str
    routes: frozenset[str]
    usual: Condition
    exceptions: Mapping[str, Condition]
    """The conditions whose states differ from the usual one, by route."""

    def get(self, route: str) -> Condition:
        return self.exceptions.get(route, self.usual)


class HopWatch:
    """Compares the states of one node's next hops with those that it has published."""

    def __init__(self, engine: RoutingEngine, now: Callable[[], float], publish: Callable[[HopChange], None]) -> None:
        self._engine = engine
        self._now = now
        self._publish = publish
        self._routes = self._list_routes()
        self.states = {link.hop: self._judge(link, now()) for link in engine.measured_links()}
        """The published states of each hop."""

    def list_hops(self) -> list[Hop]:
        """Take note of new and removed routes, and return the hops that a complete check must cover."""
        self._routes = self._list_routes()
        return list(dict.fromkeys([*self.states, *(link.hop for link in self._engine.measured_links())]))

    def check(self, hops: Iterable[Hop]) -> None:
        """Publish the changes of these hops."""
        now = self._now()
        for hop in hops:
            self._check(hop, now, is_shown=False)

    def check_shown(self, hops: Iterable[Hop], now: float) -> None:
        """Publish the changes of hops whose states at the time `now` a caller is about to see."""
        for hop in hops:
            self._check(hop, now, is_shown=True)

    def check_row(self, row: RouteRow) -> None:
        """Publish the changes of the hops in a row of the table that a caller is about to see."""
        self.check_shown((candidate.hop for candidate in row.decision.candidates), row.decision.now)

    def _check(self, hop: Hop, now: float, *, is_shown: bool) -> None:
        link = self._engine.link(hop)
        before = self.states.get(hop)
        if link is None or (not link.in_service and hop in self._engine.dry_runs.departed):
            self.states.pop(hop, None)
            if before is not None and not _is_working_domain(hop, before):
                self._tell(hop, before.name, before, None, "")
            return
        after = self._judge(link, now)
        if before is None and _is_working_domain(hop, after):
            if is_shown or after.usual.state is HopState.UP:
                self.states[hop] = after
            return
        self.states[hop] = after
        if before is None or _summarise(before) != _summarise(after):
            self._tell(hop, after.name, before, after, link.breaker.reason)

    def _tell(self, hop: Hop, name: str, before: HopStates | None, after: HopStates | None, of_link: str) -> None:
        """Publish one event for each pair of states. `of_link` is the reason for the last change of the link itself."""
        for (old, new), routes in _group_changes(before, after):
            reason = _explain(old, after.get(routes[0]), of_link) if after is not None and new else ""
            self._publish(HopChange(hop.id, name, tuple(filter(None, routes)), OVERALL in routes, old, new, reason))

    def _judge(self, link: MeasuredLink, now: float) -> HopStates:
        """Return the present states of a hop. Only a suspension makes them differ from route to route."""
        conditions = self._engine.conditions
        hop = link.hop
        if hop.kind is MX:
            return HopStates(hop.id, frozenset({OVERALL, hop.id}), conditions.judge(link, now, hop.id), {})
        usual = conditions.judge(link, now, OTHER_CLASS)
        exceptions = {}
        if suspended := self._engine.suspensions.class_ids:
            of_same_routes = sorted(name for name in self._routes if split_class_id(name)[0] in suspended)
            for class_id in dict.fromkeys((OVERALL, *suspended, *of_same_routes)):
                condition = conditions.judge(link, now, class_id)
                if condition.state is not usual.state:
                    exceptions[ALL_DOMAINS if class_id == DIRECT_CLASSES else class_id] = condition
        return HopStates(hop.id if link.is_exit else f"peer:{link.label}", self._routes, usual, exceptions)

    def _list_routes(self) -> frozenset[str]:
        names = (ALL_DOMAINS if name.startswith(DIRECT_PREFIX) else name for name in self._engine.views.classes)
        return frozenset({OVERALL, *names})


def _is_working_domain(hop: Hop, states: HopStates) -> bool:
    return hop.kind is MX and states.usual.state in (HopState.UNKNOWN, HopState.UP)


def _summarise(states: HopStates) -> tuple[object, ...]:
    """Return the states without their reasons, which may change at any time."""
    return states.routes, states.usual.state, {route: item.state for route, item in states.exceptions.items()}


def _group_changes(before: HopStates | None, after: HopStates | None) -> Iterator[tuple[tuple[str, str], list[str]]]:
    """Yield each pair of an old and a new state with its routes. A state is empty where the table lacks the hop."""
    old = _list_states(before)
    new = _list_states(after)
    groups = defaultdict(list)
    for route in sorted(old.keys() | new.keys()):
        if old.get(route) != new.get(route):
            groups[old.get(route, ""), new.get(route, "")].append(route)
    yield from groups.items()


def _list_states(states: HopStates | None) -> dict[str, str]:
    return {route: states.get(route).state.value for route in states.routes} if states is not None else {}


def _explain(old: str, condition: Condition, of_link: str) -> str:
    """Return the reason for a change from the state `old`."""
    is_untested = condition.state is HopState.UNKNOWN and condition.reason
    if is_untested or condition.state is HopState.LATE or not condition.state.takes_mail:
        return condition.reason
    if old == HopState.LATE:
        return "it no longer counts as late"
    if old in (HopState.REFUSING, HopState.HANGING, HopState.SET_ASIDE, HopState.OUT_OF_QUOTA):
        return "it takes mail again"
    return of_link
