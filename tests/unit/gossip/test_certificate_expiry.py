"""Whose certificate ends, when, and in which words."""

from datetime import UTC, datetime, timedelta

from gossip.pki.expiry import CertificateEnd, CertificateKind, find_ending, find_ends
from gossip.pki.identity import Authority, Identity

AT = datetime(2026, 6, 1, tzinfo=UTC)


def identity(authority: Authority, name: str, days: int) -> Identity:
    certificate, key = authority.issue(name, at=AT, days=days)
    return Identity(authority.certificate_pem, certificate, key)


def test_all_certificates_are_known_the_first_to_end_first() -> None:
    authority = Authority.create("mesh", at=AT)
    own, other = identity(authority, "mx1", 90), identity(authority, "mx2", 20)
    members = [node.member(node.certificate_der, at=AT) for node in (own, other)]
    ends = find_ends(own, members)
    assert [(end.kind, end.name, end.days_left(AT)) for end in ends] == [
        (CertificateKind.MEMBER, "mx2", 20),
        (CertificateKind.OWN, "mx1", 90),
        (CertificateKind.AUTHORITY, "mesh", 3650),
    ]
    assert find_ending(ends, AT) == [ends[0]]
    assert find_ending(ends, AT + timedelta(days=61)) == [ends[0], ends[1]]


def test_an_end_is_a_sentence_for_people() -> None:
    end = CertificateEnd(CertificateKind.OWN, "mx1", AT + timedelta(days=12, hours=3))
    assert end.describe(AT) == "the certificate of mx1 ends in 12 days (2026-06-13)"
    assert end.describe(AT + timedelta(days=11)) == "the certificate of mx1 ends in 1 day (2026-06-13)"
    assert end.describe(AT + timedelta(days=12)) == "the certificate of mx1 ends today (2026-06-13)"
    assert end.describe(AT + timedelta(days=13)) == "the certificate of mx1 has ended (2026-06-13)"
    authority = CertificateEnd(CertificateKind.AUTHORITY, "mesh", AT)
    assert authority.describe(AT) == "the cluster's authority ends today (2026-06-01)"
