"""Defines the invitation token with which a new machine joins the cluster, and decides which nodes a token admits.

    smi1-DIGITS@HOST:PORT     DIGITS in base32: the authority's id (16 bytes), the expiry (4), the secret (16)

The token authenticates both sides. A new node sends nothing to an authority that the token does not name. Each side
proves that it knows the secret with an HMAC over its message and the server's TLS certificate, so a man in the middle
can neither read the secret nor forward the messages.
"""

import base64
import binascii
import hashlib
import hmac
import re
from dataclasses import dataclass
from datetime import UTC, datetime
from fnmatch import fnmatchcase

from gossip.linkstate import NodeId
from smtp_edge.base.monitoring.error_text import ExplainedError

PREFIX = "smi1-"
AUTHORITY_BYTES = 16
"""The length of the authority's id in a token."""
END_BYTES = 4
"""The length of a token's expiry, which is a Unix time."""
SECRET_BYTES = 16
"""The length of a token's secret."""
_TOKEN = re.compile(rf"{PREFIX}([a-z2-7]+)@([^\s@]+:\d{{1,5}})")


class InvitationError(ExplainedError):
    """The invitation cannot be used. The message gives the reason and what to do."""


@dataclass(frozen=True, slots=True)
class Token:
    """The invitation token that `smtpmesh invite` prints."""

    authority: NodeId
    """The hash of the certificate authority's public key, by which a new node recognises the right cluster."""
    ends_at: datetime
    secret: bytes
    address: str
    """The address (host:port) at which the authority listens."""

    def __str__(self) -> str:
        ends = int(self.ends_at.timestamp()).to_bytes(END_BYTES, "big")
        packed = base64.b32encode(bytes.fromhex(self.authority) + ends + self.secret).decode("ascii")
        return f"{PREFIX}{packed.rstrip('=').lower()}@{self.address}"

    @classmethod
    def parse(cls, text: str) -> Token:
        """Parse a token. Raises InvitationError if it is incomplete or malformed."""
        match = _TOKEN.fullmatch(text.strip())
        digits = match[1].upper() if match is not None else ""
        try:
            packed = base64.b32decode(digits + "=" * (-len(digits) % 8))
        except binascii.Error:
            packed = b""
        if match is None or len(packed) != AUTHORITY_BYTES + END_BYTES + SECRET_BYTES:
            raise InvitationError(
                f"the invitation is incomplete: copy all of {PREFIX}...@HOST:PORT that `smtpmesh invite` printed"
            )
        authority = packed[:AUTHORITY_BYTES]
        rest = packed[AUTHORITY_BYTES:]
        ends_at = datetime.fromtimestamp(int.from_bytes(rest[:END_BYTES], "big"), UTC)
        return cls(NodeId(authority.hex()), ends_at, rest[END_BYTES:], match[2])


def build_proof(secret: bytes, side: str, certificate_der: bytes, payload: str) -> str:
    """Return an HMAC that binds `payload` to the secret, the sender's `side` and the server's certificate."""
    said = b"\0".join((side.encode(), hashlib.sha256(certificate_der).digest(), payload.encode()))
    return hmac.new(secret, said, "sha256").hexdigest()


def is_proof(proof: object, secret: bytes, side: str, certificate_der: bytes, payload: str) -> bool:
    """Return True if `proof` equals what `build_proof` returns. The comparison takes constant time."""
    expected = build_proof(secret, side, certificate_der, payload)
    return isinstance(proof, str) and hmac.compare_digest(expected.encode(), proof.encode("utf-8", "replace"))


@dataclass(slots=True)
class Invitation:
    """Decides which nodes may join with one token."""

    secret: bytes
    names: str
    """The node name that is allowed, or a pattern such as `mx-*`."""
    nodes_max: int
    ends_at: datetime
    nodes_joined: int = 0

    @property
    def is_used_up(self) -> bool:
        """True if no further node may join with this invitation."""
        return self.nodes_joined >= self.nodes_max

    def choose_name(self, wanted: str, hostname: str) -> str:
        """Return the name for a joining node, which is `wanted` unless that is empty.

        Otherwise it is the name in the invitation, or the machine's `hostname` if the invitation has a pattern.
        """
        return wanted or (hostname if "*" in self.names else self.names)

    def find_refusal(self, name: str, at: datetime) -> str:
        """Return the reason why a node of this name may not join now, or an empty string if it may."""
        if at >= self.ends_at:
            return f"the invitation ended at {self.ends_at:%Y-%m-%d %H:%M} UTC; make a new one with `smtpmesh invite`"
        if self.is_used_up:
            used = "it was used already" if self.nodes_max == 1 else f"all {self.nodes_max} nodes have joined by it"
            return f"{used}; make a new one with `smtpmesh invite`"
        if not fnmatchcase(name, self.names):
            return f"the invitation is for {self.names}, not for {name}; `smtpmesh join --name` chooses another name"
        return ""
