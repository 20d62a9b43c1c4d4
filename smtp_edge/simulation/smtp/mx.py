"""Simulated MX hosts, which receive the mail of one or many domains and may limit or block each relay's address.

The hosts of one group act as a single server: they fail together, and any connection serves all their domains.
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from fnmatch import fnmatchcase

from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.reply import Reply
from smtp_edge.simulation.smtp.host import ModelledHost
from smtp_edge.simulation.smtp.server import EnvelopeReplies

BLOCKED = Reply(550, "Your IP address is on our block list", "5.7.1")
TOO_MANY_CONNECTIONS = Reply(421, "Too many connections from your address", "4.7.0")


@dataclass(eq=False, kw_only=True)
class ModelledMx(ModelledHost):
    """The MX hosts of some domains. Relays are given by their node ids."""

    domains: tuple[str, ...]
    """Lower-case patterns of the domains, in which `*` stands for any characters."""
    host_names: tuple[str, ...] = ()
    """The names in the MX records of these domains. If there are none, each domain is its own MX host."""
    blocked: Collection[str] = ()
    """The relays whose mail is refused at RCPT because of their address."""
    sessions_max: int = 0
    """The most connections that the hosts accept from each relay; 0 means no limit."""
    sessions: Counter[str] = field(default_factory=Counter)
    """For each relay, the number of connections that carry a message or are being opened."""
    opened: int = 0
    """How many connections all relays have opened so far."""

    def serves(self, domain: str) -> bool:
        """Return True if these hosts receive the mail of a domain."""
        return any(fnmatchcase(domain, pattern) for pattern in self.domains)

    def greet(self, client: str) -> tuple[str, Reply] | None:
        """Count a new connection of a relay, and return the command at which it is refused with the reply, or None."""
        self.opened += 1
        if 0 < self.sessions_max < self.sessions[client]:
            self.throttled += 1
            return "greeting", TOO_MANY_CONNECTIONS
        return super().greet(client)

    def answer_envelope(self, job: DeliveryJob, client: str) -> EnvelopeReplies | None:
        """Return the refusals of the sender and the recipients, or None."""
        if client in self.blocked:
            return EnvelopeReplies(rcpt=(BLOCKED,) * len(job.envelope.recipients))
        return super().answer_envelope(job, client)
