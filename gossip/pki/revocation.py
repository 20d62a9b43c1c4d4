"""Revocations: statements, signed by the authority, that a key no longer belongs to the cluster.

A certificate cannot be taken back, so ending it early needs a statement that every node can check by itself. The
statement names the node id, which is the hash of the key. A renewed certificate for the same key therefore stays
revoked, and the machine can return only with a new key. A revocation cannot be undone.

The signed text is canonical: the same values give the same bytes. Its first line distinguishes it from everything else
that an authority signs:

    smtpmesh revocation v1
    cluster: east
    node: 0123456789abcdef0123456789abcdef
    revoked_at: 1767225600
    reason: stolen disk
    authority: fedcba9876543210fedcba9876543210

ECDSA signatures are not unique, so compare revocations by body or by node id, never by signature. This module has the
value and its encoding. `Identity.check_revocation` verifies the signature.
"""

import re
from dataclasses import dataclass

from gossip.linkstate import NodeId

CLUSTER_CHARACTERS_MAX = 64
"""The longest common name that X.509 allows."""
REASON_CHARACTERS_MAX = 200
REVOKED_AT_MAX = 2**53
"""The largest integer that every JSON reader keeps exactly."""
BODY_BYTES_MAX = 2048
SIGNATURE_BYTES_MAX = 256
_ID = re.compile(r"[0-9a-f]{32}")
_BODY = re.compile(
    r"smtpmesh revocation v1\n"
    r"cluster: ([^\n]*)\n"
    r"node: ([^\n]*)\n"
    r"revoked_at: (0|[1-9][0-9]{0,15})\n"
    r"reason: ([^\n]*)\n"
    r"authority: ([^\n]*)\n"
)


class RevocationError(ValueError):
    """A revocation is malformed. The message says what is wrong."""


@dataclass(frozen=True, slots=True)
class Revocation:
    """The statement that a node's key no longer belongs to a cluster. Invalid values raise RevocationError."""

    cluster: str
    node_id: NodeId
    revoked_at: int
    """Unix seconds, for display only. A revocation applies as soon as it is known."""
    reason: str
    """Printable, at most REASON_CHARACTERS_MAX; may be empty."""
    authority: str
    """Digest of the signing key, computed like a node id. It selects the certificate of the trust bundle."""

    def __post_init__(self) -> None:
        if not 0 < len(self.cluster) <= CLUSTER_CHARACTERS_MAX or not self.cluster.isprintable():
            raise RevocationError("the revocation's cluster is not a valid cluster name")
        if not _ID.fullmatch(self.node_id):
            raise RevocationError("the revocation's node id is not 32 hexadecimal digits")
        if not 0 <= self.revoked_at < REVOKED_AT_MAX:
            raise RevocationError("the revocation's time is out of bounds")
        if len(self.reason) > REASON_CHARACTERS_MAX or not self.reason.isprintable():
            text = f"the reason of a revocation is one line of at most {REASON_CHARACTERS_MAX} printable characters"
            raise RevocationError(text)
        if not _ID.fullmatch(self.authority):
            raise RevocationError("the revocation's authority is not 32 hexadecimal digits")

    def encode(self) -> bytes:
        """Return the bytes that are signed."""
        return (
            "smtpmesh revocation v1\n"
            f"cluster: {self.cluster}\n"
            f"node: {self.node_id}\n"
            f"revoked_at: {self.revoked_at}\n"
            f"reason: {self.reason}\n"
            f"authority: {self.authority}\n"
        ).encode()

    @classmethod
    def decode(cls, body: bytes) -> Revocation:
        """Parse the signed bytes. Raises RevocationError unless they are exactly what `encode` produces."""
        if len(body) > BODY_BYTES_MAX:
            raise RevocationError(f"a revocation has at most {BODY_BYTES_MAX} bytes")
        try:
            match = _BODY.fullmatch(body.decode("utf-8"))
        except UnicodeDecodeError:
            match = None
        if match is None:
            raise RevocationError("these bytes are not a revocation of version 1")
        cluster, node_id, revoked_at, reason, authority = match.groups()
        return cls(cluster, NodeId(node_id), int(revoked_at), reason, authority)
