"""The part of `Mesh` that says what there is: hosts, relays, links, routes and clients."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path

from router.decision import BACKUP_COST, ExitHop, Hop, HopKind
from router.policy import RoutePolicy, RouteRule, RouteTable, Terms
from router.settings import RouterSettings
from smtp_edge.client.attempt import DeliveryJob
from smtp_edge.config.load import ConfigurationError
from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation.clients import DOMAIN, ClientLoad, Rate
from smtp_edge.simulation.measurements import Measurements
from smtp_edge.simulation.message import is_report, read_name, reports_failure
from smtp_edge.simulation.modelled_host import HostReply, ModelledHost
from smtp_edge.simulation.modelled_server import CONNECTIONS_MAX
from smtp_edge.simulation.relay_configuration import QUEUE, RelayConfiguration, read_node_file
from smtp_edge.simulation.topology import MeshError, check_number

TOO_MANY = "Too many messages a minute"


class MeshDeclaration(Measurements):
    """Hosts, relays and routes are declared before the mesh runs; links change and clients come at any time."""

    def __init__(self, *, router: RouterSettings | None = None, queue: QueueSettings = QUEUE) -> None:
        super().__init__()
        self._router, self._queue = router or RouterSettings(), queue
        self._built = False
        self._configuration = RelayConfiguration(RouteTable([]), {})
        """The configuration of relays that have none of their own. It is complete when the mesh runs."""
        self._rules: list[RouteRule] = []
        self._loads: list[ClientLoad] = []
        self._checks: list[Callable[[], object]] = []
        """Checks that have to wait for the first run, because they concern names that may be declared later."""

    def host(
        self,
        name: str,
        capacity_mps: float = float("inf"),
        *,
        error_rate: float = 0.0,
        tags: Sequence[str] = (),
        size_bytes_max: int = 0,
        greylist_s: float = 0.0,
        messages_per_minute: int = 0,
        replies: Sequence[HostReply] = (),
        reply_delay_s: float = 0.0,
        cost: int = 0,
        connections_max: int = CONNECTIONS_MAX,
        backup: bool = False,
    ) -> None:
        """Declare a smart host that accepts `capacity_mps` messages a second from all relays together.

        With `greylist_s`, the host defers each pair of sender and recipient for so long after its first attempt. All
        relays together keep to `messages_per_minute`, and the host answers 450 beyond it; 0 means no limit. For a limit
        that the relays do not know, use a reply with `beyond_per_minute`. `replies` says what the host refuses, until
        `answer` changes that. `reply_delay_s` is the time from the final dot to its reply. `cost`, `backup`,
        `connections_max`, `tags` and `size_bytes_max` are those of `[[smart_host]]` in a node's configuration.
        """
        self._check_not_built()
        check_number(capacity_mps, f"capacity_mps of {name}", above=True)
        check_number(error_rate, f"error_rate of {name}", high=1)
        check_number(connections_max, f"connections_max of {name}", 1)
        for value, what in ((greylist_s, "greylist_s"), (reply_delay_s, "reply_delay_s"), (cost, "cost")):
            check_number(value, f"{what} of {name}", high=1e9)
        if messages_per_minute:
            limit = HostReply(450, "mail", beyond_per_minute=messages_per_minute, status="4.7.1", text=TOO_MANY)
            replies = (*replies, limit)
        server = ModelledHost(
            Hop(HopKind.SMART_HOST, name),
            capacity_mps=capacity_mps,
            error_rate=error_rate,
            connections_max=connections_max,
            reply_delay_s=reply_delay_s,
            deliver=lambda job: self._record_arrival(name, job),
            now=lambda: self.now,
            replies=tuple(replies),
            size_bytes_max=size_bytes_max,
            greylist_s=greylist_s,
        )
        terms = Terms(tuple(sorted(tags)), size_bytes_max=size_bytes_max)
        rank = max(cost, BACKUP_COST) if backup else cost
        hop = ExitHop(server.hop, name, rank, connections_max, terms, messages_per_minute=messages_per_minute)
        self._topology.add_host(server, hop)

    def relay(self, name: str, exits: Sequence[str] = (), *, tags: Sequence[str] = ()) -> None:
        """Declare a relay, and the smart hosts that it can reach."""
        self._check_not_built()
        self._topology.add_relay(name, _names(exits), tuple(tags))

    def node(self, path: str | Path) -> str:
        """Declare a relay with the routes, smart hosts, tags and settings of a `node.toml`, and return its name.

        A smart host that `host` has not described accepts all mail at once.
        """
        self._check_not_built()
        try:
            found = read_node_file(Path(path))
        except ConfigurationError as error:
            raise MeshError(str(error)) from error
        hosts = found.configuration.exit_hops
        for name, hop in hosts.items():
            if name not in self._topology.hosts:
                self.host(name, cost=hop.cost, tags=hop.terms.tags, size_bytes_max=hop.terms.size_bytes_max)
        self._topology.add_relay(found.name, tuple(hosts), found.tags, found.configuration)
        return found.name

    def route(
        self,
        name: str,
        domains: Sequence[str] = ("*",),
        via: Sequence[str] = (),
        *,
        require_tags: Sequence[str] = (),
        forbid_tags: Sequence[str] = (),
        transit: bool = True,
    ) -> None:
        """Declare a class of destinations, whose exits are the hosts in `via` or else all hosts.

        The first route that matches is used. Without any route, there is one class that leaves by every host.
        `require_tags`, `forbid_tags` and `transit` are those of `[[route]]` in a node's configuration.
        """
        self._check_not_built()
        if name in [rule.name for rule in self._rules]:
            raise MeshError(f"there is a route {name!r} already: give the domains of both to one")
        policy = RoutePolicy(tuple(require_tags), tuple(forbid_tags), transit=transit)
        domains = tuple(domain.lower() for domain in _names(domains))
        self._rules.append(RouteRule(name, domains, _names(via), policy))

    def way(
        self,
        here: str,
        there: str,
        *,
        capacity_mps: float = float("inf"),
        latency_s: float = 0.002,
        loss: float = 0.0,
        lost_replies: float = 0.0,
    ) -> None:
        """Describe the link from a relay to a next hop.

        `latency_s` is for one direction. `loss` and `lost_replies` are the shares of connections that break before and
        after the final dot.
        """
        ends = f"of the link from {here} to {there}"
        check_number(capacity_mps, f"capacity_mps {ends}", above=True)
        check_number(latency_s, f"latency_s {ends}", high=60)
        check_number(loss, f"loss {ends}", high=1)
        check_number(lost_replies, f"lost_replies {ends}", high=1)
        self._check_when_built(lambda: self._topology.check_link(here, there))
        link = self._topology.link(here, there)
        link.capacity_mps, link.latency_s, link.loss, link.lost_replies = capacity_mps, latency_s, loss, lost_replies
        self._bound = None

    def apart(self, here: str, there: str) -> None:
        """Declare that a relay can never send mail to another one. The two still hear of each other by gossip."""
        self._check_not_built()
        self._check_when_built(lambda: self._topology.check_link(here, there))
        self._topology.link(here, there).missing = True

    def load(
        self,
        relay: str,
        rate_mps: Rate,
        *,
        domain: str = DOMAIN,
        since: float = 0.0,
        until: float = float("inf"),
        size_bytes: int = 0,
        even: bool = False,
        sender: str = "",
        recipient: str = "",
        fallback: Sequence[str] = (),
    ) -> None:
        """Let clients submit mail to a relay, as a Poisson stream or evenly spaced.

        `rate_mps` may be a function of the mesh's time. `size_bytes` is the size of each message; 0 means a short one.
        Without `sender`, each message has its own address at client.test. Without `recipient`, mail goes to an address
        at `domain`. When the relay is dead or answers 4yz, clients try the relays in `fallback`, in order.
        """
        to = recipient or f"r@{domain}"
        load = ClientLoad((relay, *_names(fallback)), rate_mps, sender, to, since, until, size_bytes, even)
        if self._built and until <= self.now:
            raise MeshError(f"a load until {until:g} s is over: it is {self.now:g} s")
        self._check_when_built(lambda: self._check_load(load))
        self._loads.append(load)
        if self._built:
            self._start_load(load)

    def _start_load(self, load: ClientLoad) -> None:
        raise NotImplementedError

    def _check_not_built(self) -> None:
        if self._built:
            raise MeshError("the mesh runs already: declare relays, hosts, routes and what is apart before `run`")

    def _check_when_built(self, check: Callable[[], object]) -> None:
        if self._built:
            check()
        else:
            self._checks.append(check)

    def _check_load(self, load: ClientLoad) -> None:
        for name in load.relays:
            self._topology.check_relay(name)
            found = self._table_of(name).classify(load.domain)
            if found is None:
                raise MeshError(f"{name} has no route for mail to {load.domain}: declare one, or one for '*'")
            reachable = {
                self._topology.hop_id(host) for relay in self._topology.relays.values() for host in relay.exits
            }
            if not reachable.intersection(found.exits):
                wanted = ", ".join(hop.partition(":")[2] for hop in found.exits)
                raise MeshError(
                    f"mail to {load.domain} leaves by {wanted or 'no host'}, which no relay has for an exit"
                )

    def _table_of(self, relay: str) -> RouteTable:
        return (self._topology.relays[relay].configuration or self._configuration).table

    def _build_configuration(self) -> RelayConfiguration:
        exits = self._topology.exit_hops
        rules = []
        for rule in self._rules or [RouteRule("default", ("*",), ())]:
            via = rule.via or tuple(exits)
            if unknown := [name for name in via if name not in exits]:
                raise MeshError(f"the route {rule.name} leaves by {', '.join(unknown)}, which are no hosts")
            rules.append(dataclasses.replace(rule, via=via, terms=tuple(exits[name].terms for name in via)))
        return RelayConfiguration(RouteTable(rules), exits, self._router, self._queue)

    def _record_arrival(self, host: str, job: DeliveryJob) -> None:
        name = read_name(job.envelope, job.data)
        if not is_report(job.envelope):
            self.ledger.delivered(name, host, self.now)
        elif reports_failure(job.data):
            self.ledger.bounced.setdefault(name, self.now)


def _names(names: Sequence[str]) -> tuple[str, ...]:
    """Accept a single name in place of a list."""
    return (names,) if isinstance(names, str) else tuple(names)
