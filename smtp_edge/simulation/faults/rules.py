"""Checks that mail keeps to the rules of its route, to the limits of its sender, and to stops and moves.

The rules are read from the configuration of the relay to which the client gave the message, and from the orders that
the simulated operator gave. Methods that check something return the text of a violation, or an empty string.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce

from router.decision import Hop, HopKind
from router.limits.limit import Limit
from router.policy import ANY_WAY, DestinationClass, RoutePolicy, RouteTable, Submission
from smtp_edge.config.routes import PROMISED
from smtp_edge.envelope import ReceivedMessage
from smtp_edge.reply import Reply
from smtp_edge.simulation.faults.directions import Directions
from smtp_edge.simulation.faults.history import FaultHistory, Trouble
from smtp_edge.simulation.relay import SimulatedRelay
from smtp_edge.simulation.smtp.message import Parcel
from smtp_edge.simulation.topology import Topology

SPREAD_S = 1.5
"""The quiet time in which one relay learns of another's stops and counts."""
CLOCK_STEPS_S = 6 * 3600.0
"""Limits with a shorter period are not checked, because random faults set clocks by hours."""
ABOVE_LIMIT = (450, 550)
"""The codes with which a simulated relay refuses a client only because of a limit."""


@dataclass(slots=True)
class Offer:
    """One attempt of a client to submit a message to a relay that had the routes `table`."""

    relay: SimulatedRelay
    table: RouteTable
    message: ReceivedMessage
    at: float
    answered_at: float = math.inf
    reply: Reply | None = None
    """The reply, or None while it is awaited and if it was lost."""

    @property
    def senders(self) -> dict[str, str]:
        """The name of the sender for each value of `by` in a `[[sender_limit]]`."""
        address = self.message.envelope.sender
        return {"user": self.message.client.user, "sender": address, "domain": address.rpartition("@")[2]}

    @property
    def is_refused(self) -> bool:
        return self.reply is not None and not self.reply.positive

    def select_policy(self, recipient: str, table: RouteTable | None = None) -> RoutePolicy:
        """Return the policy of the route for one recipient, by default among the routes of the first relay."""
        submission = Submission(self.message.envelope.sender, self.message.client.user)
        wanted = (table or self.table).classify(recipient.rpartition("@")[2].lower(), 0, submission, recipient)
        return wanted.policy if wanted is not None else ANY_WAY


class Rules:
    """The rules that apply to the mail in one mesh."""

    def __init__(self, topology: Topology, relays: Mapping[str, SimulatedRelay], history: FaultHistory) -> None:
        self._topology = topology
        self._relays = relays
        self._history = history
        self.offers: dict[str, list[Offer]] = defaultdict(list)
        """The attempts to submit each message, by its name."""
        self.stops: dict[str, tuple[SimulatedRelay, float]] = {}
        """For each stopped sender, such as `user:ann`, where and when the order was carried out."""
        self.redirected: set[Parcel] = set()
        """The mail that an operator has tried to give another class or relay, which overrides its route."""
        self.moved: dict[tuple[SimulatedRelay, str, Parcel], DestinationClass] = {}
        """For a relay, queue id and parcel, the class to which an operator has moved it."""
        self.directions = Directions()
        self.limits_apply = True
        """False once the test itself has released mail, which a limit may have held."""

    # -- routes --------------------------------------------------------------------------------------------------------

    def may_store(self, relay: SimulatedRelay, parcel: Parcel) -> bool:
        """Return True if the route of a parcel lets it be in the queue of a relay, or among its copies."""
        policies = [offer.select_policy(parcel.recipient) for offer in self.offers.get(parcel.name, ())] or [ANY_WAY]
        tags = relay.settings.node.tags
        return self._is_own(relay, parcel) or any(policy.transit and _has_tags(policy, tags) for policy in policies)

    def may_carry(self, relay: SimulatedRelay, parcel: Parcel) -> bool:
        """Return True if a relay may also send a parcel on."""
        return self.may_store(relay, parcel) and (relay.settings.mesh.transit or self._is_own(relay, parcel))

    def may_keep(self, relay: SimulatedRelay, parcel: Parcel) -> bool:
        """Return True if no route of any relay excludes this one for any recipient of a parcel's message."""
        offers = self.offers.get(parcel.name, ())[:1]
        policies = (
            self._compute_strictest(offer, recipient.address)
            for offer in offers
            for recipient in offer.message.envelope.recipients
        )
        return all(policy.transit and _has_tags(policy, relay.settings.node.tags) for policy in policies)

    def _compute_strictest(self, offer: Offer, recipient: str) -> RoutePolicy:
        """Return the policy that mail has after passing all relays, each of which adds that of its own route."""
        return reduce(
            RoutePolicy.combine, {offer.select_policy(recipient, relay.table) for relay in self._relays.values()}
        )

    def _is_own(self, relay: SimulatedRelay, parcel: Parcel) -> bool:
        """Return True if a client has offered the parcel to the machine of this relay."""
        return any(offer.relay.machine == relay.machine for offer in self.offers.get(parcel.name, ()))

    def has_way(self, relay: SimulatedRelay, parcel: Parcel, class_id: str) -> bool:
        """Return True if the configuration gives a parcel of this class a path from `relay` to an exit."""
        policies = [self._compute_strictest(offer, parcel.recipient) for offer in self.offers.get(parcel.name, ())[:1]]

        def is_usable(here: str, there: str) -> bool:
            if self._topology.link(here, there).missing:
                return False
            if (peer := self._relays.get(there)) is None:
                return _may_leave(self._relays[here], there, policies)
            return peer.settings.mesh.transit and not peer.worker.retiring and self.may_carry(peer, parcel)

        wanted = relay.table.find_class(class_id)
        return wanted is not None and bool(self._topology.find_exits(relay.name, wanted, is_usable))

    def check_attempt(self, relay: SimulatedRelay, hop: Hop, queue_id: str, parcel: Parcel) -> str:
        """Check that a relay may begin to send a parcel to a next hop now."""
        if parcel not in self.redirected and not self.may_carry(relay, parcel):
            return f"is sent by {relay.name}, which its tags or transit exclude"
        if hop.kind is not HopKind.SMART_HOST:
            return ""
        host = hop.name
        policies = [offer.select_policy(parcel.recipient) for offer in self.offers.get(parcel.name, ())]
        if parcel not in self.redirected and not _may_leave(relay, host, policies):
            return f"goes from {relay.name} to {host}, which the tags or the tls_min of its route exclude"
        moved = self.moved.get((relay, queue_id, parcel))
        named = self.directions.find_named(relay.node_id, queue_id, parcel.recipient) or ()
        if moved and hop.id not in (*moved.exits, *named):
            return f"goes from {relay.name} to {host}, although an operator has moved it to a class without that host"
        if stopped := self._find_known_stop(relay, parcel):
            return f"goes from {relay.name} to {host}, although {stopped} is stopped"
        return ""

    def _find_known_stop(self, relay: SimulatedRelay, parcel: Parcel) -> str:
        """Return the name under which the sender of a parcel is stopped, if `relay` must know of that stop."""
        offers = self.offers.get(parcel.name)
        if not offers:
            return ""
        names = [f"{by}:{key}" for by, key in offers[0].senders.items()]
        return next((name for name in names if name in self.stops and self._knows_stop(relay, *self.stops[name])), "")

    def forget_moves(self, relay: SimulatedRelay, kept: Container[str] = ()) -> None:
        """Stop checking the moves at a relay, except those to the classes in `kept`."""
        self.moved = {
            (place, queue_id, parcel): target
            for (place, queue_id, parcel), target in self.moved.items()
            if place is not relay or target.class_id in kept
        }

    def _knows_stop(self, relay: SimulatedRelay, origin: SimulatedRelay, at: float) -> bool:
        """Return True if `relay` must have learned of a stop that was ordered at `origin` at the time `at`."""
        history = self._history
        if any(spell.began >= at for spell in history.select({Trouble.NEW_DISK}, origin)):
            return False
        since = max([at, *(spell.began for spell in history.select({Trouble.NEW_DISK}, relay))])
        return relay is origin or history.was_quiet(history.between(origin, relay), since, SPREAD_S)

    # -- limits --------------------------------------------------------------------------------------------------------

    def find_busiest(self) -> str:
        """Return the name of the user, or else the address, from which most mail has come."""
        senders = (offers[0].senders for offers in self.offers.values())
        counts = Counter(f"user:{names['user']}" if names["user"] else f"sender:{names['sender']}" for names in senders)
        return max(counts, key=counts.__getitem__, default="")

    def check_passed(self, arrived: Container[str]) -> str:
        """Check that no more of a sender's messages have reached hosts than a limit allows."""
        if not self.limits_apply:
            return ""
        for name, limit, offers in self._list_counts():
            by_name = {offer.message.envelope.envid: offer for offer in offers}
            count = _count(limit, (offer for envid, offer in by_name.items() if envid in arrived))
            allowed = limit.count + _count(limit, filter(self._may_be_forgotten, offers))
            if count > allowed:
                return f"{count} of {name} have left under a limit of {limit}"
        return ""

    def check_refusal(self, refused: Offer) -> str:
        """Check that a client is told that it is above a limit only if enough of its mail was accepted."""
        if refused.reply is None or refused.reply.code not in ABOVE_LIMIT:
            return ""
        violation = ""
        for name, limit, offers in self._list_counts():
            if any(offer is refused for offer in offers):
                counted = [offer for offer in offers if offer is refused or self._may_be_counted(offer, refused.relay)]
                if _count(limit, counted) > limit.count:
                    return ""
                violation = f"{name} is refused under a limit of {limit}, with {_count(limit, counted)} at most"
        return violation

    def _list_counts(self) -> Iterator[tuple[str, Limit, list[Offer]]]:
        """Yield the offers of each sender under each limit that all relays have, and whose period has not passed."""
        sections, *others = (relay.settings.sender_limit for relay in self._relays.values())
        if any(other != sections for other in others):
            return
        for section in sections:
            if section.only or section.except_ or section.listeners:
                continue
            by_sender = self._group_offers(section.by)
            for limit in section.limits:
                if self._history.now() + CLOCK_STEPS_S < limit.period_s and not limit.calendar:
                    yield from ((name, limit, offers) for name, offers in by_sender.items())

    def _group_offers(self, by: str) -> dict[str, list[Offer]]:
        """Return all offers by the name of their sender, such as `user:ann` if `by` is `user`."""
        groups: dict[str, list[Offer]] = defaultdict(list)
        for offers in self.offers.values():
            for offer in offers:
                if key := offer.senders.get(by):
                    groups[f"{by}:{key}"].append(offer)
        return groups

    def _may_be_counted(self, offer: Offer, relay: SimulatedRelay) -> bool:
        """Return False if an offer was refused, and `relay` must have learned that its count was given back."""
        history = self._history
        bad_disks = self._history.select({Trouble.BAD_DISK}, offer.relay)
        had_bad_disk = any(spell.began <= offer.answered_at and spell.ended >= offer.at for spell in bad_disks)
        if not offer.is_refused or had_bad_disk:
            return True
        new_disks = (spell.began for spell in history.select({Trouble.NEW_DISK}, offer.relay))
        until = min((at for at in new_disks if at >= offer.at), default=history.now())
        return not history.was_quiet(history.between(offer.relay, relay), offer.answered_at, SPREAD_S, until)

    def _may_be_forgotten(self, offer: Offer) -> bool:
        """Return True if the relay got a new disk before or after the offer, with no quiet time in between."""
        history = self._history
        spans = (sorted((offer.at, spell.began)) for spell in history.select({Trouble.NEW_DISK}, offer.relay))
        return any(not history.was_quiet(history.anywhere(), since, SPREAD_S, until) for since, until in spans)


def _may_leave(relay: SimulatedRelay, host: str, policies: Sequence[RoutePolicy]) -> bool:
    """Return True if one of these policies allows a host, as `relay` has that host configured."""
    section = next((item for item in relay.settings.smart_host if item.name == host), None)
    if section is None or not policies:
        return True
    return any(_has_tags(policy, section.tags) and PROMISED[section.tls] >= policy.tls_min for policy in policies)


def _has_tags(policy: RoutePolicy, tags: Iterable[str]) -> bool:
    return set(policy.require_tags) <= set(tags) and set(policy.forbid_tags).isdisjoint(tags)


def _count(limit: Limit, offers: Iterable[Offer]) -> int:
    """Return how much of a limit the offers use, in messages or in recipients."""
    return sum(limit.cost(len(offer.message.envelope.recipients)) for offer in offers)
