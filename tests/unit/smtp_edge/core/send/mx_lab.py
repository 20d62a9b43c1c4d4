"""An SMTP client that delivers to MX hosts on loopback, with DNS records, certificates and policies from tables."""

import random
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from ipaddress import ip_network
from pathlib import Path

from msgspec import structs

from router.decision import Hop, OutcomeKind
from smtp_edge.config.settings import MxSettings, OutboundSettings, RouteSettings, TlsSettings
from smtp_edge.core.send.attempt import AttemptResult, DeliveryTarget
from smtp_edge.core.send.connection.access_tokens import AccessTokens
from smtp_edge.core.send.connection.addresses import AddressFinder
from smtp_edge.core.send.credential_files import CredentialFiles
from smtp_edge.core.send.delivery_client import DeliveryClient
from smtp_edge.core.send.dns.own_hosts import NO_OWN_HOSTS, OwnHosts
from smtp_edge.core.send.dns.resolver import Resolver
from smtp_edge.core.send.tls.mta_sts import MtaStsPolicy
from smtp_edge.core.send.tls.policy import Level
from tests.support.parts.clients import build_settings
from tests.support.servers.certificates import Pair
from tests.support.servers.names import Table, names
from tests.unit.smtp_edge.core.send.jobs import job
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import KEYWORDS, Script, SmtpServer

DOMAIN = "example.test"
TWO = {
    "example.test MX": ["10 a.test.", "20 b.test."],
    "a.test A": ["127.0.0.1"],
    "b.test A": ["127.0.0.2"],
}
ACCEPTED = OutcomeKind.ACCEPTED
STARTTLS = (*KEYWORDS, "STARTTLS")
PROMISES = (*STARTTLS, "REQUIRETLS")


class Policies:
    """MTA-STS policies of a table."""

    def __init__(self, **policies: MtaStsPolicy) -> None:
        self.policies = policies

    async def find(self, domain: str) -> MtaStsPolicy | None:
        return self.policies.get(domain.partition(".")[0])


@dataclass
class Lab:
    """The client under test, and the port that all exchangers listen on."""

    client: DeliveryClient
    port: int
    table: Table
    ways: AddressFinder

    async def send(self, domain: str = DOMAIN, **changes: object) -> AttemptResult:
        header = changes.pop("header", b"")
        what = job(**changes)  # type: ignore[arg-type]
        if header:
            what = replace(what, data=replace(what.data, header=header))
        return await send_and_wait(self.client, self.target(domain), what)

    def target(self, domain: str = DOMAIN) -> DeliveryTarget:
        return DeliveryTarget(Hop.parse(f"mx:{domain}"), domain, self.port)


@asynccontextmanager
async def lab(
    records: dict[str, Sequence[str]],
    port: int,
    *,
    secure: set[str] | None = None,
    tls: Sequence[TlsSettings] = (),
    route_floor: Level = Level.NONE,
    policies: Policies | None = None,
    mx: MxSettings | None = None,
    outbound: OutboundSettings | None = None,
    attempt_timeout_s: float = 1,
    refuse: Sequence[str] = (),
    own_hosts: OwnHosts = NO_OWN_HOSTS,
) -> AsyncIterator[Lab]:
    table = Table({key.replace("PORT", str(port)): rows for key, rows in records.items()}, secure or set())
    async with names(table) as plain:
        mx_keys = structs.replace(mx or MxSettings(port=port), refuse_networks=tuple(map(ip_network, refuse)))
        route = RouteSettings(via=("mx",), tls_min=route_floor.name.lower())
        sections = {"mx": mx_keys, "tls": tuple(tls), "route": (route,), "outbound": outbound or OutboundSettings()}
        settings = build_settings(sections, connect_timeout_s=1, attempt_timeout_s=attempt_timeout_s)
        ways = AddressFinder(
            settings,
            Resolver(plain._settings, mx_keys) if refuse else plain,
            hostname="relay.test",
            policies=policies,
            own_hosts=lambda: own_hosts,
            rng=random.Random(1),
        )
        client = DeliveryClient(
            settings, ways, hostname="relay.test", identity=None, tokens=AccessTokens(), files=CredentialFiles()
        )
        yield Lab(client, port, table, ways)
        await client.close()


def bodies(servers: Sequence[SmtpServer]) -> list[int]:
    return [len(server.seen.bodies) for server in servers]


@dataclass
class Keys:
    """An authority and the certificate of an exchanger, as servers and clients want them."""

    root: Pair
    leaf: Pair
    context: ssl.SSLContext
    ca: Path

    def script(self, **changes: object) -> Script:
        return replace(Script(keywords=STARTTLS, context=self.context), **changes)  # type: ignore[arg-type]

    def trusted(self, level: str = "opportunistic", **more: object) -> list[TlsSettings]:
        return [TlsSettings(domains=("*",), level=level, ca=self.ca, **more)]  # type: ignore[arg-type]
