"""Signs and decrypts S/MIME messages (RFC 8551) with a certificate and its key.

It supports what `cryptography` does: detached RSA and EC signatures with SHA-256, and enveloped-data with AES-CBC for
RSA keys. It verifies nothing.
"""

from dataclasses import dataclass
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key
from cryptography.hazmat.primitives.serialization.pkcs7 import PKCS7Options, PKCS7SignatureBuilder, pkcs7_decrypt_der
from cryptography.x509 import Certificate, load_pem_x509_certificates

from gossip.limited_file import read_limited
from smtp_edge.config.text_files import explain_pem
from smtp_edge.sinks.message.protection import ProtectedError


@dataclass(frozen=True, slots=True)
class SmimeIdentity:
    """An S/MIME certificate with its private key, which a sink passes to `Message.replace_body` to sign or decrypt."""

    certificate: Certificate
    key: RSAPrivateKey | EllipticCurvePrivateKey
    chain: tuple[Certificate, ...] = ()
    """The intermediate certificates."""

    @classmethod
    def load(cls, certificate: Path, key: Path) -> SmimeIdentity:
        """Read a certificate with its chain, and a key without a password, from PEM files.

        Raises ValueError or OSError.
        """
        try:
            own, *chain = load_pem_x509_certificates(read_limited(certificate))
        except ValueError as error:
            cause = explain_pem(certificate) or "is not a PEM certificate"
            raise ValueError(f"certificate = {certificate} {cause}") from error
        try:
            secret = load_pem_private_key(read_limited(key), password=None)
        except (ValueError, TypeError, UnsupportedAlgorithm) as error:
            raise ValueError(
                f"key = {key} {explain_pem(key) or 'is not a PEM private key without a password'}"
            ) from error
        if not isinstance(secret, RSAPrivateKey | EllipticCurvePrivateKey):
            raise ValueError(f"key = {key} is neither an RSA nor an EC key")
        form = (Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        if own.public_key().public_bytes(*form) != secret.public_key().public_bytes(*form):
            raise ValueError(f"key = {key} is not that of certificate = {certificate}")
        return cls(own, secret, tuple(chain))

    def sign(self, entity: bytes | memoryview) -> bytes:
        """Return a detached signature (DER) of a MIME entity whose lines end in CRLF. Slow: call it in a thread."""
        builder = PKCS7SignatureBuilder().set_data(entity).add_signer(self.certificate, self.key, SHA256())
        for certificate in self.chain:
            builder = builder.add_certificate(certificate)
        return builder.sign(Encoding.DER, [PKCS7Options.DetachedSignature, PKCS7Options.Binary])

    def decrypt(self, enveloped: bytes) -> bytes:
        """Return the MIME entity in enveloped-data (DER).

        Raises ProtectedError for another key or an unknown cipher.
        """
        if not isinstance(self.key, RSAPrivateKey):
            raise ProtectedError("only an RSA key reads encrypted mail here")
        try:
            return pkcs7_decrypt_der(enveloped, self.certificate, self.key, [])
        except (ValueError, UnsupportedAlgorithm) as error:
            raise ProtectedError(f"the key does not open the message: {error}") from error
