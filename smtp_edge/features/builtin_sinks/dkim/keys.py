"""Loads and checks the private keys of DKIM, and chooses where each one signs."""

import math
from functools import partial
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, RSAPrivateNumbers
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

from smtp_edge.base.runtime.batched_calls import run_batched
from smtp_edge.config.text_files import explain_pem, read_pem
from smtp_edge.features.builtin_sinks.dkim.signing import PrivateKey, sign_digest
from smtp_edge.features.builtin_sinks.dkim.signing_process import SIGNING_PROCESS

RSA_BITS_MIN = 1024
PROCESS_BITS_MAX = 2048
"""The longest RSA key that signs in the child process. A longer one needs more than one core, which threads can use."""


class SigningKey:
    """A private key that signs digests."""

    def __init__(self, key: PrivateKey) -> None:
        self._key = key
        self._der = key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
        self.algorithm = "rsa-sha256" if isinstance(key, RSAPrivateKey) else "ed25519-sha256"
        """The value of a signature's tag `a=`."""

    async def sign(self, digest: bytes) -> bytes:
        """Return the signature of a SHA-256 digest, without blocking the event loop."""
        key = self._key
        signature = None
        if isinstance(key, RSAPrivateKey) and key.key_size <= PROCESS_BITS_MAX:
            signature = await SIGNING_PROCESS.sign(self._der, digest, math.ceil(key.key_size / 8))
        return signature or await run_batched(partial(self.sign_blocking, digest))

    def sign_blocking(self, digest: bytes) -> bytes:
        """Return the same signature as `sign`, but make it in the calling thread."""
        return sign_digest(self._key, digest)


def load_key(path: Path) -> PrivateKey:
    """Load a private key. Raises ValueError or OSError."""
    try:
        key = load_pem_private_key(read_pem(path), password=None, unsafe_skip_rsa_key_validation=True)
        if isinstance(key, RSAPrivateKey):
            _check_numbers(key.private_numbers())
    except (ValueError, TypeError) as error:
        raise ValueError(f"{path} {explain_pem(path) or 'is not an unencrypted private key in PEM format'}") from error
    if not isinstance(key, RSAPrivateKey | Ed25519PrivateKey):
        raise ValueError(f"{path} is neither an RSA nor an Ed25519 key")
    if isinstance(key, RSAPrivateKey) and key.key_size < RSA_BITS_MIN:
        raise ValueError(
            f"{path} has {key.key_size} bits; verifiers require at least {RSA_BITS_MIN}, and 2048 is usual"
        )
    return key


def _check_numbers(numbers: RSAPrivateNumbers) -> None:
    """Raise ValueError unless the parts of a key fit together (RFC 8017 section 3.2), which finds any damage.

    The library's own check also tests the primes, and takes a tenth of a second for each key.
    """
    p = numbers.p
    q = numbers.q
    public = numbers.public_numbers
    if min(p, q) < 3 or p * q != public.n:
        raise ValueError("the factors do not give the modulus")
    if public.e * numbers.d % math.lcm(p - 1, q - 1) != 1:
        raise ValueError("the exponents do not fit")
    if (numbers.dmp1, numbers.dmq1, numbers.iqmp) != (numbers.d % (p - 1), numbers.d % (q - 1), pow(q, -1, p)):
        raise ValueError("the coefficients do not fit")
