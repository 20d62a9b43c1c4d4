"""How long the certificates of a cluster are still valid: this node's own, its authorities', and the members'. Pure.

Nodes that were made on one day end on one day, so there is a warning weeks ahead (`WARNING_DAYS`).
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime

from gossip.pki.identity import Identity, Member

WARNING_DAYS = 30
AUTHORITY_WARNING_DAYS = 180
"""To replace an authority takes a step on every node, several times."""


class CertificateKind(enum.Enum):
    """Whose certificate it is."""

    OWN = "this node"
    AUTHORITY = "authority"
    MEMBER = "member"


@dataclass(frozen=True, slots=True)
class CertificateEnd:
    """When one certificate ends."""

    kind: CertificateKind
    name: str
    """Of the node, or of the cluster."""
    not_after: datetime
    """Aware UTC."""

    def days_left(self, at: datetime) -> int:
        """Whole days, rounded down; negative once it has ended."""
        return (self.not_after - at).days

    def describe(self, at: datetime) -> str:
        """A sentence without its end, for people: `the certificate of mx1 ends in 12 days (2026-12-30)`."""
        owner = (
            "the cluster's authority" if self.kind is CertificateKind.AUTHORITY else f"the certificate of {self.name}"
        )
        days = self.days_left(at)
        when = "has ended" if days < 0 else "ends today" if days == 0 else f"ends in {days} day{'s' * (days != 1)}"
        return f"{owner} {when} ({self.not_after:%Y-%m-%d})"


def find_ends(identity: Identity, members: Iterable[Member] = ()) -> tuple[CertificateEnd, ...]:
    """All certificates that this node knows, the first to end first."""
    found = [CertificateEnd(CertificateKind.OWN, identity.name, identity.not_after)]
    found += [CertificateEnd(CertificateKind.AUTHORITY, identity.cluster, end) for end in identity.authority_ends]
    found += [
        CertificateEnd(CertificateKind.MEMBER, member.name, member.not_after)
        for member in members
        if member.node_id != identity.node_id
    ]
    return tuple(sorted(found, key=lambda end: (end.not_after, end.kind.value, end.name)))


def find_ending(ends: Iterable[CertificateEnd], at: datetime) -> list[CertificateEnd]:
    """The certificates that expire soon, or have expired, for the operator."""
    return [end for end in ends if end.days_left(at) < _warning_days(end)]


def _warning_days(end: CertificateEnd) -> int:
    return AUTHORITY_WARNING_DAYS if end.kind is CertificateKind.AUTHORITY else WARNING_DAYS
