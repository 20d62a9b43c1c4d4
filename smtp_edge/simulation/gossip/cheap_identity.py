"""Provides fake certificates and signatures for simulated nodes, which are a thousand times faster than real ones.

They are as large as real ones and are checked as strictly. A signature is a keyed hash that anybody in the simulation
could compute, so tests of forgery do not use this module.
"""

import hashlib
from dataclasses import dataclass

from gossip.linkstate import NodeId
from gossip.pki.identity import IdentityError

CERTIFICATE_BYTES = 620
"""The size of a simulated certificate, which is that of a real P-256 node certificate."""
SIGNATURE_BYTES = 71
PREFIX = b"simulated "


def node_id_of(index: int) -> NodeId:
    """Return a realistic node id for a number."""
    return NodeId(hashlib.blake2b(b"node %d" % index, digest_size=16).hexdigest())


def certificate_of(node: NodeId) -> bytes:
    """Return the certificate of a node."""
    return (PREFIX + node.encode()).ljust(CERTIFICATE_BYTES, b".")


def sign_as(node: NodeId, message: bytes) -> bytes:
    """Return a node's signature of a message."""
    return hashlib.blake2b(message, digest_size=16, key=node.encode()).digest().ljust(SIGNATURE_BYTES, b".")


@dataclass(frozen=True, slots=True)
class StubMember:
    """A simulated cluster member, which checks fake signatures.

    Implements `gossip.protocol.database.RecordVerifier`.
    """

    node_id: NodeId
    certificate_der: bytes

    def verify(self, signature: bytes, message: bytes) -> bool:
        """Return True if `sign_as` made the signature for this member."""
        return signature == sign_as(self.node_id, message)


def member_of(certificate: bytes) -> StubMember:
    """Return the member that a certificate names. Raises IdentityError unless `certificate_of` made it."""
    if not certificate.startswith(PREFIX):
        raise IdentityError("the certificate was not issued by this cluster's authority")
    return StubMember(NodeId(certificate[len(PREFIX) : len(PREFIX) + 32].decode("ascii", "replace")), certificate)
