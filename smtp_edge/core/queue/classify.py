"""Groups the recipients of a message by destination class, and regroups stored mail after the routes have changed.

A destination class stands for one route, or for one domain that is delivered directly. A delivery is stored with its
class, so that claiming and counting need not look at addresses. New routes may split the recipients of a delivery, and
each part then gets a transfer token of its own (`split_token`). This module does no I/O.
"""

import hashlib
from collections.abc import Sequence

from router.binding import ROUTE, RouteHosts
from router.policy import ANY_WAY, NO_SENDER, DestinationClass, RoutePolicy, RouteTable, Submission
from router.priority import Priority
from router.value import replace
from smtp_edge.config.own_classes import OWN_CLASSES
from smtp_edge.config.routes import TRACE_ROOM_BYTES
from smtp_edge.core.queue.derive import find_author
from smtp_edge.core.queue.entry import Claim, ClassGroup, Reclassification
from smtp_edge.core.queue.wait import Wait
from smtp_edge.envelope import Recipient

UNROUTABLE = "unroutable:"
"""The prefix of the class id for recipients without a route. Their domain follows."""
ROUTES_FILE = "routes.digest"
"""The file in a worker's data folder that records the routes by which the stored mail was classified."""
SPLITS_MAX = 4
"""Most digests in a transfer token. A further one replaces the last, because peers refuse long tokens."""
Groups = dict[str, tuple[DestinationClass | None, tuple[Recipient, ...]]]
"""For each class id, the class and its recipients. The class is None if there is no route."""


class Classifier:
    """Assigns recipients to destination classes according to one route table.

    `hostname` is the domain of recipients that have none (postmaster). `node_id` tells this node's own mail from
    that of others.
    """

    def __init__(self, table: RouteTable, hostname: str, node_id: str = "") -> None:
        self.table = table
        self._hostname = hostname.lower()
        self._node_id = node_id

    def classify(
        self,
        recipient: Recipient,
        size_bytes: int,
        submission: Submission = NO_SENDER,
        author: Submission | None = None,
    ) -> DestinationClass | None:
        """Return the class of a message of this size to a recipient, or None if there is no route.

        The rules of the route for an `author` (`find_author`) are added. The message takes that route instead if
        they allow no host of its own route, or if that route is for the author and lacks one of those hosts.
        """
        domain = recipient.domain or self._hostname
        address = recipient.address if recipient.domain else f"{recipient.address}@{domain}"
        own = self.table.classify(domain, size_bytes, submission, address)
        if author is None:
            return own
        of_author = self.table.classify(domain, size_bytes, author, address)
        author_rule = self.table.find_rule(domain, author, address)
        if of_author is None or author_rule is None:
            return own
        if not (of_author.policy.confines_mail or author_rule.goes_by_author):
            return own
        rule = self.table.find_rule(domain, submission, address)
        if own is None or rule is None:
            return of_author
        has_host = not rule.direct and rule.allowed(_add_rules(own, of_author).policy)
        has_other_hosts = author_rule.goes_by_author and not set(own.exits) <= set(of_author.exits)
        keeps_route = has_host and of_author.binding is None and not has_other_hosts
        return _add_rules(own, of_author) if keeps_route else _add_rules(of_author, own)

    def class_of(self, recipient: Recipient) -> str:
        """Return the class id of small mail without a sender to a recipient."""
        return _get_class_id(self.classify(recipient, 0), recipient.domain)

    def group(
        self,
        recipients: Sequence[Recipient],
        size_bytes: int,
        submission: Submission = NO_SENDER,
        author: Submission | None = None,
    ) -> Groups:
        """Group the recipients of a message by class, keeping their order."""
        if len(recipients) == 1:  # nearly always
            destination = self.classify(recipients[0], size_bytes, submission, author)
            return {_get_class_id(destination, recipients[0].domain): (destination, tuple(recipients))}
        groups: dict[str, tuple[DestinationClass | None, list[Recipient]]] = {}
        for recipient in recipients:
            destination = self.classify(recipient, size_bytes, submission, author)
            class_id = _get_class_id(destination, recipient.domain)
            first, members = groups.setdefault(class_id, (destination, []))
            members.append(recipient)
            if author is not None and first is not None and destination is not None:  # its rules may differ
                groups[class_id] = (_add_rules(first, destination), members)
        return {class_id: (destination, tuple(members)) for class_id, (destination, members) in groups.items()}

    def plan(self, claim: Claim) -> Reclassification | None:
        """Return the change of class, priority or policy that the current routes require for a delivery, or None."""
        if claim.delivery.class_id in OWN_CLASSES:  # its recipients are routed when that class has been handled
            return None
        if claim.entry.has_events:  # they must never leave by a route for mail
            return None
        regrouping = self.regroup(claim)
        wanted = {(group.class_id, group.priority, group.policy) for group in regrouping.groups}
        delivery = claim.delivery
        if wanted != {(delivery.class_id, delivery.priority, delivery.policy)}:
            return regrouping
        has_other_hosts = delivery.wait.route is not None and delivery.wait.routed_by == self._node_id
        return regrouping if has_other_hosts and regrouping.groups[0].wait is not None else None

    def note_route(self, wait: Wait, destination: DestinationClass | None) -> Wait:
        """Return a delivery's record with the hosts of its route here, after it has kept those of a missing route."""
        own = destination.route if destination is not None else None
        if wait.route is None and own is None:  # a route that catches all mail
            return wait
        is_foreign = wait.routed_by != self._node_id
        if wait.route is not None and is_foreign and not self.table.has_route(wait.route, own):
            wait = _keep_to(wait, wait.route)
        return replace(wait, route=own, routed_by=self._node_id if own is not None else "")

    def adopt(self, claim: Claim) -> Claim:
        """Return a delivery from another queue, bound to its route's hosts if this node lacks the route."""
        wait = claim.delivery.wait
        if wait.route is None or wait.routed_by == self._node_id:
            return claim
        destination, _ = next(iter(self._group_stored(claim).values()))
        return replace(claim, delivery=claim.delivery.but(wait=self.note_route(wait, destination)))

    def group_chosen(self, class_id: str, recipients: Sequence[Recipient]) -> Groups | None:
        """Return recipients as one group in the class that an operator chose, or None if there is no such class."""
        destination = self.table.find_class(class_id) if class_id else None
        return {class_id: (destination, tuple(recipients))} if destination is not None else None

    def find_selected(self, claim: Claim) -> tuple[str, ...]:
        """Return the routes of a delivery's recipients that the message has selected by its listener or header."""
        submission = claim.entry.submission
        rules = (
            self.table.find_rule(item.domain or self._hostname, submission, item.address)
            for item in claim.delivery.recipients
        )
        selected = self.table.list_selected(submission)
        return tuple({rule.name: None for rule in rules if rule is not None and rule.name in selected})

    def _group_stored(self, claim: Claim) -> Groups:
        delivery = claim.delivery
        entry = claim.entry
        size_bytes = routed_bytes(entry.data.size_bytes, bool(entry.trace))
        groups = self.group_chosen(delivery.wait.chosen_class, delivery.recipients)
        return groups or self.group(delivery.recipients, size_bytes, entry.submission, find_author(entry))

    def regroup(self, claim: Claim) -> Reclassification:
        """Divide the recipients of a stored delivery into the classes that they have now.

        The policy that a message got from another node's routes stays in force beside that of the routes here.
        """
        delivery = claim.delivery
        entry = claim.entry
        groups = self._group_stored(claim)
        carried = ANY_WAY if entry.global_id.startswith(self._node_id) else delivery.policy
        token = delivery.transfer_token
        whole = len(groups) == 1
        parts = tuple(
            ClassGroup(
                class_id,
                members,
                token if whole else split_token(token, members),
                choose_priority(destination, delivery.priority),
                choose_policy(destination, carried),
                wait if (wait := self.note_route(delivery.wait, destination)) != delivery.wait else None,
            )
            for class_id, (destination, members) in groups.items()
        )
        return Reclassification(delivery.queue_id, delivery.copy, claim.token, delivery.recipients, parts)


def plan_split(claim: Claim, parts: Sequence[tuple[Recipient, ...]]) -> Reclassification:
    """Return the change that divides a stored delivery into several of the same class, with these recipients."""
    delivery = claim.delivery
    groups = tuple(
        ClassGroup(
            delivery.class_id, part, split_token(delivery.transfer_token, part), delivery.priority, delivery.policy
        )
        for part in parts
    )
    return Reclassification(delivery.queue_id, delivery.copy, claim.token, delivery.recipients, groups)


def choose_priority(destination: DestinationClass | None, earlier: Priority) -> Priority:
    """Return the priority that the route of a class sets, or else the `earlier` priority of the mail."""
    return earlier if destination is None or destination.priority is None else destination.priority


def choose_policy(destination: DestinationClass | None, carried: RoutePolicy = ANY_WAY) -> RoutePolicy:
    """Return the policy that allows only what both the route of a class and the policy `carried` by the mail allow."""
    if destination is None:
        return carried
    return destination.policy if carried in (ANY_WAY, destination.policy) else destination.policy.combine(carried)


def _keep_to(wait: Wait, route: RouteHosts) -> Wait:
    """Return a delivery's record with the binding that it needs at a node without its route."""
    binding = wait.binding
    if binding is None:
        return replace(wait, binding=route.binding, bound_by=wait.routed_by)
    if binding.awaits:  # the sinks alone could leave it to a route of this node
        return replace(wait, binding=replace(binding, needs=(*binding.needs, f"{ROUTE}{route.name}")))
    return wait


def _add_rules(destination: DestinationClass, other: DestinationClass) -> DestinationClass:
    """Return a class with the policy of another one too, except for its size."""
    added = replace(other.policy, above_bytes=0)
    return destination if added == ANY_WAY else replace(destination, policy=choose_policy(destination, added))


def _get_class_id(destination: DestinationClass | None, domain: str) -> str:
    """Return the id of a destination class, or the id for mail to `domain` that has no route."""
    return destination.class_id if destination is not None else f"{UNROUTABLE}{domain}"


def routed_bytes(size_bytes: int, from_peer: bool) -> int:
    """Return the message size that is compared with the size conditions of routes.

    For mail from a client, an allowance is added for the trace fields that nodes will prepend.
    """
    return size_bytes if from_peer else size_bytes + TRACE_ROOM_BYTES


def split_token(token: str, recipients: Sequence[Recipient]) -> str:
    """Derive the transfer token for some of the recipients of a message that this node splits.

    Peers recognise a repeated transfer by its token. The token depends on the recipients, so that nodes which split
    differently never give two different parts one token.
    """
    digest = hashlib.sha256("\0".join(sorted(recipient.address for recipient in recipients)).encode())
    if token.rpartition("/")[2].count(".") >= SPLITS_MAX:
        token = token.rpartition(".")[0]
    return f"{token}.{digest.hexdigest()[:12]}"
