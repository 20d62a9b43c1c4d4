"""Keeps all nodes together within a limit of a minute or less, by spacing their messages evenly.

Each node sends at its own part of the limit, and advertises that part and its demand. From the demands, every node
computes the same max-min fair division. A node lowers its part at once, but raises it only by what the others
have given up, so the parts never add up to more than the limit while they move. Parts are whole numbers,
because fractions could put one message too many into a period.

A node that does not advertise the limit keeps an equal part.
"""

import math
from collections.abc import Collection, Mapping
from fractions import Fraction

from gossip.linkstate import LimitUse
from router.decay import MovingRate
from router.limits.limit import Limit
from router.limits.presence import WHOLE

MARGIN_S = 0.045
"""A period counts as `period * (1 + MARGIN_SHARE) + MARGIN_S`, because a host counts some messages later than others.

With a higher value the host refuses less often, and less of its rate is used.
"""
MARGIN_SHARE = 0.015
"""The part of that margin which grows with the period."""
SLACK_S = 0.025
"""A message that begins up to this late does not delay the next one. It is more than a timer's usual lateness."""
HANDOVER_S = 1.1
"""A larger part does not shorten the running gap below this time, because another node may just have used that part.

With a higher value, single messages wait longer for a part of a low rate.
"""
USE_TAU_S = 1.0
"""The time constant with which a node measures its use of the limit. With a higher value, parts move more slowly."""
USE_TAU_GAPS = 4
"""That average spans at least this many gaps between messages, or a single message would claim all of a low limit."""
BUSY_MESSAGES = 5
"""Relays at which at least this many messages wait, and more than the limit allows, report the same demand."""
PERCENT_STEP = 10
"""A node rounds its use of a limit to a multiple of this percentage, so that its report changes less often."""
TURN_PERIODS = 20
"""If a limit cannot be divided evenly, the remainder moves on to other nodes after this many periods."""


class Pace:
    """One node's token bucket for a short limit. `key` identifies the limit among the nodes, whatever it is for."""

    def __init__(self, key: str, limit: Limit) -> None:
        self.key = key
        self.limit = limit
        self.part = limit.count
        """How much of the limit's count this node may use in each period."""
        self.next_at = -math.inf
        """When the next message may begin. It is infinite while this node's part is 0."""
        self._demand = 0
        """How much of the limit's count this node could use in each period."""
        self._advertised_demand = 0
        tau_s = max(USE_TAU_S, USE_TAU_GAPS * limit.period_s / limit.count)
        self._sent = MovingRate(tau_s)
        """The cost that this node sends in a second."""
        self._accepted = MovingRate(tau_s)
        """The cost that the host accepts in a second."""
        self._tau_kept_until = -math.inf
        """Until this time, that average spans several transactions of the largest recent size."""
        self._accepted_percent = 0
        """The share of the limit that the host accepts from this node."""
        self._senders: set[str] = set()
        """The other nodes that had a demand at the last `update_part`. They may have sent since their reports."""
        self._started_at = -math.inf
        """When the first message of the current burst began."""
        self._late_s = 0.0
        """By how much `note_opening` has delayed the messages of the current burst."""
        self._span_s = limit.period_s * (1 + MARGIN_SHARE) + MARGIN_S

    @property
    def cluster_mps(self) -> float:
        """The messages a second that all nodes together send at most, after the margin."""
        return self.limit.count / self._span_s

    def is_idle(self, now: float) -> bool:
        """Return True if this node neither wants nor has lately used any of the limit, and has advertised that."""
        is_in_gap = now < self.next_at < math.inf
        return not any((self._demand, self._advertised_demand, self._accepted_percent, is_in_gap))

    def spend(self, cost: int, now: float) -> None:
        """Count a message that begins now, and delay the next one in proportion to `cost`.

        This node may send `part` messages in each period, and spaces them evenly.
        """
        # A burst begins after a period without mail, or after a trickle, which keeps too few sessions open for it.
        is_trickle = now > self.next_at + self._span_s / 2
        if is_trickle or now > self._sent.updated_at + self._span_s:
            self._started_at = now
            self._late_s = 0.0
        if self.part:
            self.next_at = max(self.next_at, now - SLACK_S) + cost * self._span_s / self.part
        self._sent.add(cost, now)

    def give_back(self, cost: int) -> None:
        """Shorten the gap after a message that has used less than `spend` was told."""
        if self.part:
            self.next_at -= cost * self._span_s / self.part

    def accept(self, cost: int, now: float) -> None:
        """Count a message that the host has accepted, or refused for good. Either has made use of its turn."""
        tau_s = max(USE_TAU_S, USE_TAU_GAPS * cost * self.limit.period_s / self.limit.count)
        if tau_s >= self._accepted.tau_s or now >= self._tau_kept_until:
            self._accepted.add(0, now)
            self._accepted.tau_s = tau_s
            self._tau_kept_until = now + tau_s
        self._accepted.add(cost, now)

    def step_aside(self) -> None:
        """Delay the next message by half a turn, because the host has refused one although the limit was kept.

        Nodes with equal parts send in step, so a host that allows no burst would refuse the same node every time.
        """
        if self.part < self.limit.count:
            self.next_at += 0.5 / self.cluster_mps

    def note_opening(self, began: float, opening_s: float) -> None:
        """Delay the next message if one at the start of a burst has waited `opening_s` for its session to open.

        The host counts such a message late. Without the delay, it would fall into one period with later messages, and
        together they would exceed the limit.
        """
        late_s = min(opening_s, self.limit.period_s) - MARGIN_SHARE * self.limit.period_s
        if self._started_at <= began < self._started_at + self._span_s and late_s > self._late_s:
            self.next_at += late_s - self._late_s
            self._late_s = late_s

    def update_part(
        self,
        node_id: str,
        others: Mapping[str, LimitUse | None],
        waiting: int,
        now: float,
        wall: float,
        share: Fraction = WHOLE,
    ) -> bool:
        """Update this node's demand and its part of the limit. `waiting` messages are held back here.

        `others` has the latest report of each other node that uses the limit, or None if there is no recent one.
        Together they may use this `share` of the limit. Return True if a node that was sending has left its part.
        """
        count = math.floor(share * self.limit.count)
        users = [node_id, *others]
        self._accepted_percent = PERCENT_STEP * round(100 / PERCENT_STEP * self._accepted.read(now) / self.cluster_mps)
        self._update_demand(waiting, divide(count, node_id, users), now)
        reports = {node: use for node, use in others.items() if use is not None}
        silent_parts = sum(divide(count, node, users) for node in others if node not in reports)
        available = max(1, count - silent_parts)
        demands = {node: use.demand for node, use in reports.items()} | {node_id: self._demand}
        turn = int(wall // (TURN_PERIODS * self.limit.period_s))
        fair_part = _divide_fairly(available, demands, turn)[node_id]
        unclaimed = available - sum(use.part for use in reports.values())
        # The others divide by the demand that was advertised, and may claim a part that only a newer one earns.
        agreed_part = _divide_fairly(available, demands | {node_id: self._advertised_demand}, turn)[node_id]
        # If several nodes have claimed the same part, only those above their fair part give way. If all did, they
        # would claim it again together, and none would ever send.
        part = min(fair_part, max(self.part, min(unclaimed, agreed_part)))
        has_spare_turns = bool(reports) and sum(map(self._estimate_use, reports.values())) + part <= available
        self._set_part(part, now, has_spare_turns=has_spare_turns)
        # A node that has gone on standby, or away, no longer waits out the gap after its last message.
        departed = self._senders - reports.keys()
        self.next_at += len(departed) / self.cluster_mps
        self._senders = {node for node, use in reports.items() if use.demand}
        return bool(departed)

    def _estimate_use(self, report: LimitUse) -> float:
        """Return the most of the limit's count that another node can have used lately, from its report.

        At the start of a backlog, that is far less than its demand.
        """
        if not report.accepted_percent:
            return report.demand
        unused_share = 1 - (report.accepted_percent + PERCENT_STEP / 2) / 100
        unused_share *= math.exp(-HANDOVER_S / self._accepted.tau_s)  # the node has gone on sending since its report
        return min(report.demand, (1 - unused_share) * self.limit.count)

    def _update_demand(self, waiting: int, equal_part: int, now: float) -> None:
        """Set the demand to what this node has sent lately, plus what waits, in messages for each period.

        The nodes divide a shared rate limit according to their demands.
        """
        period_s = self.limit.period_s
        demand = round((self._sent.read(now) + waiting / self._sent.tau_s) * period_s)
        if waiting:  # a single message must not be rounded away, or it would never get a part
            demand = max(demand, 1)
        if self.next_at > now:  # the node keeps its part until the gap after its last message is over
            demand = max(demand, min(self.part, equal_part))
        self._demand = min(demand, compute_demand_max(self.limit))

    def give_up_part(self, now: float) -> None:
        """Use none of the limit until the next `update_part`."""
        self._set_part(0, now)

    def advertise(self) -> LimitUse:
        """Return this node's demand and part, for the other nodes."""
        self._advertised_demand = self._demand
        return self.describe_use()

    def describe_use(self) -> LimitUse:
        """Return what `advertise` would, as of the last `update_part`."""
        return LimitUse(self.key, demand=self._demand, part=self.part, accepted_percent=self._accepted_percent)

    def _set_part(self, part: int, now: float, *, has_spare_turns: bool = False) -> None:
        """Set how many messages of each period this node may send, and rescale the wait for its next message.

        `has_spare_turns` says that the other nodes do not use the whole limit.
        """
        if not part:
            self.next_at = math.inf
        elif not self.part:  # if the others have just used the whole limit, the first message waits for one gap
            self.next_at = now if has_spare_turns else now + self._span_s / part
        elif self.next_at > now:
            left_s = self.next_at - now
            self.next_at = now + max(left_s * self.part / part, min(left_s, HANDOVER_S))
        self.part = part


def compute_demand_max(limit: Limit) -> int:
    """Return the demand that a node reports if it has a backlog, however large that is."""
    return max(limit.count, BUSY_MESSAGES * limit.period_s)


def divide(total: int, node_id: str, users: Collection[str]) -> int:
    """Return one node's equal part of `total`, at least 1. The nodes with the lowest ids get the remainder.

    `users` are the ids of all nodes that share the total, including `node_id`.
    """
    whole, rest = divmod(total, len(users))
    gets_more = sorted(users).index(node_id) < rest
    return max(1, whole + 1 if gets_more else whole)


def _divide_fairly(total: int, demands: Mapping[str, int], turn: int) -> dict[str, int]:
    """Divide `total` so that small demands are met and large ones get equal parts. What is left is divided equally.

    `turn` decides which of the nodes with equal demands get one more than the others.
    """
    nodes = sorted(demands)
    parts: dict[str, int] = {}
    first = turn % len(nodes)
    for node in sorted(nodes[first:] + nodes[:first], key=demands.__getitem__):
        parts[node] = min(demands[node], math.ceil(total / (len(nodes) - len(parts))))
        total -= parts[node]
    whole, rest = divmod(total, len(nodes))
    for node in nodes[:rest]:
        parts[node] += 1
    return {node: parts[node] + whole for node in nodes}
