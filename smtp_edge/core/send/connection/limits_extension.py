"""Reads the LIMITS extension of a next hop (RFC 9422), and splits a message's recipients to fit it.

    MAILMAX          transactions in one session: then a new connection
    RCPTMAX          recipients in one transaction: the rest follows in another one
    RCPTDOMAINMAX    different domains of recipients in one session: the rest follows in another session

Malformed limits (section 3.7 of the RFC) and unknown limits are ignored.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from smtp_edge.envelope import Recipient

_LIMIT = re.compile(r"(MAILMAX|RCPTMAX|RCPTDOMAINMAX)=([1-9]\d{0,5})", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class PeerLimits:
    """The limits that a server announced with the LIMITS extension (RFC 9422). 0 means no limit."""

    mail_max: int = 0
    rcpt_max: int = 0
    rcpt_domain_max: int = 0


NO_LIMITS = PeerLimits()


def parse_limits(argument: str) -> PeerLimits:
    matches = [_LIMIT.fullmatch(word) for word in argument.split()]
    values = {match[1].upper(): int(match[2]) for match in matches if match is not None}
    return PeerLimits(values.get("MAILMAX", 0), values.get("RCPTMAX", 0), values.get("RCPTDOMAINMAX", 0))


def read_limits(extensions: Mapping[str, str], recipients_max: int) -> PeerLimits:
    """Combine the limits that a remote announced with the configured `recipients_max` (0 if there is none)."""
    announced = parse_limits(extensions["limits"]) if "limits" in extensions else NO_LIMITS
    if not recipients_max:
        return announced
    return replace(announced, rcpt_max=min(recipients_max, announced.rcpt_max or recipients_max))


def choose_recipients(limits: PeerLimits, domains: set[str], recipients: Sequence[Recipient]) -> list[int]:
    """Return the indexes of the recipients that fit into one transaction, in order.

    `domains` are the domains that the session has named so far. The domains of the chosen recipients are added to it.
    The result is empty if only a new session can take any of the recipients.
    """
    chosen: list[int] = []
    for index, recipient in enumerate(recipients):
        if limits.rcpt_max and len(chosen) >= limits.rcpt_max:
            break
        if limits.rcpt_domain_max and recipient.domain not in domains:
            if len(domains) >= limits.rcpt_domain_max:
                continue
            domains.add(recipient.domain)
        chosen.append(index)
    return chosen
