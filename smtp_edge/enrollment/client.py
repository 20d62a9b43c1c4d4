"""The node's side of an exchange with the authority (`authority_service`): join by a token, renew by a certificate.

Blocking: for commands, and for threads of a node.
"""

from __future__ import annotations

import json
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import Any, BinaryIO, cast

from gossip.pki.identity import Identity, IdentityError, TrustBundle, certificate_der, node_id_of
from smtp_edge.config.endpoints import Endpoint
from smtp_edge.enrollment.authority_service import AUTHORITY, EXCHANGE_MAX_S, MESSAGE_BYTES_MAX, NODE
from smtp_edge.enrollment.invitation import InvitationError, Token, build_proof, is_proof


class UnansweredError(InvitationError):
    """No server, or one with another protocol, is at the address."""


@dataclass(frozen=True, slots=True)
class Admission:
    """What a new node was given; see `authority_service.ClusterPart`."""

    name: str
    cluster: str
    certificates: Sequence[bytes]
    """One for each key, PEM."""
    ca: bytes
    join: Sequence[str]
    renew_at: str
    clients: Sequence[str]
    shared: Mapping[str, Any]


def join(
    token: Token, name: str, hostname: str, make_keys: Callable[[str, str], Sequence[bytes]], *, at: datetime
) -> Admission:
    """Become a member. `make_keys`: public keys (PEM), given the cluster, and the local address by which it is reached.

    `make_keys` is called when the authority is known to be that of the token, and before anything is sent to it: it may
    still refuse. InvitationError.
    """
    if at >= token.ends_at:
        raise InvitationError(
            f"the invitation ended at {token.ends_at:%Y-%m-%d %H:%M} UTC, and this machine's clock says"
            f" {at:%Y-%m-%d %H:%M}; make a new one with `smtpmesh invite`"
        )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # the token is what both sides are known by
    with _talk(token.address, context) as (secured, stream):
        shown = secured.getpeercert(binary_form=True) or b""
        cluster = _check_authority(_read(stream), token, shown)
        keys = make_keys(cluster, secured.getsockname()[0])
        wish = {"name": name, "hostname": hostname, "keys": [key.decode("ascii") for key in keys]}
        payload = json.dumps(wish)
        proof = build_proof(token.secret, NODE, shown, payload)
        _write(stream, {"request": "join", "payload": payload, "proof": proof})
        answer = _read(stream)
    payload = str(answer.get("payload", ""))
    if not is_proof(answer.get("proof"), token.secret, AUTHORITY, shown, payload):
        raise InvitationError(f"the answer of {token.address} is not the inviter's; nothing was written")
    return _read_admission(json.loads(payload), keys, at)


def renew(address: str, identity: Identity, *, at: datetime) -> bytes:
    """A new certificate (PEM) for the identity's own key, checked. InvitationError."""
    with _talk(address, identity.client_context()) as (_, stream):
        _read(stream)
        _write(stream, {"request": "renew"})
        answer = json.loads(str(_read(stream).get("payload", "{}")))
    try:
        certificate = str(answer["certificates"][0]).encode("ascii")
        member = identity.member(ssl.PEM_cert_to_DER_cert(certificate.decode()), at=at)
    except (LookupError, TypeError, ValueError, IdentityError) as error:
        raise InvitationError(f"{address} sent no certificate that can be used: {error}") from error
    if member.node_id != identity.node_id:
        raise InvitationError(f"{address} sent the certificate of another node, {member.name}")
    return certificate


def _check_authority(greeting: Mapping[str, Any], token: Token, shown: bytes) -> str:
    """The cluster, if the authority that the token names signed what the server showed. InvitationError."""
    try:
        der = certificate_der(str(greeting.get("authority", "")).encode())
        bundle = TrustBundle(ssl.DER_cert_to_PEM_cert(der).encode("ascii"))
        if node_id_of(der) != token.authority:
            raise InvitationError(
                f"{token.address} belongs to the cluster {bundle.cluster!r}, and the invitation is for another one:"
                " nothing was sent"
            )
        bundle.check_issued(shown)
        return bundle.cluster
    except (IdentityError, ValueError) as error:
        raise UnansweredError(f"{token.address} is no `smtpmesh invite`: {error}") from error


def _read_admission(answer: Mapping[str, Any], keys: Sequence[bytes], at: datetime) -> Admission:
    ca = str(answer["ca"]).encode("ascii")
    certificates = [str(pem).encode("ascii") for pem in answer["certificates"]]
    try:
        bundle = TrustBundle(ca)
        for pem in certificates:
            bundle.member(ssl.PEM_cert_to_DER_cert(pem.decode()), at=at)
    except IdentityError as error:
        raise InvitationError(
            f"the new certificate does not hold here: {error}; is this machine's clock right?"
        ) from error
    if len(certificates) != len(keys):
        raise InvitationError("the authority did not sign every key; nothing was written")
    return Admission(
        name=str(answer["name"]),
        cluster=bundle.cluster,
        certificates=certificates,
        ca=bundle.pem,
        join=answer["join"],
        renew_at=str(answer["renew_at"]),
        clients=answer["clients"],
        shared=answer["shared"],
    )


@contextmanager
def _talk(address: str, context: ssl.SSLContext) -> Iterator[tuple[ssl.SSLSocket, BinaryIO]]:
    """One exchange. UnansweredError."""
    try:
        endpoint = Endpoint.parse(address)
        with (
            socket.create_connection((endpoint.host, endpoint.port), EXCHANGE_MAX_S) as plain,
            context.wrap_socket(plain) as secured,
            secured.makefile("rwb") as stream,
        ):
            yield secured, cast(BinaryIO, stream)
    except (ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError, EOFError):
        # It may close while a connection waits to be accepted.
        raise UnansweredError(
            f"nobody answers at {address}: the invitation was used, or its `smtpmesh invite` has ended; make a new one"
        ) from None
    except (OSError, ValueError) as error:
        raise UnansweredError(f"{address} does not answer as `smtpmesh invite` does: {error}") from error


def _write(stream: BinaryIO, message: Mapping[str, Any]) -> None:
    stream.write(json.dumps(message).encode() + b"\n")
    stream.flush()


def _read(stream: BinaryIO) -> Mapping[str, Any]:
    """EOFError: it was closed. ValueError: no JSON object. InvitationError: a refusal, in the authority's words."""
    line = stream.readline(MESSAGE_BYTES_MAX)
    if not line:
        raise EOFError
    message = json.loads(line)
    if not isinstance(message, dict):
        raise ValueError("it sent no message")
    if "refused" in message:
        raise InvitationError(_one_line(str(message["refused"])))
    return message


def _one_line(text: str) -> str:
    """A sentence of another machine, for a terminal."""
    return "".join(character for character in text if character.isprintable())[:500]
