"""Finds the expiry dates of the certificates of this node, its listeners, other members and the cluster's authorities.

Nodes that were set up on the same day expire on the same day, so the warning comes weeks ahead (`WARNING_DAYS`). This
module does no I/O.
"""

import enum
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta

from cryptography import x509

from gossip.pki.identity import Identity, Member

DUE_SHARE = 1 / 3
"""A certificate is renewed when less than this fraction of its lifetime is left."""
WARNING_DAYS = 30
AUTHORITY_WARNING_DAYS = 180
"""How many days before its expiry a warning is given for the certificate of the cluster's authority.

That is earlier than for a node's certificate, because replacing an authority takes several steps on every node.
"""
FOREIGN_WARNING = timedelta(days=14)
"""How long before its expiry a warning is given for a certificate that does not come from the cluster's authority.

Programs such as certbot renew when a third of the lifetime is left, which is 30 days of 90, so an earlier warning would
appear although all is well. For the same reason, a short-lived certificate causes one only in its last quarter.
"""


class CertificateKind(enum.Enum):
    """Says whose certificate is meant: that of this node, another member, an authority, or one for SMTP."""

    OWN = "this node"
    AUTHORITY = "authority"
    MEMBER = "member"
    LISTENER = "listener"
    SMART_HOST = "smart host"
    """The client certificate that this node presents to a smart host."""


@dataclass(frozen=True, slots=True)
class CertificateEnd:
    """The expiry of one certificate."""

    kind: CertificateKind
    name: str
    """Name of the node, listener or smart host, or of the cluster for an authority."""
    not_after: datetime
    """When the certificate expires, as a timezone-aware time in UTC."""
    warning: timedelta = timedelta(days=WARNING_DAYS)
    """How long before the expiry a warning is due."""

    def days_left(self, at: datetime) -> int:
        """Return the whole days until expiry, rounded down; negative after expiry."""
        return (self.not_after - at).days

    def describe(self, at: datetime) -> str:
        """Describe the expiry for an operator: `the certificate of mx1 ends in 12 days (2026-12-30)`."""
        owner = {
            CertificateKind.AUTHORITY: "the cluster's authority",
            CertificateKind.LISTENER: f"the certificate of the listener {self.name}",
            CertificateKind.SMART_HOST: f"the client certificate for {self.name}",
        }.get(self.kind, f"the certificate of {self.name}")
        days = self.days_left(at)
        if days < 0:
            when = "has ended"
        elif days == 0:
            when = "ends today"
        elif days == 1:
            when = "ends in 1 day"
        else:
            when = f"ends in {days} days"
        return f"{owner} {when} ({self.not_after:%Y-%m-%d})"


def find_ends(identity: Identity, members: Iterable[Member] = ()) -> tuple[CertificateEnd, ...]:
    """Return the expiry of every certificate that this node knows, the earliest first."""
    ends = [CertificateEnd(CertificateKind.OWN, identity.name, identity.not_after)]
    ends += [CertificateEnd(CertificateKind.AUTHORITY, identity.cluster, end) for end in identity.authority_ends]
    ends += [
        CertificateEnd(CertificateKind.MEMBER, member.name, member.not_after)
        for member in members
        if member.node_id != identity.node_id
    ]
    return tuple(sorted(ends, key=lambda end: (end.not_after, end.kind.value, end.name)))


def read_end(kind: CertificateKind, name: str, pem: bytes) -> CertificateEnd:
    """Return the expiry of the first certificate in the content of a PEM file. Raises ValueError if there is none."""
    certificate = x509.load_pem_x509_certificate(pem)
    ends_at = certificate.not_valid_after_utc
    return CertificateEnd(kind, name, ends_at, min(FOREIGN_WARNING, (ends_at - certificate.not_valid_before_utc) / 4))


def find_ending(ends: Iterable[CertificateEnd], at: datetime) -> list[CertificateEnd]:
    """Return the certificates that have expired or will expire soon enough for a warning."""
    return [end for end in ends if end.not_after - at < _get_warning_period(end)]


def _get_warning_period(end: CertificateEnd) -> timedelta:
    return timedelta(days=AUTHORITY_WARNING_DAYS) if end.kind is CertificateKind.AUTHORITY else end.warning


def is_due(certificate_pem: bytes, at: datetime) -> bool:
    """Return True if less than `DUE_SHARE` of the certificate's lifetime is left."""
    certificate = x509.load_pem_x509_certificate(certificate_pem)
    begins_at = certificate.not_valid_before_utc
    ends_at = certificate.not_valid_after_utc
    return ends_at - at < (ends_at - begins_at) * DUE_SHARE
