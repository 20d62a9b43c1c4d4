"""Defines the states of a next hop. It imports next to nothing, so that commands start quickly."""

import enum


class HopState(enum.StrEnum):
    """Whether a next hop takes mail from this node, and if not, why.

    The best state comes first, and where nodes differ about a host, the first counts. A link's circuit breaker knows
    only some states. `router.explain.conditions` adds the others for operators, and gossip passes them on by name.
    The manual's list of states is generated from the docstrings below.
    """

    UP = "up"
    """The hop works."""
    SUSPECT = "suspect"
    """The hop seems to fail, and gets one message at a time."""
    LATE = "late"
    """The host's canaries arrive late, so it gives way to punctual hosts (docs/canaries.md)."""
    UNKNOWN = "unknown"
    """The hop has not been tried yet."""
    HALF_OPEN = "half-open"
    """The hop answers again after a failure, and gets one message at a time."""
    OUT_OF_QUOTA = "out-of-quota"
    """The hop has used up a quota (docs/limits.md)."""
    SET_ASIDE = "set-aside"
    """The host accepts mail, but its canaries do not arrive (docs/canaries.md)."""
    HANGING = "hanging"
    """The hop answers probes, but leaves mail unanswered for far longer than usual."""
    REFUSING = "refusing"
    """The hop accepts connections, but refuses every session, the login or all mail (docs/refusals.md)."""
    DOWN = "down"
    """The hop has failed, and gets no mail."""
    DRAINING = "draining"
    """An operator has taken the hop out of service."""
    STANDBY = "standby"
    """The host gets this node's mail through other nodes (docs/limits.md#direct-users)."""

    @property
    def words(self) -> str:
        """The state as it follows "is" in a sentence."""
        return "refusing mail" if self is HopState.REFUSING else self.value.replace("-", " ")

    @property
    def is_fault(self) -> bool:
        """Whether a hop in this state takes no mail for another reason than its quota."""
        return not self.takes_mail and self is not HopState.OUT_OF_QUOTA

    @property
    def takes_mail(self) -> bool:
        """Whether a hop in this state gets ordinary mail, from this node or through others."""
        return self in _TAKING_MAIL


_TAKING_MAIL = frozenset(
    {HopState.UP, HopState.SUSPECT, HopState.LATE, HopState.UNKNOWN, HopState.HALF_OPEN, HopState.STANDBY}
)
