"""Simulates smart hosts, which can refuse mail, greylist, throttle and reply slowly."""

import math
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from router.limits.limit import Limit
from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.reply import Reply
from smtp_edge.simulation.smtp.server import EnvelopeReplies, ModelledServer
from smtp_edge.testing.faults import SESSION_STAGES, HostReply, ReplyChooser, Stage

GREYLISTED = Reply(451, "Greylisted, come back later", "4.7.1")
TOO_FAST = Reply(454, "Sending rate exceeded", "4.7.0")
TOO_CROWDED = Reply(432, "Too many concurrent connections", "4.3.2")
SESSION_USED_UP = Reply(452, "Too many messages sent", "4.5.3")
TOO_LARGE = Reply(552, "Message too large", "5.3.4")


@dataclass(eq=False, kw_only=True)
class ModelledHost(ModelledServer):
    """A smart host. `deliver` is called for each message that it accepts, and returns an id for the reply, if any."""

    deliver: Callable[[DeliveryJob], str]
    now: Callable[[], float]
    replies: Sequence[HostReply] = ()
    """The rules by which the simulated host refuses mail. The first rule that applies is used."""
    size_bytes_max: int = 0
    greylist_s: float = 0.0
    """The host greylists each pair of sender and recipient for this many seconds after its first attempt."""
    limits: Sequence[Limit] = ()
    """MAIL is deferred if the message would exceed one of these. Calendar periods begin at the start of the mesh."""
    address_limits: Sequence[Limit] = ()
    """Further limits, for which the messages of each relay are counted separately."""
    lockout_s: float = 0.0
    """After a message has exceeded a limit, MAIL is deferred until nobody has tried it for this many seconds."""
    transactions_max: int = 0
    """MAIL is deferred while the host works on this many messages from all relays; 0 means no limit."""
    session_messages_max: int = 0
    """MAIL is deferred in a session that has carried this many messages, which stays open; 0 means no limit."""
    throttled: int = 0
    """How many messages the host has deferred because of one of these limits."""
    _counted: dict[tuple[Limit, str], deque[float]] = field(default_factory=lambda: defaultdict(deque))
    """The times of the messages or recipients that count now, by limit and by the relay that it is for, if any."""
    _locked_until: float = -math.inf
    _first_seen: dict[tuple[str, str], float] = field(default_factory=dict)
    _chooser: ReplyChooser = field(default_factory=ReplyChooser)

    def greet(self, client: str) -> tuple[str, Reply] | None:
        """Return the command at which a new session is refused, with the reply, or None."""
        for stage in SESSION_STAGES:
            if (refusal := self._refuse(stage, "", "")) is not None:
                return stage.upper() if stage in ("ehlo", "auth") else "greeting", refusal
        return None

    def refuse_used_session(self, carried: int) -> EnvelopeReplies | None:
        """Return the refusal of a further message in a session that has carried so many, or None."""
        if not 0 < self.session_messages_max <= carried:
            return None
        self.throttled += 1
        return EnvelopeReplies(mail=SESSION_USED_UP)

    def answer_envelope(self, job: DeliveryJob, client: str) -> EnvelopeReplies | None:
        """Return the refusals of the sender and the recipients, or None."""
        is_limited = self.limits or self.address_limits or self.transactions_max
        if is_limited and (refusal := self._throttle(len(job.envelope.recipients), client)):
            self.throttled += 1
            return EnvelopeReplies(mail=refusal)
        if not (self.replies or self.greylist_s or self.size_bytes_max):
            return None
        return self._apply_rules(job)

    def _apply_rules(self, job: DeliveryJob) -> EnvelopeReplies:
        """Return the refusals that the size limit, greylisting and `replies` give to MAIL, RCPT and DATA."""
        sender = job.envelope.sender
        if self.size_bytes_max and len(job.prefix) + job.data.size_bytes > self.size_bytes_max:
            return EnvelopeReplies(mail=TOO_LARGE)
        if (refusal := self._refuse("mail", sender, "")) is not None:
            return EnvelopeReplies(mail=refusal)
        rcpt = tuple(self._answer_rcpt(sender, to.address) for to in job.envelope.recipients)
        accepted = (to.address for to, refusal in zip(job.envelope.recipients, rcpt, strict=True) if refusal is None)
        data_refusals = (self._refuse("data", sender, address) for address in accepted)
        return EnvelopeReplies(rcpt=rcpt, data=next(filter(None, data_refusals), None))

    async def accept(self, job: DeliveryJob, client: str) -> Reply | None:
        """Refuse or accept a message after its final dot."""
        for recipient in job.envelope.recipients:
            if (refusal := self._refuse("dot", job.envelope.sender, recipient.address)) is not None:
                return refusal
        provider_id = self.deliver(job)
        return Reply(250, f"Ok: queued as {provider_id}" if provider_id else "Ok", "2.0.0")

    def _throttle(self, recipients: int, client: str) -> Reply | None:
        """Return the refusal of a message that exceeds a limit, or count the message and return None."""
        if 0 < self.transactions_max <= len(self.transactions):
            return TOO_CROWDED
        now = self.now()
        counters = {(limit, "") for limit in self.limits} | {(limit, client) for limit in self.address_limits}
        for limit, relay in counters:
            counted = self._counted[limit, relay]
            since = now - (now % limit.period_s if limit.calendar else limit.period_s)
            while counted and counted[0] < since:
                counted.popleft()
            # A transaction that is larger than a rate passes whenever some of the rate is left.
            cost = limit.cost(recipients) if limit.is_quota or limit.cost(recipients) <= limit.count else 1
            if now < self._locked_until or len(counted) + cost > limit.count:
                self._locked_until = now + self.lockout_s
                return TOO_FAST
        for limit, relay in counters:
            self._counted[limit, relay].extend([now] * limit.cost(recipients))
        return None

    def _answer_rcpt(self, sender: str, recipient: str) -> Reply | None:
        """Return the refusal of a recipient by a rule or by greylisting, or None."""
        refusal = self._refuse("rcpt", sender, recipient)
        if refusal is None and self.greylist_s:
            now = self.now()
            if now - self._first_seen.setdefault((sender, recipient), now) < self.greylist_s:
                return GREYLISTED
        return refusal

    def _refuse(self, stage: Stage, sender: str, recipient: str) -> Reply | None:
        """Return the reply of the first rule that applies at this stage, or None."""
        return self._chooser.choose(self.replies, stage, sender, recipient, self.now())
