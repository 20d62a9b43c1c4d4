"""The `ratelimit` sink, which throttles messages and recipients per user, sender or client.

The node does the counting, over the whole cluster and as it does for `[[sender_limit]]`.
A command that the limit refuses is not counted. A count stays if the mail is refused later, because sinks do not learn
how a transaction ends.

Manual: docs/builtin-sinks.md.
"""

from typing import Literal

import structlog

from smtp_edge.config.values.networks import find_client_key
from smtp_edge.config.values.sender_names import identify
from smtp_edge.sinks.api import Client, Envelope, Recipient, Sink, TempFail, Verdict

log = structlog.get_logger()


class RateLimit(Sink):
    """A sink that throttles senders with temporary refusals. Raises ValueError for invalid settings.

    Settings:
        by: Who has a count of its own; `client` means the client's address.
        messages: Most messages in `per_s`; 0 = no limit.
        recipients: Most recipients in `per_s`; 0 = no limit.
        per_s: Period in seconds.
    """

    checks_existence = False

    def __init__(
        self,
        by: Literal["user", "sender", "sender domain", "client"] = "user",
        messages: int = 0,
        recipients: int = 0,
        per_s: float = 3600,
    ) -> None:
        if messages < 0 or recipients < 0 or not messages + recipients:
            raise ValueError("set a positive limit for messages, recipients or both")
        if per_s <= 0:
            raise ValueError("per_s must be a number of seconds above 0")
        self._by = by
        self._messages = messages
        self._recipients = recipients
        self._per_s = per_s

    async def mail(self, client: Client, envelope: Envelope) -> Verdict | None:
        """Count a message, and refuse it temporarily if the limit is reached."""
        return await self._take(self._messages, "messages", client, envelope)

    async def rcpt(self, client: Client, envelope: Envelope, recipient: Recipient) -> Verdict | None:
        """Count a recipient, and refuse it temporarily if the limit is reached."""
        return await self._take(self._recipients, "recipients", client, envelope)

    async def _take(self, count_max: int, what: str, client: Client, envelope: Envelope) -> Verdict | None:
        """Count one of `what`, which is messages or recipients, and return a temporary refusal if that exceeds the
        limit.
        """
        key = self._find_key(client, envelope)
        if not count_max or not key or client.peer_id:  # the first node has counted the mail of a peer
            return None
        wait_s = await self.node.throttle(f"{what} {key}", count_max, self._per_s)
        if not wait_s:
            return None
        # Event ratelimit.reached: A user, sender or client has reached its limit, and was told to try again.
        log.info("ratelimit.reached", what=what, by=self._by, key=key, wait_s=round(wait_s, 1))
        return TempFail(f"too many {what}, try again in {max(1, round(wait_s))} s", 450, "4.7.1")

    def _find_key(self, client: Client, envelope: Envelope) -> str:
        """Return the user, sender or client address against whose limit the mail counts, or "" if no limit applies."""
        sender = identify(client.user, envelope.sender, client.address)
        match self._by:
            case "user":
                return sender.user
            case "client":
                return find_client_key(client.address)
            case "sender":
                return envelope.sender and sender.sender
            case _:
                return sender.domain
