"""Reads from the gossip database which other nodes share a limit, and what they report about it."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from gossip.linkstate import LimitUse, NodeRecord, Snapshot
from router.limits.presence import Presence, identify_machine

SILENT_S = 8.0
"""A node counts as silent when its last report is `SILENT_S + SILENT_PER_MEMBER_S * members` old.

With a higher value, the others go on using an outdated report for longer.
"""
SILENT_PER_MEMBER_S = 0.05
"""The allowance for large clusters, which send such reports less often."""


def name_withdrawal(hop_id: str) -> str:
    """Return the key of the report by which a node says that it takes no part of the limits of an exit."""
    return f"{hop_id} withdrawn"


@dataclass(frozen=True, slots=True)
class LimitReport:
    """What another node has last advertised about its exits and limits."""

    exits: frozenset[str]
    accounts: frozenset[str]
    uses: Mapping[str, LimitUse]
    valid_until: float
    """When the report is too old to be used. That time has passed if the node is away."""

    def is_user(self, hop_id: str, key: str) -> bool:
        """Return True if the reporting node takes a part of the limit named `key`, which is that of the exit `hop_id`.

        It does so if it has a link of its own to that exit, or if it says how much of the limit it has used, unless
        it has withdrawn (`router.links.withdrawals`).
        """
        return (hop_id in self.exits or key in self.uses) and name_withdrawal(hop_id) not in self.uses

    def may_use(self, hop_id: str, key: str) -> bool:
        """Return True if the node is a user, would become one without the others, or has counts of the limit."""
        if name_withdrawal(hop_id) in self.uses:
            return key in self.uses
        return self.is_user(hop_id, key) or hop_id in self.accounts

    def find_use(self, key: str, now: float) -> LimitUse | None:
        """Return the node's report on a limit, unless it is missing or too old. A final report stays valid."""
        use = self.uses.get(key)
        return use if use is not None and (now < self.valid_until or use.is_final) else None


@dataclass(frozen=True)
class LimitReports:
    """One state of the gossip database, which has arrived at `received_at`, as the node `node_id` sees it.

    `others` are the records of the other members, with only their links to exits. `forgotten` are the nodes that an
    operator has declared gone for good. They get no part of any limit.
    """

    node_id: str
    snapshot: Snapshot
    others: Sequence[NodeRecord] = ()
    received_at: float = 0.0
    forgotten: Collection[str] = ()

    @cached_property
    def presence(self) -> Presence:
        """The members that have neither stopped nor been forgotten."""
        members = [node for node in self.snapshot.nodes if not node.info.left and node.node_id not in self.forgotten]
        return Presence(self.node_id, members, self.snapshot.away)

    def list_users(self, hop_id: str, key: str, now: float) -> dict[str, LimitUse | None]:
        """Return the present nodes that use a hop, each with its recent report on the limit `key`, or else None."""
        present = self.presence.present
        users = ((node_id, report) for node_id, report in self._reports.items() if report.is_user(hop_id, key))
        return {node_id: report.find_use(key, now) for node_id, report in users if node_id in present}

    def list_uses(self, key: str, now: float) -> list[LimitUse]:
        """Return the other nodes' recent reports on the limit `key`."""
        return list(self.map_uses(key, now).values())

    def map_uses(self, key: str, now: float) -> dict[str, LimitUse]:
        """Return the other nodes' recent reports on the limit `key`, by node id."""
        return {node_id: use for node_id, use in self.list_users("", key, now).items() if use is not None}

    def group_uses_by_machine(self, key: str, now: float) -> list[list[LimitUse]]:
        """Return the reports of `list_uses` for each machine. The first is this node's, whose list may be empty."""
        machines: dict[str, str] = {node.node_id: identify_machine(node) for node in self.snapshot.nodes}
        groups: dict[str | None, list[LimitUse]] = {machines.get(self.node_id): []}
        for node_id, use in self.map_uses(key, now).items():
            groups.setdefault(machines[node_id], []).append(use)
        return list(groups.values())

    def list_holders(self, hop_id: str, key: str, now: float) -> dict[str, LimitUse | None]:
        """Return all nodes that may use a hop, even if they are absent or on standby, in the form of `list_users`."""
        holders = ((node_id, report) for node_id, report in self._reports.items() if report.may_use(hop_id, key))
        return {node_id: report.find_use(key, now) for node_id, report in holders}

    def list_on_standby(self, hop_id: str) -> set[str]:
        """Return the nodes that have an account at a hop, but send its mail through other nodes (are on standby).

        The set is empty if a node uses the hop without having advertised an account there.
        """
        reports = self._reports.items()
        if any(hop_id in report.exits and hop_id not in report.accounts for _, report in reports):
            return set()
        return {node_id for node_id, report in reports if hop_id in report.accounts and hop_id not in report.exits}

    def list_known(self) -> list[str]:
        """Return the nodes of which it is known whether they use a hop: those with any link, and forgotten ones."""
        with_links = [node.node_id for node in self.snapshot.nodes if node.links and node.node_id != self.node_id]
        return [*self.forgotten, *with_links]

    def describe_members(self, now: float) -> object:
        """Return a value that changes whenever a node joins, leaves, falls silent or is heard again."""
        heard = {node_id: now < report.valid_until for node_id, report in self._reports.items()}
        return heard, self.presence.present, self.presence.away, self.list_known()

    def list_changed_hops(self, earlier: LimitReports) -> set[str]:
        """Return the ids of the hops about which a node says something else than in an `earlier` state."""
        hop_ids: set[str] = set()
        for node_id in self._reports.keys() & earlier._reports.keys():
            new = self._reports[node_id]
            old = earlier._reports[node_id]
            hop_ids |= new.exits ^ old.exits
            hop_ids |= new.accounts ^ old.accounts
            if new.uses != old.uses:
                keys = (key for key in {*new.uses, *old.uses} if new.uses.get(key) != old.uses.get(key))
                hop_ids.update(key.partition(" ")[0] for key in keys)
        return hop_ids

    @cached_property
    def _reports(self) -> dict[str, LimitReport]:
        """What the other nodes have advertised, by node id."""
        valid_s = SILENT_S + SILENT_PER_MEMBER_S * len(self.snapshot.nodes)
        away = frozenset(self.snapshot.away)
        return {
            node.node_id: LimitReport(
                exits=frozenset(link.hop for link in node.links),
                accounts=frozenset(node.info.accounts),
                uses={use.key: use for use in node.load.limits},
                valid_until=self.received_at - node.load_age_s + (0.0 if node.node_id in away else valid_s),
            )
            for node in self.others
            if node.node_id not in self.forgotten
        }
