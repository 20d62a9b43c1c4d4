"""Writes DKIM keys as files and DNS records, and verifies signatures with dkimpy."""

import base64
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from tests.support.parts.dkimpy import is_signed

Key = rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey


def write(directory: Path, key: Key | ec.EllipticCurvePrivateKey) -> Path:
    path = directory / "key.pem"
    path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return path


def record_of(key: Key) -> str:
    if isinstance(key, ed25519.Ed25519PrivateKey):
        return "v=DKIM1; k=ed25519; p=" + base64.b64encode(key.public_key().public_bytes_raw()).decode()
    der = key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return "v=DKIM1; k=rsa; p=" + base64.b64encode(der).decode()


def verifies(text: bytes, key: Key) -> bool:
    return is_signed(text, record_of(key))
