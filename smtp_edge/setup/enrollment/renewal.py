"""Renews the certificate of a running node before it expires, at the cluster's certificate authority.

The node asks at `cluster.authority`, and then at the usual port of its own machine and of those of the other members.
So it also finds an authority that no setting names, such as that on the first node, or one whose key has moved. If none
answers, it tries that port of the members' machines through the nodes that forward calls.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path

import structlog
from cryptography import x509

from gossip.durable_file import replace_file
from gossip.pki.expiry import is_due
from gossip.pki.identity import Identity, IdentityError
from smtp_edge.config.settings import ClusterSettings
from smtp_edge.config.values.endpoints import AUTHORITY_PORT, Endpoint
from smtp_edge.setup.enrollment import client
from smtp_edge.setup.enrollment.invitation import InvitationError

log = structlog.get_logger()

CHECK_S = 3600.0
"""The time between two checks of the certificate, and the longest time between two attempts to renew it."""
RETRY_FIRST_S = 10.0
"""The pause after the first failed attempt, which then doubles. After a boot, the authority may be a moment late."""

REMINDER = timedelta(days=1)
"""The time between two log lines that ask the operator to renew the certificate."""

ListTunnels = Callable[[], Awaitable[Mapping[str, str]]]
"""A function like `Gossip.list_authority_tunnels`."""


def find_end(certificate_pem: bytes) -> datetime:
    """Return the time at which a certificate expires."""
    return x509.load_pem_x509_certificate(certificate_pem).not_valid_after_utc


def list_authorities(cluster: ClusterSettings, gossip_addresses: Iterable[str]) -> list[str]:
    """Return the addresses at which the authority may answer, in the order in which they are tried."""
    members = filter(None, map(Endpoint.find, gossip_addresses))
    usual = (str(member.dialled_locally().with_port(AUTHORITY_PORT)) for member in members)
    return list(dict.fromkeys(filter(None, [cluster.authority, *usual])))


async def list_no_tunnels() -> Mapping[str, str]:
    return {}


async def find_authorities(
    cluster: ClusterSettings, gossip_addresses: Iterable[str], list_tunnels: ListTunnels
) -> AsyncIterator[tuple[str, str]]:
    """Yield the addresses of `list_authorities`, and then those of tunnels, each with its name for operators."""
    for address in list_authorities(cluster, gossip_addresses):
        yield address, address
    for address, name in (await list_tunnels()).items():
        yield address, f"{name}, through other nodes"


class CertificateRenewal:
    """Checks a running node's certificate every hour, and renews it when that is due.

    `on_renewed` is called after the new certificate has been written to its file and is in use. `list_addresses`
    returns the gossip addresses of this node and of the other members.
    """

    def __init__(
        self,
        identity: Identity,
        settings: Callable[[], ClusterSettings],
        on_renewed: Callable[[], None],
        clock: Callable[[], datetime] = lambda: datetime.now(UTC),
        list_addresses: Callable[[], Iterable[str]] = tuple,
        list_tunnels: ListTunnels = list_no_tunnels,
    ) -> None:
        self._list_addresses = list_addresses
        self._list_tunnels = list_tunnels
        self._identity = identity
        self._settings = settings
        self._on_renewed = on_renewed
        self._clock = clock
        self._reminded_at: datetime | None = None

    async def run(self) -> None:
        """Check and renew the certificate periodically, until cancelled."""
        retry_s = RETRY_FIRST_S
        while True:
            await self.renew_if_due()
            has_failed = is_due(self._identity.certificate_pem, self._clock())
            await asyncio.sleep(retry_s if has_failed else CHECK_S)
            retry_s = min(CHECK_S, 2 * retry_s) if has_failed else RETRY_FIRST_S

    async def renew_if_due(self) -> bool:
        """Renew the certificate if that is due, and return True if it was renewed. Failures are logged."""
        identity = self._identity
        cluster = self._settings()
        at = self._clock()
        if not is_due(identity.certificate_pem, at):
            return False
        ends_at = find_end(identity.certificate_pem)
        words = {"expires": f"{ends_at:%Y-%m-%d}", "days_left": (ends_at - at) // timedelta(days=1)}
        failures: dict[str, str] = {}
        async for address, name in find_authorities(cluster, self._list_addresses(), self._list_tunnels):
            try:
                identity.renew(await asyncio.to_thread(_fetch, identity, address, cluster.certificate, at))
            except client.UnansweredError:
                if address == cluster.authority:
                    failures[address] = "`smtpmesh authority` does not answer there, nor on the machine of a member"
            except (InvitationError, IdentityError, ssl.SSLError, OSError) as error:
                failures = {name: str(error).replace(address, name)}
                break
            else:
                self._on_renewed()
                # Event certificate.renewed: The CA has issued a new cluster certificate for this node.
                log.info("certificate.renewed", expires=f"{find_end(identity.certificate_pem):%Y-%m-%d}")
                return True
        for address, reason in failures.items():
            # Event certificate.not_renewed: The CA could not be reached, or has refused to renew the
            #   certificate.
            log.warning("certificate.not_renewed", authority=address, reason=reason, **words)
        if not failures and (self._reminded_at is None or at - self._reminded_at >= REMINDER):
            self._reminded_at = at
            # Event certificate.renewal_due: The node's cluster certificate must be renewed with `smtpmesh renew`.
            log.warning("certificate.renewal_due", reason="cluster.authority is not set: use `smtpmesh renew`", **words)
        return False


def _fetch(identity: Identity, authority: str, file: Path, at: datetime) -> Identity:
    """Obtain a new certificate, write it to `file`, and return an identity with it and the old key."""
    certificate = client.renew(authority, identity, at=at)
    fresh = Identity(identity.ca_pem, certificate, identity.key_pem)
    replace_file(file, certificate, mode=0o644)
    return fresh
