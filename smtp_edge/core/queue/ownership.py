"""The callbacks by which a node learns of takeovers between relays that share one PostgreSQL database."""

from __future__ import annotations

from collections.abc import Callable

from smtp_edge.core.queue.entry import Claim


class OwnershipObserver:
    """Receives notifications, on the event loop, when relays that share a database take over each other's mail.

    The methods do nothing; a node overrides them.
    """

    def wants_mail(self) -> bool:
        """Return False if this relay must not take over any mail now."""
        return True

    def taken_over(self, relay: str, count: int, *, done: bool) -> None:
        """Note that this relay has taken over `count` messages of a dead relay.

        The last call of a takeover has `done` set, and its `count` is the total.
        """

    def shared(self, relay: str) -> None:
        """Note that the mail of the dead `relay` has been divided among the others, possibly including this one."""

    def regained(self, left: int, lost: Callable[[Claim], bool]) -> None:
        """Note that this relay was declared dead and is back, with `left` messages still its own.

        `lost` returns True for each claim whose message another relay has taken over.
        """

    def failed(self, key: str, reason: str) -> None:
        """Note that a takeover has failed, or that stored mail cannot be sent, for the given reason.

        `key` identifies the problem. The call is repeated while the failure lasts.
        """
