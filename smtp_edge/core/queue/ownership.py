"""The callbacks by which a node learns of takeovers, from a shared PostgreSQL database or from second copies."""

from collections.abc import Awaitable, Callable, Mapping, Sequence

from gossip.linkstate import NodeId
from router.policy import PolicyRefusal
from smtp_edge.base.monitoring.causes import Cause, Level
from smtp_edge.core.queue.entry import Claim

type FindReceived = Callable[[Mapping[str, int]], Awaitable[Mapping[str, str]]]
"""A function that looks up which of some relay-to-relay transfers have arrived, and where those messages are now.

See `DatabaseStore.find_received`.
"""


class OwnershipObserver:
    """Receives notifications, on the event loop, when nodes take over each other's mail.

    The methods do nothing; a node overrides them.
    """

    def wants_mail(self) -> bool:
        """Return False if this node must not take over any mail now."""
        return True

    def refuse_mail(self, class_id: str, policy: str | None) -> PolicyRefusal | None:
        """Return why this node may not deliver a dead node's delivery, or None if it may. Any thread may call this.

        The arguments are the delivery's columns. `policy` is None if its release does not store one.
        """
        return None

    def taken_over(self, relay: str, count: int, *, done: bool) -> None:
        """Note that this node has taken over `count` messages of a dead node.

        The last call of a takeover has `done` set, and its `count` is the total.
        """

    def shared(self, relay: str) -> None:
        """Note that the mail of the dead `relay` has been divided among the others, possibly including this one."""

    def regained(self, left: int, lost: Callable[[Claim], bool]) -> None:
        """Note that this node was declared dead and is back, with `left` messages still its own.

        `lost` returns True for each claim whose message another node has taken over.
        """

    def keep(self, is_void: Callable[[Claim], bool]) -> Sequence[Claim] | None:
        """Stop working on the claims that `is_void` selects, and return the others, or None if they are not known."""
        return None

    def given_back(self) -> None:
        """Note that deliveries on which nobody worked can be claimed again."""

    def show(self, cause: Cause, subject: str, text: str, advice: str = "", *, level: Level | None = None) -> None:
        """Show a finding about the shared database, or clear it if `text` is empty."""

    def exchange_timelines(self, own: str) -> Mapping[str, str]:
        """Tell the other nodes the timeline of this node's database server, and return theirs by their names."""
        return {}

    async def hold_unknown(self, relay: str, is_spared: Callable[[str], bool]) -> None:
        """Hold mail unless spared, because `relay` may have taken it over and forgotten that. Raises StoreError."""

    def resume_sending(self) -> None:
        """Resume deliveries, which were paused while another node might have taken over the mail."""

    def resolve_doubts(self, relay: NodeId, find_received: FindReceived) -> None:
        """Find out whether the messages that were sent to the dead `relay` without an answer had arrived there.

        `find_received` asks the node that has taken over its mail.
        """

    def failed(self, relay: str, reason: str) -> None:
        """Note that a takeover has failed, or that stored mail cannot be sent, for the given reason.

        `relay` is the name of the node whose mail is affected. The call is repeated while the failure lasts.
        """
