"""Defines `Fault`, the common form in which all detectors report to operators."""

import enum
import hashlib
import math
from dataclasses import dataclass
from typing import NamedTuple

from router.decision import Hop, HopState
from router.health.streaks import Streak


class FaultKind(enum.IntEnum):
    """What is wrong with a next hop, in the order in which an operator must deal with it."""

    DRAINED = enum.auto()
    SESSIONS_FAIL = enum.auto()
    SET_ASIDE = enum.auto()
    """The host accepts mail, but its canaries do not arrive, so no mail is sent there."""
    SUSPENDED = enum.auto()
    HANGS = enum.auto()
    UNANSWERED = enum.auto()
    """Some mail is unanswered, or is answered late, which may yet be chance."""
    DEFERS_ALL = enum.auto()
    OUT_OF_QUOTA = enum.auto()
    LATE = enum.auto()
    """The hop takes mail, but its canaries arrive late."""
    REFUSES_ACCOUNT = enum.auto()
    """A reply has blamed the account, however few messages have got it."""
    REFUSES_SOME = enum.auto()
    DEFERS_SOME = enum.auto()
    REFUSES_SENDER = enum.auto()
    REFUSES_DOMAIN = enum.auto()
    DOMAIN_UNANSWERED = enum.auto()


STOP_ALL_MAIL = frozenset(
    {
        FaultKind.DRAINED,
        FaultKind.SESSIONS_FAIL,
        FaultKind.SET_ASIDE,
        FaultKind.SUSPENDED,
        FaultKind.HANGS,
        FaultKind.DEFERS_ALL,
        FaultKind.OUT_OF_QUOTA,
    }
)
"""The faults with which a hop takes none of a route's ordinary mail."""


class Scope(enum.StrEnum):
    """What a fault affects, and so which kind of success clears it. The values are part of the keys in gossip."""

    SESSION = "session"
    MAIL = "mail"
    CLASS = "class"
    SENDER = "sender"
    DOMAIN = "domain"


class FaultId(NamedTuple):
    """Identifies a fault by its hop and the mail that it affects. A success with the same id clears the fault."""

    hop: Hop
    scope: Scope
    class_id: str = ""
    name: str = ""
    """The sender or the recipients' domain."""

    @property
    def key(self) -> int:
        """A hash of 64 bits, which stands for this id in gossip."""
        text = "\0".join((self.hop.id, self.scope, self.class_id, self.name))
        return int.from_bytes(hashlib.blake2b(text.encode(errors="replace"), digest_size=8).digest())


@dataclass(frozen=True, slots=True)
class Fault:
    """Something that is wrong with a next hop. All times are monotonic seconds."""

    kind: FaultKind
    fault_id: FaultId
    state: HopState
    """The state in which the hop is shown because of it."""
    reason: str
    failed_at: float = -math.inf
    """When it last showed here, or was adopted from other nodes."""
    words: str = ""
    """The cause of a wait, as in `router.links.fault_words`. It is empty if no mail waits for this fault."""
    since: float = math.inf
    """When it began, if that is known."""
    streak: Streak | None = None
    """The refusals that it consists of."""
    can_peers_clear: bool = True
    """Whether its age and the success of other nodes count against it (`router.health.evidence`)."""
    is_outage: bool = True
    """False if it concerns only some senders or domains, or may still be chance."""
    is_first_hand: bool = True
    is_cleared_by_probe: bool = False
    """True if probes check the fault, so that its end is noticed without mail."""
    blames_address: bool = False
    """True if the host has objected to this node's address, about which the success of others says nothing."""
