"""The places at which features attach to the core. A node has one `Hooks`, and the core knows no feature by name.

    hook        is asked                                               used by
    listeners   for the sessions of a listener that is not SMTP        HTTP submission
    admit       before a message is accepted                           sender limits and stops, canaries, feedback
    webhooks    for a request that a provider posts to a listener      feedback
    hold        before a delivery is routed                            sender stops, mail that crashes the node
    pause       before `bar`, whether its answer has to be awaited     suppressed addresses
    bar         before a delivery is routed, for recipients that fail  suppressed addresses
    mark        before an attempt, for header fields to add            feedback
    exits       for the attempts at an exit that is not SMTP           provider APIs
    attempted   when an attempt has ended                              feedback, health
    settling    before an outcome is stored, to add to its commit      delivery events
    released    when an operator releases held messages                mail that crashes the node
    adopted     when the node has taken over mail of a dead node       sender stops

A feature attaches only while it has something to do, so that a message pays nothing for features that are not in use.
Second copies and PostgreSQL need no hook, because each is a kind of store. Plugins of users are sinks, not hooks.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Protocol

from router.decision import Hop
from router.policy import Submission
from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.core.queue.entry import Claim, QueueEntry, Settlement
from smtp_edge.core.queue.wait import Hold
from smtp_edge.core.send.attempt import AttemptResult, ExitClient
from smtp_edge.envelope import Client, ReceivedMessage, Recipient
from smtp_edge.reply import Reply


class Hook[T](list[T]):
    """The features that are attached to one place, in the order in which they are asked."""

    def attach(self, feature: T, *, when: bool = True) -> None:
        """Attach a feature unless it is attached already. If `when` is False, detach it instead."""
        if when and feature not in self:
            self.append(feature)
        elif not when and feature in self:
            self.remove(feature)


@dataclass(slots=True)
class Ticket:
    """What the hook `admit` has decided about one arriving message."""

    holds: tuple[Hold, ...] = ()
    undo: tuple[Callable[[], None], ...] = ()
    """Functions that give back what was reserved for the message. They are called if it is certainly not kept."""
    is_taken: bool = False
    """Whether a feature answers the message itself, so that no later one is asked about it."""


class Admission(Protocol):
    """A check that may refuse or hold a message as it arrives."""

    def check_recipient(self, client: Client, submission: Submission) -> Reply | None:
        """Return a refusal for RCPT if the message would be refused anyway."""

    def check(self, message: ReceivedMessage, ticket: Ticket) -> Callable[[], Awaitable[Reply | None]] | None:
        """Fill in `ticket`. Return None if that is done, or else a coroutine function that returns None or a reply.

        A message that gets a reply here is not kept.
        """


class WebhookRefusal(Exception):
    """Raised to refuse the request to a webhook with an HTTP status."""

    def __init__(self, status: int, detail: str) -> None:
        super().__init__(detail)
        self.status = status


class Webhook(Protocol):
    """The receiver of the requests that are posted to one path of the HTTP listeners."""

    def admits(self, authorization: str) -> bool:
        """Return True if the value of an Authorization field has the webhook's secret."""

    async def take(self, body: bytes, headers: Mapping[str, str]) -> int:
        """Store what an admitted request reports, and return the number of reports. Raises WebhookRefusal."""


@dataclass(frozen=True, slots=True)
class Hooks:
    """All hooks of one node. The table at the top of this module says when each is asked."""

    listeners: dict[str, Callable[[ListenerSettings], Callable[..., Any]]] = field(default_factory=dict)
    """For each `protocol`, a blocking function that returns what builds the sessions of such a listener."""
    admit: Hook[Admission] = field(default_factory=Hook)
    webhooks: dict[str, Webhook] = field(default_factory=dict)
    """The webhooks by their paths."""
    hold: Hook[Callable[[QueueEntry], Hold | None]] = field(default_factory=Hook)
    pause: Hook[Callable[[Claim], bool]] = field(default_factory=Hook)
    """Each function returns True to keep a delivery in memory until `Dispatcher.resume`, which must follow soon."""
    bar: Hook[Callable[[Claim], Mapping[Recipient, Reply]]] = field(default_factory=Hook)
    """Each function returns the recipients that bounce without an attempt, with their replies."""
    mark: Hook[Callable[[Hop, str, bytes], bytes]] = field(default_factory=Hook)
    """Each function gets the next hop, the queue id and the header, and returns the fields to send before it."""
    exits: Hook[ExitClient] = field(default_factory=Hook)
    attempted: Hook[Callable[[Hop, Claim, AttemptResult], None]] = field(default_factory=Hook)
    settling: Hook[Callable[[Claim, Settlement, datetime], Settlement]] = field(default_factory=Hook)
    """Each function gets an outcome with its time, and returns the outcome with any further `reports`."""
    released: Hook[Callable[[Sequence[str]], None]] = field(default_factory=Hook)
    """Each function gets the queue ids of the messages, before they are released."""
    adopted: Hook[Callable[[], None]] = field(default_factory=Hook)

    def find_holds(self, entry: QueueEntry) -> list[Hold]:
        """Return the holds that a message must get."""
        return [hold for find in self.hold if (hold := find(entry)) is not None]

    def find_bars(self, claim: Claim) -> dict[Recipient, Reply]:
        """Return the recipients of a delivery that bounce without an attempt, with their replies."""
        bars: dict[Recipient, Reply] = {}
        for find in self.bar:
            bars.update(find(claim))
        return bars

    def complete(self, claim: Claim, settlement: Settlement, at: datetime) -> Settlement:
        """Return an outcome with everything that features store in the same commit."""
        for add in self.settling:
            settlement = add(claim, settlement, at)
        return settlement
