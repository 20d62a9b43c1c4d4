"""Decides whether a message may pass, or is held, deferred or refused because of its sender.

The acceptor asks for every message, however it has arrived (the hook `admit`).
Stops apply to all mail. Limits apply only at the node that takes a message from its client, so that it is counted
once, and also during a stop. A count is given back if the message is refused after all.
Limits count the envelope as the client gave it. A stop may also name the sender that a sink has put in its place.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from router.limits.limit import Limit
from router.policy import Submission
from smtp_edge.config.sections.senders import SenderLimitSettings
from smtp_edge.config.values.networks import find_client_key
from smtp_edge.config.values.sender_names import Sender, SenderNames, identify, narrow_names
from smtp_edge.core.dispatch.transfer import NO_RECORD, read_record
from smtp_edge.core.hooks import Ticket
from smtp_edge.core.queue.entry import Submitter
from smtp_edge.core.queue.wait import Hold, Holder
from smtp_edge.envelope import Client, ReceivedMessage
from smtp_edge.features.senders.exchange import Exchange
from smtp_edge.features.senders.ledger import Answer, Demand, Ledger, name_limit
from smtp_edge.features.senders.stops import Stops
from smtp_edge.reply import Reply

ASKS_MAX = 12
"""How often the other nodes are asked for quota for one message. If their wishes still collide, it is deferred."""
PAUSE_S = 0.01
"""The unit of the random pause after a collision of wishes. The longest pause doubles with each collision."""
PAUSE_S_MAX = 0.5
"""The longest pause after any number of collisions. The client waits during it."""
ACTIONS = ("defer", "hold", "refuse")
"""If a message exceeds several limits, the action that comes last here is taken."""
HELD = "held "
"""Marks the counts of held mail."""
HELD_TIMES = 10
"""Once this many times its limit is held, a sender is deferred, so that it cannot fill the queue."""
STRANGERS = "stranger's "
"""Marks the counts of clients that may not relay. They can claim any address, and must not use up its owner's limit."""
UNDECIDED = Reply(451, "your sending limit cannot be checked now, try again later", "4.7.1")


@dataclass(frozen=True, slots=True)
class Rule:
    """One limit of a `[[sender_limit]]` section."""

    section: SenderLimitSettings
    limit: Limit
    name: str
    """The name under which the limit is counted."""
    only: SenderNames
    exceptions: SenderNames

    def covers(self, sender: Sender) -> bool:
        """Return True if the section's `only` and `except` let the limit apply to the sender."""
        if self.exceptions and self.exceptions.find(sender):
            return False
        return not self.only or bool(self.only.find(sender))


@dataclass(frozen=True, slots=True)
class SenderUse:
    """How much of a limit a sender has used in the whole cluster."""

    name: str
    rule: Rule
    used: int


class Gate:
    """Applies the stops and limits. When a limit is exceeded, `on_above` gets the sender, the limit and the action."""

    def __init__(
        self,
        ledger: Ledger,
        stops: Stops,
        exchange: Exchange,
        on_above: Callable[[str, Limit, str], None],
        rng: random.Random,
    ) -> None:
        self._ledger = ledger
        self._stops = stops
        self._exchange = exchange
        self._on_above = on_above
        self._now = exchange.now
        self._wall = exchange.wall
        self._rng = rng
        self.rules: Sequence[Rule] = ()

    def configure(self, sections: Sequence[SenderLimitSettings]) -> None:
        """Use these limits. A limit keeps its counts if only its number or its action has changed."""
        self.rules = [
            Rule(
                section,
                limit,
                name_limit(section.by, limit),
                only=SenderNames(narrow_names(section.only, section.by)),
                exceptions=SenderNames(narrow_names(section.except_, section.by)),
            )
            for section in sections
            for limit in section.limits
        ]

    def check_recipient(self, client: Client, submission: Submission) -> Reply | None:
        """Return the refusal if the sender has used up a limit already, so that it need not send the mail data."""
        if client.peer_id or not self.rules:
            return None
        sender = identify(client.user, submission.sender, client.address)
        above = self._find_above(self._list_demands(sender, client.listener, submission.stranger, 1))
        if above is None:
            return None
        rule, demand = above
        if rule.section.action == "hold":
            return None
        _, key = demand.key
        return self._refuse(rule, key, rule.section.action)

    def check(self, message: ReceivedMessage, ticket: Ticket) -> Callable[[], Awaitable[Reply | None]] | None:
        """Count a message, and add its holds to `ticket`. Return None, or a coroutine function that decides."""
        client = message.client
        if self._stops.names and (name := self._find_stop(message)):
            ticket.holds += (Hold(Holder.STOP, name),)
        if client.peer_id or not self.rules:
            return None
        recipients = _count_recipients(message)
        if not recipients:
            return None
        sender = identify(client.user, (message.original or message.envelope).sender, client.address)
        wanted = self._list_demands(sender, client.listener, message.stranger, recipients)
        if not wanted or self._reserve([demand for _, demand in wanted], ticket) is Answer.TAKEN:
            return None
        return partial(self._decide, wanted, ticket)

    async def take(self, demands: Sequence[Demand], ticket: Ticket) -> Answer:
        """Count something in its limits if it fits them, and ask the other nodes if that is needed to know."""
        ledger = self._ledger
        wishes = Counter({demand.key: demand.cost for demand in demands})
        answer = self._reserve(demands, ticket)
        for number in range(ASKS_MAX):
            if answer is not Answer.ASK:
                return answer
            if number:
                await asyncio.sleep(self._rng.uniform(0, min(PAUSE_S_MAX, PAUSE_S * 2**number)))
            ledger.wishes += wishes
            try:
                await self._exchange.ask_talking()
                answer = self._reserve(demands, ticket, asked=True)
            finally:
                ledger.wishes -= wishes
                self._exchange.send_wishes()
        return Answer.UNKNOWN if answer is Answer.ASK else answer

    def list_uses(self, count: int) -> list[SenderUse]:
        """Return the `count` senders and limits of which the greatest part is used, the fullest first."""
        uses = sorted(self._list_largest_uses(count), key=lambda use: (-use.used / use.rule.limit.count, use.name))
        return uses[:count]

    def _find_stop(self, message: ReceivedMessage) -> str:
        """Return the name of a stop that covers a message, or an empty string. A peer names the original client."""
        client = message.client
        envelope = message.envelope
        transfer = message.transfer
        original = message.original
        address, user = ("", "") if client.peer_id else (client.address, client.user)
        if client.peer_id and transfer is not None:
            _, address, user = Submitter.decode(transfer.submitter)
            original = (read_record(transfer) or NO_RECORD).original
        return self._stops.names.find_any(user, ((original or envelope).sender, envelope.sender), address)

    def _reserve(self, demands: Sequence[Demand], ticket: Ticket, *, asked: bool = False) -> Answer:
        """Try once to count a message in its limits. If that succeeds, `ticket` learns how to undo it."""
        wall = self._wall()
        answer = self._ledger.take(demands, self._now(), wall, asked=asked)
        if answer is Answer.TAKEN:
            ticket.undo += (partial(self._give_back, demands, wall),)
        return answer

    def _give_back(self, demands: Sequence[Demand], taken_at: float) -> None:
        self._ledger.give_back(demands, taken_at, self._now(), self._wall())
        self._exchange.send_news()  # the client may try another node next

    def _list_largest_uses(self, count: int) -> Iterator[SenderUse]:
        """Yield for each limit at least the `count` covered senders that have used most of it, if there are as many."""
        wall = self._wall()
        for rule in self.rules:
            by = rule.section.by
            named = len(rule.section.except_) + len(rule.section.only)
            for name in (rule.name, STRANGERS + rule.name):
                for key, used in self._ledger.find_largest(name, count + named, wall):
                    sender = identify("", key, "") if by == "sender" else Sender(**{by: key.partition("/")[0]})
                    if rule.covers(sender):
                        yield SenderUse(f"{by}:{key}", rule, used)

    def _list_demands(
        self, sender: Sender, listener: str, stranger: bool, recipients: int
    ) -> list[tuple[Rule, Demand]]:
        """Return each limit that applies to a message with this many recipients, and what the message needs of it."""
        wanted = []
        for rule in self.rules:
            by = rule.section.by
            listeners = rule.section.listeners
            key = find_client_key(sender.client) if by == "client" else getattr(sender, by)
            is_at_listener = not listeners or listener in listeners
            if key and is_at_listener and rule.covers(sender):
                name = STRANGERS + rule.name if stranger and by in ("sender", "domain") else rule.name
                wanted.append((rule, Demand((name, key), rule.limit.cost(recipients), rule.limit.count)))
        return wanted

    async def _decide(self, wanted: Sequence[tuple[Rule, Demand]], ticket: Ticket) -> Reply | None:
        """Decide about a message that did not fit at once. Return its refusal, or None if it passes or is held."""
        if await self.take([demand for _, demand in wanted], ticket) is Answer.TAKEN:
            return None
        above = self._find_above(wanted)
        if above is None:
            return UNDECIDED
        rule, ((name, key), cost, count_max) = above
        action = rule.section.action
        if action == "hold":
            held_demand = Demand((HELD + name, key), min(cost, count_max), HELD_TIMES * count_max)
            if await self.take([held_demand], ticket) is Answer.TAKEN:
                self._on_above(f"{rule.section.by}:{key}", rule.limit, action)
                ticket.holds += (Hold(Holder.LIMIT, f"{rule.section.by}:{key}"),)
                return None
            action = "defer"
        elif (too_small := next((rule for rule, demand in wanted if demand.cost > demand.count_max), None)) is not None:
            return _refuse_size(too_small)
        return self._refuse(rule, key, action)

    def _find_above(self, wanted: Sequence[tuple[Rule, Demand]]) -> tuple[Rule, Demand] | None:
        """Return the exceeded limit that has the most severe action, with its demand, or None if none is exceeded."""
        wall = self._wall()
        above = [(rule, demand) for rule, demand in wanted if self._ledger.is_above(demand, wall)]
        return max(above, key=_rank_action, default=None)

    def _refuse(self, rule: Rule, key: str, action: str) -> Reply:
        self._on_above(f"{rule.section.by}:{key}", rule.limit, action)
        text = f"the sending limit of {rule.limit} for this {rule.section.by} is reached"
        return Reply(550, text, "5.7.1") if action == "refuse" else Reply(450, f"{text}, try again later", "4.7.1")


def _refuse_size(rule: Rule) -> Reply:
    """Return the refusal of a message that no waiting would let pass. Its sender has not reached the limit by that."""
    text = f"the message has more recipients than the sending limit of {rule.limit} for this {rule.section.by}"
    return Reply(550, text, "5.5.3")


def _rank_action(exceeded: tuple[Rule, Demand]) -> int:
    rule, _ = exceeded
    return ACTIONS.index(rule.section.action)


def _count_recipients(message: ReceivedMessage) -> int:
    """Count the recipients that the client gave, except those that a sink has refused or removed."""
    if message.original is None:
        return len(message.envelope.recipients) - len(message.refused)
    taken = set(message.envelope.recipients).difference(recipient for recipient, _ in message.refused)
    return len(message.original.narrow(taken).recipients) or min(len(taken), 1)  # a sink may have replaced them all
