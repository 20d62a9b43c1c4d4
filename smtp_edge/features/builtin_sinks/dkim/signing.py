"""Signs digests. As a program, this is the child process of `signing_process`, so it imports little.

The program's argument is the process id of its parent, and its standard input is a socket. It writes one byte to that
when it is ready. Then it answers each pickled list of pairs, a key in DER format and a digest, with their signatures.
"""

import functools
import pickle
import signal
import socket
import sys
from typing import cast

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.padding import PKCS1v15
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import load_der_private_key

from smtp_edge.base.runtime.parent_death import end_with_parent

KEYS_MAX = 500
"""The most keys that the program keeps loaded. Any other is loaded again, which costs about one more signature."""

type PrivateKey = RSAPrivateKey | Ed25519PrivateKey


def sign_digest(key: PrivateKey, digest: bytes) -> bytes:
    """Return the signature of a SHA-256 digest (RFC 6376 section 3.3.2, RFC 8463 section 3). This releases the GIL."""
    if isinstance(key, RSAPrivateKey):
        return key.sign(digest, PKCS1v15(), Prehashed(SHA256()))
    return key.sign(digest)


@functools.lru_cache(maxsize=KEYS_MAX)
def _load(der: bytes) -> PrivateKey:
    """Load a key that the parent has checked."""
    return cast(PrivateKey, load_der_private_key(der, password=None, unsafe_skip_rsa_key_validation=True))


def main() -> None:
    """Answer the parent until it ends."""
    # A terminal or a service manager sends these to all processes of a node, which still signs mail while it stops.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    if not end_with_parent(int(sys.argv[1]), signal.SIGKILL):
        return
    with socket.socket(fileno=sys.stdin.fileno()) as parent, parent.makefile("rb") as requests:
        parent.setblocking(True)
        parent.sendall(b"\0")
        while requests.peek():
            pairs = pickle.load(requests)
            parent.sendall(b"".join([sign_digest(_load(der), digest) for der, digest in pairs]))


if __name__ == "__main__":
    main()
