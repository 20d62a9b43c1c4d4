"""DANE for SMTP (RFC 7672): decides what a host's TLSA records require, and checks its certificate. No I/O.

In this table, "secure" means that DNSSEC authenticates the DNS answer.

    MX list (1)   addresses    TLSA lookup                  verdict            a session with this host
    insecure      any          not asked                    NOT_APPLICABLE     as the other policies say
    secure        insecure     not asked (2)                NOT_APPLICABLE
    secure        secure       no answer, bogus             SKIP               none: another host, or later
    secure        secure       insecure, or no record       NOT_APPLICABLE
    secure        secure       records, none usable         ENCRYPT            TLS demanded, certificate not looked at
    secure        secure       a usable record              AUTHENTICATE       TLS demanded, certificate must match

(1) Or the authenticated absence of MX records. A configured smart host counts as secure.
(2) But a CNAME in a secure zone that points to an insecure one is looked up under its own name (section 2.2.2).

TLSA records are at `_PORT._tcp.HOST`. HOST is the name after following CNAME records if that has TLSA records, and
otherwise the name in the MX record. The same name is sent as SNI.

    usage          usable      certificate must
    0, 1           no          (they name public authorities, which this protocol does not: section 3.1.3)
    2  DANE-TA     yes         come from the authority in the record, be valid now, have one of the reference names
    3  DANE-EE     yes         be the one in the record; neither name nor time matters
    other, or selector > 1, matching > 2, digest of a wrong length, no certificate where one must be: not usable

Of two digests for the same usage and selector only the stronger counts (RFC 7671 section 9).
"""

import enum
import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key
from cryptography.x509.oid import ExtendedKeyUsageOID

from smtp_edge.base.dns.answer import Tlsa

# The values of the three fields of a TLSA record (RFC 6698 section 2.1).
DANE_TA = 2
"""The usage of a record that names the authority of the server's certificate (a trust anchor)."""
DANE_EE = 3
"""The usage of a record that names the server's own certificate (the end entity)."""
FULL_CERTIFICATE = 0
"""The selector of a record that is about a whole certificate."""
PUBLIC_KEY = 1
"""The selector of a record that is about the public key in a certificate."""
EXACT = 0
"""The matching type of a record that contains the certificate or key itself."""
SHA256 = 1
"""The matching type of a record that contains a SHA-256 digest."""
SHA512 = 2
"""The matching type of a record that contains a SHA-512 digest."""
DIGESTS = {SHA256: hashlib.sha256, SHA512: hashlib.sha512}
CHAIN_MAX = 10
RECORDS_MAX = 50
"""Most TLSA records that are examined, which bounds the work that a hostile zone can cause."""


class DaneMismatch(Exception):
    """The certificate matches none of the TLSA records. The message gives the reason."""


class TlsaLookup(enum.Enum):
    """The outcome of a lookup of TLSA records."""

    NOT_ASKED = enum.auto()
    FAILED = enum.auto()
    INSECURE = enum.auto()
    SECURE = enum.auto()
    """The lookup succeeded, and DNSSEC authenticates the TLSA records or their absence."""


class DaneVerdict(enum.Enum):
    """What DANE requires for a host: nothing, not using the host at all, encryption, or a matching certificate."""

    NOT_APPLICABLE = "not applicable"
    SKIP = "skip"
    ENCRYPT = "encrypt"
    AUTHENTICATE = "authenticate"


@dataclass(frozen=True, slots=True)
class DanePlan:
    """What DANE requires for one host, with the records to check its certificate against."""

    verdict: DaneVerdict
    records: tuple[Tlsa, ...] = ()
    """The usable TLSA records."""
    base: str = ""
    """The host name under which the TLSA records were found (the TLSA base domain of RFC 7672).

    It is sent as SNI, and is one of the names that the certificate may have.
    """
    reason: str = ""


NOT_APPLICABLE = DanePlan(DaneVerdict.NOT_APPLICABLE)


def judge(
    *, list_secure: bool, addresses_secure: bool, lookup: TlsaLookup, records: Sequence[Tlsa] = (), base: str = ""
) -> DanePlan:
    """Decide what DANE (RFC 7672) requires for a host, given the result of looking up its TLSA records.

    DANE applies only if DNSSEC authenticated both the MX records (`list_secure`) and the host's addresses or its CNAME
    (`addresses_secure`). `base` is the host name under which the records were looked up.
    """
    if not (list_secure and addresses_secure):
        return NOT_APPLICABLE
    match lookup:
        case TlsaLookup.FAILED:
            return DanePlan(DaneVerdict.SKIP, base=base, reason=f"TLSA records of {base} cannot be looked up")
        case TlsaLookup.SECURE if records:
            usable = choose_usable(records)
            verdict = DaneVerdict.AUTHENTICATE if usable else DaneVerdict.ENCRYPT
            return DanePlan(verdict, usable, base)
        case _:
            return NOT_APPLICABLE


def choose_usable(records: Iterable[Tlsa]) -> tuple[Tlsa, ...]:
    """Return the usable TLSA records. Of several digests for one usage and selector, keep the strongest."""
    usable = [record for record in list(records)[:RECORDS_MAX] if _is_usable(record)]
    strongest: dict[tuple[int, int], int] = {}
    for record in usable:
        kind = (record.usage, record.selector)
        strongest[kind] = max(strongest.get(kind, EXACT), record.matching)
    return tuple(record for record in usable if record.matching in (EXACT, strongest[(record.usage, record.selector)]))


def _is_usable(record: Tlsa) -> bool:
    """Return True if SMTP can use a TLSA record: its fields have known values, and its data is well formed."""
    if record.usage not in (DANE_TA, DANE_EE) or record.selector not in (FULL_CERTIFICATE, PUBLIC_KEY):
        return False
    if record.matching in DIGESTS:
        return len(record.data) == DIGESTS[record.matching]().digest_size
    if record.matching != EXACT:
        return False
    try:
        if record.selector == FULL_CERTIFICATE:
            x509.load_der_x509_certificate(record.data)
        else:
            load_der_public_key(record.data)
    except ValueError, TypeError, UnsupportedAlgorithm:
        return False
    return True


# -- certificates ------------------------------------------------------------------------------------------------------


def verify_chain(chain: Sequence[bytes], records: Sequence[Tlsa], names: Sequence[str], *, at: datetime) -> str:
    """Check a server's certificates (DER, its own first) against usable TLSA records.

    Returns `dane-ee` or `dane-ta`. For DANE-TA the certificate must have one of `names`. Raises DaneMismatch.
    """
    if not chain:
        raise DaneMismatch("the server showed no certificate")
    if any(record.usage == DANE_EE and _matches(record, chain[0]) for record in records):
        return "dane-ee"
    anchors = [record for record in records if record.usage == DANE_TA]
    if not anchors:
        raise DaneMismatch("the certificate matches no TLSA record")
    try:
        _verify_to_anchor(chain[:CHAIN_MAX], anchors, names, at)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise DaneMismatch(f"the certificate cannot be read: {error}") from error
    return "dane-ta"


def _matches(record: Tlsa, der: bytes) -> bool:
    """Return True if a TLSA record names this certificate or its public key."""
    if record.selector == PUBLIC_KEY:
        try:
            key = x509.load_der_x509_certificate(der).public_key()
            der = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        except ValueError, TypeError, UnsupportedAlgorithm:
            return False
    digest = DIGESTS.get(record.matching)
    return record.data == (digest(der).digest() if digest else der)


def _verify_to_anchor(chain: Sequence[bytes], anchors: Sequence[Tlsa], names: Sequence[str], at: datetime) -> None:
    """Check that the server's certificate is valid for one of `names`, and leads to an authority in `anchors`.

    Raises DaneMismatch.
    """
    leaf = x509.load_der_x509_certificate(chain[0])
    _check_time(leaf, at)
    if not any(name_matches(pattern, name) for pattern in dns_names(leaf) for name in names):
        raise DaneMismatch(f"the certificate does not name {' or '.join(names)}")
    if not _serves(leaf):
        raise DaneMismatch("the certificate is not for servers")
    rest = [*chain[1:], *_anchors_in_full(anchors)]
    current = leaf
    for _ in range(CHAIN_MAX):
        issuer = next((der for der in rest if _issued(current, der)), None)
        if issuer is None:
            raise DaneMismatch("the chain leads to no authority of the TLSA records")
        rest.remove(issuer)
        current = x509.load_der_x509_certificate(issuer)
        _check_time(current, at)
        if any(_matches(record, issuer) for record in anchors):
            return
    raise DaneMismatch("the chain is too long")


def _anchors_in_full(anchors: Sequence[Tlsa]) -> list[bytes]:
    """Return the CA certificates that the TLSA records contain in full. A server need not present these."""
    return [record.data for record in anchors if record.selector == FULL_CERTIFICATE and record.matching == EXACT]


def _issued(certificate: x509.Certificate, issuer_der: bytes) -> bool:
    """Return True if `issuer_der` is the certificate of an authority that has signed `certificate`."""
    try:
        issuer = x509.load_der_x509_certificate(issuer_der)
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return _is_authority(issuer)


def _is_authority(certificate: x509.Certificate) -> bool:
    try:
        if not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca:
            return False
        return certificate.extensions.get_extension_for_class(x509.KeyUsage).value.key_cert_sign
    except x509.ExtensionNotFound as missing:
        return missing.oid == x509.KeyUsage.oid  # without KeyUsage, every usage is allowed


def _serves(certificate: x509.Certificate) -> bool:
    """Return True if a certificate's extended key usage allows it to identify a server."""
    try:
        usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return True
    return ExtendedKeyUsageOID.SERVER_AUTH in usages or ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE in usages


def _check_time(certificate: x509.Certificate, at: datetime) -> None:
    if at < certificate.not_valid_before_utc:
        raise DaneMismatch("a certificate of the chain is not valid yet")
    if at > certificate.not_valid_after_utc:
        raise DaneMismatch("a certificate of the chain has expired")


def dns_names(certificate: x509.Certificate) -> list[str]:
    """Return a certificate's DNS names in lower case, or its common name if it has no subjectAltName."""
    try:
        listed = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return [name.lower() for name in listed.get_values_for_type(x509.DNSName)]
    except x509.ExtensionNotFound:
        common = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        return [str(attribute.value).lower() for attribute in common[:1]]


def name_matches(pattern: str, name: str) -> bool:
    """Return True if a certificate's name matches a host name. `*` matches exactly the first label (RFC 9525)."""
    pattern = pattern.lower().rstrip(".")
    name = name.lower().rstrip(".")
    if pattern == name:
        return True
    wildcard, _, rest = pattern.partition(".")
    _, _, parent = name.partition(".")
    return wildcard == "*" and "." in rest and rest == parent
