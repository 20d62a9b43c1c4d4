"""Decides whether the node at a target still belongs to the cluster, before `apply` sends it any secret.

A machine that was revoked or replaced may still be in the operator's list and answer to ssh. Its word about who it is
counts for nothing, so it has to sign a challenge with the key of its certificate.
"""

import contextlib
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path

from gossip.pki.identity import IdentityError, Member, TrustBundle
from gossip.pki.revocation import Revocation, RevocationError
from gossip.pki.revocation_files import load_revocations
from smtp_edge.base.monitoring.error_text import ExplainedError
from smtp_edge.config.text_files import TextFileError
from smtp_edge.setup.enrollment.names import NodeNames

SIGNED_BEFORE = b"\0smtpmesh apply v1\n"
"""Is signed together with a challenge, so that the signature is valid for nothing else."""


class Membership:
    """What the operator's node knows about the members. The constructor raises ExplainedError.

    `states` has the state of each member that has not left for good, by its node id. It is None if the node does not
    run.
    """

    def __init__(self, ca: Path, states: Mapping[str, str] | None) -> None:
        self._states = states
        self._names = NodeNames(ca.parent)
        try:
            self._trust = TrustBundle.load(ca)
            revocations = load_revocations(ca.parent / "revocations", self._trust)
        except (IdentityError, RevocationError) as error:
            raise ExplainedError(str(error)) from error
        self._revoked = {Revocation.decode(body).node_id for body, _ in revocations}

    def identify(self, certificate: bytes, signature: bytes, challenge: bytes) -> Member | None:
        """Return the member that has signed a challenge, or None if no node of this cluster has."""
        with contextlib.suppress(IdentityError):
            member = self._trust.member(certificate, at=datetime.now(UTC))
            if not member.is_program and member.verify(signature, SIGNED_BEFORE + challenge):
                return member
        return None

    def find_objection(self, member: Member, *, is_named: bool) -> str:
        """Return why a node may get nothing, or an empty string.

        A node that has joined but never run is no member yet. It counts if its target `is_named` in this command.
        """
        if member.node_id in self._revoked or (self._states or {}).get(member.node_id) == "revoked":
            return "is revoked"
        with contextlib.suppress(OSError, TextFileError):
            if self._names.is_replaced(member):
                return "was replaced by another machine"
        if self._states is not None and member.node_id not in self._states and not is_named:
            return "is no member of the cluster, or has left it; if it is new, name its target in the command"
        return ""
