"""The status of queue replication on one node, as the admin service and the command line show it."""

import enum
from dataclasses import dataclass


class CopiesState(enum.StrEnum):
    """Whether a node's waiting mail survives the loss of its disk, and why not. Gossip carries the values."""

    COPIED = "copied"
    PASSIVE = "passive"
    DATABASE = "database"
    NO_KEEPER = "no-keeper"
    OFF = "off"
    FEW_MACHINES = "few-machines"
    CLOSED_LINKS = "closed-links"
    MISSING_LINKS = "missing-links"


STATE_WORDS: dict[str, str] = {
    CopiesState.COPIED: "waiting mail has a second copy",
    CopiesState.PASSIVE: "waiting mail has a passive copy, which arrives held after the loss of a disk",
    CopiesState.DATABASE: "waiting mail is in PostgreSQL",
    CopiesState.NO_KEEPER: "no other node has a copy of all waiting mail",
    CopiesState.OFF: "waiting mail has one copy, because queue.copies is 1",
    CopiesState.FEW_MACHINES: (
        "waiting mail has one copy, because there are fewer than three machines, and no near one has a passive copy"
    ),
    CopiesState.CLOSED_LINKS: "waiting mail has one copy, because too many links are closed or are reserves",
    CopiesState.MISSING_LINKS: "waiting mail has one copy, because too few direct links between the machines work",
}


class KeeperReason(enum.StrEnum):
    """What sets a node's keeper apart from the next best one. Gossip carries the values."""

    ONLY = "only"
    DIRECT = "direct"
    ROUTES = "routes"
    VOTES = "votes"
    ZONE = "zone"
    NEAR = "near"
    EQUAL = "equal"
    STAND_IN = "stand-in"


REASON_WORDS: dict[str, str] = {
    KeeperReason.ONLY: "no other node can keep them",
    KeeperReason.DIRECT: "it has a direct link",
    KeeperReason.ROUTES: "it may deliver the most mail",
    KeeperReason.VOTES: "it can call a majority",
    KeeperReason.ZONE: "it is in the preferred zone",
    KeeperReason.NEAR: "it is near",
    KeeperReason.EQUAL: "no other node is better",
    KeeperReason.STAND_IN: "a better node was not available",
}


@dataclass(frozen=True, slots=True)
class CopiesStatus:
    """Which node has second copies of this node's mail, and whose copies this node has. Nodes are given by name.

    The fields have the names of those in the admin API.
    """

    wanted: bool = False
    """True if the waiting mail of this node should have a second copy."""
    keeper: str = ""
    """The node that has copies of all waiting mail. If empty, some mail may have only one copy."""
    asks: bool = False
    """True while this node sends no older mail, because another node may have taken it over."""
    owners: tuple[str, ...] = ()
    """The names of the nodes for which this node keeps second copies."""
    state: CopiesState = CopiesState.OFF
    passive_keeper: str = ""
    """The node that has passive copies of all waiting mail. It is not the `keeper`, because it sends none by itself."""
    keeper_reason: str = ""
    """The `KeeperReason` of either node."""


NO_COPIES = CopiesStatus()
