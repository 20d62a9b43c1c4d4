"""The invariant that mail never strands: due mail does not wait for long while a smart host that it can reach is idle.

Paths are found in the simulator's own links and hosts, not in a relay's graph. The rules are in
tests/bench/fault_trials/custody.md.
"""

from collections.abc import Mapping
from functools import partial

from router.class_ids import split_class_id
from router.policy import RoutePolicy
from router.settings import BACKUP_COST
from router.waiting import WaitReason
from smtp_edge.config.routes import build_terms
from smtp_edge.core.queue.entry import Claim, DeliveryState
from smtp_edge.core.queue.wait import PUT_OFF
from smtp_edge.simulation.faults.audit import Audit, InvariantError
from smtp_edge.simulation.faults.history import RECOVERY_S, FaultHistory
from smtp_edge.simulation.relay import SimulatedRelay
from smtp_edge.simulation.topology import Topology

STRANDED_S = 15.0
"""Relays need up to 3 s to try a link again, 3.5 s until mail is overdue, and 5 s until they defer blocked mail."""
RETRIED = PUT_OFF | {WaitReason.ATTEMPT_FAILED, WaitReason.TOO_MANY_HOPS}
"""Mail that is deferred for one of these reasons keeps its retry time. All other mail must leave when it has a path."""


class StrandWatch:
    """Times each pair of a due message and an idle host that it can reach. Transfers do not restart the time."""

    def __init__(
        self, topology: Topology, relays: Mapping[str, SimulatedRelay], audit: Audit, history: FaultHistory
    ) -> None:
        self._directions = audit.rules.directions
        self._offers = audit.rules.offers
        self._history = history
        self._topology = topology
        self._relays = relays
        self._arrivals = audit.ledger.by_host
        self._since: dict[tuple[str, str, str], float] = {}
        """For each origin of a message, recipient and host, the time since which the message could have gone there."""

    def check(self, now: float) -> None:
        """Raise InvariantError if a pair has existed at every check for `STRANDED_S`."""
        before = self._since
        self._since = {}
        for relay in filter(_is_working, self._relays.values()):
            for claim in relay.unfinished():
                if self._is_due(relay, claim):
                    self._check_delivery(relay, claim, before, now)

    def _check_delivery(
        self, relay: SimulatedRelay, claim: Claim, before: Mapping[tuple[str, str, str], float], now: float
    ) -> None:
        """Time a due delivery with each host that it can reach. `before` has the times of the previous check."""
        entry = claim.entry
        delivery = claim.delivery
        limit_s = STRANDED_S + (relay.settings.queue.in_doubt_hold_s if delivery.in_doubt_hop else 0)
        exits = self._find_exits(relay, claim)
        for name in exits:
            recipient = delivery.recipients[0].address
            key = entry.global_id or entry.queue_id, recipient, name
            since = max(before.get(key, now), self._compute_busy_until(name))
            self._since[key] = since
            if now - since > limit_s + self._compute_overflow_s(delivery.class_id, name, exits):
                mail = f"{entry.envelope.envid or 'a bounce'} for {recipient} is {delivery.state} at {relay.name}"
                text = f"{mail}, and has had a path to the idle host {name} since {since:.3f} s"
                raise InvariantError("stranded", f"stranded at {now:.3f} s: {text}")

    def _compute_busy_until(self, host: str) -> float:
        """Return the time until which a host's last message counts towards one of its limits."""
        if host not in self._arrivals:
            return 0
        period_s = max((limit.period_s for limit in self._topology.hosts[host].limits), default=0)
        return self._arrivals[host][-1] + period_s

    def _compute_overflow_s(self, class_id: str, name: str, exits: list[str]) -> float:
        """Return for how long mail may wait for other `exits` because they are cheaper than the host `name`."""
        relays = self._relays.values()
        hosts = [host for relay in relays for host in relay.settings.smart_host]
        hosts = [host for host in hosts if host.name in exits and not host.elsewhere]
        own_costs = [host.cost for host in hosts if host.name == name]
        if not own_costs or max(own_costs) <= min(host.cost for host in hosts):
            return 0.0
        route_name = split_class_id(class_id)[0]
        routes = [route for relay in relays for route in relay.settings.route if route.name == route_name]
        return max((route.overflow_after_s for route in routes), default=0.0)

    def _is_due(self, relay: SimulatedRelay, claim: Claim) -> bool:
        """Return False if a delivery is held, or waits for its retry, a host's reply, or a keeper out of reach."""
        delivery = claim.delivery
        link = self._topology.link
        if delivery.state is DeliveryState.HELD or is_put_off(relay, claim):
            return False
        position = relay.node.dispatcher.find_position(*claim.key)
        if position is not None and (position.hop.startswith("host:") or self._hangs(position.hop, relay, claim)):
            return False
        if relay.node.store.may_attempt(delivery.queue_id):
            return True
        peers = self._relays.values()
        reached = [peer for peer in peers if _is_working(peer) and not link(relay.name, peer.name).closed]
        return len(reached) == len(peers) or self._is_new(claim)

    def _is_new(self, claim: Claim) -> bool:
        """Return True if a message was submitted well after the last fault began or ended, so that no heir has it."""
        offers = self._offers.get(claim.entry.envelope.envid)
        now = self._history.now()
        changes = [at for spell in self._history.spells for at in (spell.began, spell.ended) if at <= now]
        return offers[0].at > max(changes, default=0.0) + 2 * RECOVERY_S if offers else False

    def _find_exits(self, relay: SimulatedRelay, claim: Claim) -> list[str]:
        """Return the smart hosts that a delivery can reach and that would accept it. Backups count only if alone."""
        wanted = relay.node.table.find_class(claim.delivery.class_id)
        if wanted is None:
            return []
        key = relay.node_id, claim.delivery.queue_id, claim.delivery.recipients[0].address
        hop_id = self._topology.hop_id
        is_usable = partial(self._is_usable, claim)
        if (named := self._directions.find_named(*key)) is not None:
            exits = [name for name in relay.exits if hop_id(name) in named and is_usable(relay.name, name)]
        else:
            avoided = self._directions.find_avoided(*key)
            exits = self._topology.find_exits(
                relay.name, wanted, lambda here, there: hop_id(there) not in avoided and is_usable(here, there)
            )
        backups = [host.name for host in relay.settings.smart_host if host.backup or host.cost >= BACKUP_COST]
        return [name for name in exits if name not in backups] or exits

    def _is_usable(self, claim: Claim, here: str, there: str) -> bool:
        """Return True if the relay `here` can pass a delivery on to the relay or host `there` without a failure."""
        link = self._topology.link(here, there)
        if link.closed or link.loss or there in self._topology.mx:
            return False
        if self._hangs(self._topology.hop_id(there), self._relays[here], claim):
            return False
        pin = self._relays[here].node.overrides.orders.pins.get(claim.delivery.class_id)
        if pin and pin.hop != self._topology.hop_id(there):
            return False
        if there in self._relays:
            return self._peer_accepts(self._relays[there], claim.delivery.policy)
        return self._may_use_host(self._relays[here], there, claim) and self._host_accepts(there, claim)

    def _hangs(self, hop_id: str, relay: SimulatedRelay, claim: Claim) -> bool:
        """Return True if a next hop may leave a relay's attempt with a delivery unanswered."""
        server = self._topology.servers.get(hop_id)
        if server is None:
            return False
        return server.has_hung_disk or any(hang.concerns(relay.node_id, claim.entry.envelope) for hang in server.hangs)

    def _peer_accepts(self, peer: SimulatedRelay, policy: RoutePolicy) -> bool:
        """Return True if a relay may take another relay's mail with this policy, and is able to."""
        is_allowed = peer.settings.mesh.transit and policy.refuse_relay(peer.settings.node.tags) is None
        return is_allowed and _takes_mail(peer) and self._can_store(peer, policy)

    def _may_use_host(self, relay: SimulatedRelay, name: str, claim: Claim) -> bool:
        """Return True if the relay's orders, its routes and the delivery's policy allow the smart host `name`."""
        delivery = claim.delivery
        if name in relay.node.overrides.orders.hosts or relay.node.table.find_class(delivery.class_id) is None:
            return False
        return delivery.policy.refuse_exit(build_terms(self._topology.sections[name])) is None

    def _host_accepts(self, name: str, claim: Claim) -> bool:
        """Return True if a smart host works without errors, and has no rule that refuses the delivery."""
        host = self._topology.hosts[name]
        if host.refusing or host.silent or host.error_rate:
            return False
        sender = claim.entry.envelope.sender
        recipients = claim.delivery.recipients
        return not any(rule.concerns(sender, recipient.address) for rule in host.replies for recipient in recipients)

    def _can_store(self, relay: SimulatedRelay, policy: RoutePolicy) -> bool:
        """Return False if a relay must defer mail, because no other one can keep the copies that it requires."""
        others = (other for other in self._relays.values() if other.machine != relay.machine)
        keepers = (other for other in others if other.settings.mesh.transit)
        fit = (keeper for keeper in keepers if policy.refuse_relay(keeper.settings.node.tags) is None)
        reached = (_takes_mail(keeper) and not self._topology.link(relay.name, keeper.name).closed for keeper in fit)
        return relay.settings.queue.copies == 1 or relay.settings.queue.copies_missing == "accept" or any(reached)


def is_put_off(relay: SimulatedRelay, claim: Claim) -> bool:
    """Return True if a delivery waits for a retry whose time has not come."""
    delivery = claim.delivery
    is_early = delivery.wait.reason in RETRIED and (delivery.next_attempt_at or relay.wall()) > relay.wall()
    return delivery.state is DeliveryState.DEFERRED and is_early


def _takes_mail(relay: SimulatedRelay) -> bool:
    return _is_working(relay) and not relay.draining


def _is_working(relay: SimulatedRelay) -> bool:
    return relay.alive and relay.disk.works and not relay.process.frozen
