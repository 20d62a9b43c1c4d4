"""Helper functions that build, read and verify the X.509 certificates of cluster members. They do no I/O."""

import hashlib
from datetime import datetime, timedelta

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from gossip.linkstate import NodeId

NODE_ID_DIGITS = 32
BACKDATE = timedelta(hours=1)
"""Certificates are valid from this long before they are issued, for machines whose clock is behind."""
MALFORMED = (ValueError, UnsupportedAlgorithm, x509.InvalidVersion)
"""The exceptions that parsing a damaged certificate raises."""
SIGNATURE = ec.ECDSA(hashes.SHA256())


def certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, at: datetime, days: int
) -> x509.CertificateBuilder:
    """Start a certificate that is valid for `days` days. The caller adds extensions and signs it."""
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(at - BACKDATE)
        .not_valid_after(at + timedelta(days=days))
    )


def key_usage(*, authority: bool) -> x509.KeyUsage:
    """Return the key usage extension for an authority or for a node."""
    return x509.KeyUsage(
        digital_signature=not authority,
        key_cert_sign=authority,
        crl_sign=authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def key_pem_of(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Encode a private key as unencrypted PKCS #8 PEM."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def encode_public_key(key: object) -> bytes:
    """Encode a public key as a DER SubjectPublicKeyInfo."""
    assert hasattr(key, "public_bytes")
    encoded: bytes = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    return encoded


def id_of_key(key: object) -> NodeId:
    """Compute the node id of a public key."""
    return NodeId(hashlib.sha256(encode_public_key(key)).hexdigest()[:NODE_ID_DIGITS])


def id_of_certificate(certificate: x509.Certificate) -> NodeId:
    """Compute the node id of a certificate's key."""
    return id_of_key(certificate.public_key())


def common_name(certificate: x509.Certificate) -> str:
    """Return the subject's common name, or an empty string if it has none."""
    values = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(values[0].value) if values else ""


def is_authority(certificate: x509.Certificate) -> bool:
    """Return True if the certificate may sign other certificates."""
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound, x509.DuplicateExtension, ValueError:
        return False


def is_issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    """Return True if the authority's key signed the certificate."""
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def has_key(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> bool:
    """Return True if the certificate belongs to this private key."""
    return encode_public_key(certificate.public_key()) == encode_public_key(key.public_key())


def is_signed(key: ec.EllipticCurvePublicKey, signature: bytes, message: bytes) -> bool:
    """Return True if the signature over the message was made with the key."""
    try:
        key.verify(signature, message, SIGNATURE)
    except InvalidSignature:
        return False
    return True


def uris_of(certificate: x509.Certificate) -> list[str]:
    """Return the URIs among the certificate's subject alternative names."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound, x509.DuplicateExtension, ValueError:
        return []
    return names.get_values_for_type(x509.UniformResourceIdentifier)
