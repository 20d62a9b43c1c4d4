"""The configuration of a node: one TOML file, checked as a whole.

Every field has its unit, bounds and default; the comments in `deploy/node.example.toml` say what is traded for what.
Paths are relative to the folder of the file. Secrets are named by file, never written here.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from ipaddress import ip_network
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta, field

from smtp_edge.config.listener_settings import AccessSettings, AuthSettings, LimitsSettings, ListenerSettings
from smtp_edge.config.section import Explicit, Section
from smtp_edge.config.types import (
    LOCAL_NETWORKS,
    DatabaseUrl,
    Dialled,
    Domain,
    Host,
    Hostname,
    Name,
    Network,
    Pattern,
    Port,
    Seconds,
    Server,
    Source,
    Tags,
    TlsWord,
    Word,
)

WORKERS_MAX = 64


class NodeSettings(Section):
    """[node]"""

    name: Name
    hostname: Hostname = ""
    """Name in EHLO, Received and the 220 banner; the machine's own name when empty."""
    zone: Name = "default"
    tags: Tags = ()
    """What this relay is (a region, a provider), for the policies of routes on all nodes."""
    data_dir: Path = Path("data")
    workers: Annotated[int, Meta(ge=1, le=WORKERS_MAX)] = 1
    """Processes that share the client listeners; each is a relay of its own (workers.py)."""


class ClusterSettings(Section):
    """[cluster]: who belongs to it."""

    ca: Path = Path("ca.crt")
    certificate: Path = Path("node.crt")
    key: Path = Path("node.key")
    revocations: Path | None = None
    """Folder of `*.revoked` files (`smtpmesh revoke`); `revocations` beside the ca file if absent."""
    authority: Dialled = ""
    """Where `smtpmesh authority` or `invite` renews this node's certificate; empty = it is renewed by hand."""

    @property
    def revocations_folder(self) -> Path:
        """Where revocations are read, whether or not there is such a folder."""
        return self.revocations if self.revocations is not None else self.ca.parent / "revocations"


class GossipSection(Section):
    """[gossip]"""

    listen: str = "127.0.0.1:7946"
    advertise: str = ""
    join: tuple[str, ...] = ()


class MeshSection(Section):
    """[mesh]: SMTP between peers, implicit TLS, cluster certificates only."""

    listen: str = "127.0.0.1:7925"
    advertise: str = ""
    transit: bool = True


class SmartHostSettings(Explicit):
    """[[smart_host]]: an exit. Nodes that use the same name mean the same host."""

    name: Name
    host: Host = ""
    """Name or address; or `socket`."""
    port: Port = 25
    socket: Path | None = None
    """A Unix socket instead of host and port."""
    sink: str = ""
    """Name of a [[sink]] on `deliver` instead: the mail ends here."""
    elsewhere: bool = False
    """An exit of other relays only, which routes here may name."""
    protocol: Literal["smtp", "lmtp"] = "smtp"
    tls: TlsWord = "opportunistic"
    """`encrypted` demands TLS with any certificate; `starttls` and `implicit` verify it by an authority, `dane` by
    TLSA records; `opportunistic` takes what is offered."""
    tls_ca: Path | None = None
    user: Word = ""
    password_file: Path | None = None
    oauth: str = ""
    """Name of an [[oauth]], instead of a password."""
    source: tuple[Source, ...] = ()
    """Local addresses of connections, at most one of each family; empty = the system's choice."""
    helo: Hostname = ""
    """Name in EHLO; empty = node.hostname."""
    cost: Annotated[int, Meta(ge=0, le=1000)] = 0
    """From `router.decision.BACKUP_COST` on the host is a backup."""
    backup: bool = False
    messages_per_minute: Annotated[int, Meta(ge=0)] = 0
    """That it takes from the whole cluster; 0 = any number."""
    recipients_max: Annotated[int, Meta(ge=0)] = 0
    """Of a transaction; 0 = as the host says. The others follow in further ones."""
    tags: Tags = ()
    size_bytes_max: Annotated[int, Meta(ge=0)] = 0
    """Larger messages never go there; 0 = any, else at least 65536."""
    reserve: Annotated[float, Meta(ge=0, le=0.9)] = 0.0
    """Share of its capacity that planning leaves alone."""
    connections_max: Annotated[int, Meta(ge=1, le=1000)] = 20
    """Of each node; a value in the file is for the whole cluster."""
    messages_per_connection_max: Annotated[int, Meta(ge=1)] = 1000

    @property
    def shares_connections(self) -> bool:
        """The file limits the connections, and all nodes mean the same server: no sink or socket of their own."""
        return "connections_max" in self.given and bool(self.host)


class OAuthSettings(Section):
    """[[oauth]]: where access tokens for smart hosts come from."""

    name: Name
    token_url: str = ""
    client_id: Word = ""
    client_secret_file: Path | None = None
    refresh_token_file: Path | None = None
    """Absent = client credentials."""
    scope: Word = ""
    command: tuple[str, ...] = ()
    """Program with arguments that prints a token, instead of all that."""


class RouteSettings(Section):
    """[[route]]: which exits serve which destinations; the first match wins."""

    via: tuple[str, ...]
    """Smart-host names, or the one word `mx`."""
    name: Name = "default"
    domains: tuple[Domain, ...] = ("*",)
    senders: tuple[Pattern, ...] = ()
    """Reverse-paths for which the route is; empty = any."""
    users: tuple[Pattern, ...] = ()
    """Authenticated users for whom the route is; empty = any client. Other relays do not know the user, so such mail
    leaves from this node."""
    require_tags: Tags = ()
    """An exit or relay that lacks one is outside: mail neither leaves by it nor passes through it."""
    forbid_tags: Tags = ()
    tls_min: Literal["none", "encrypted", "verified"] = "none"
    """Smart hosts that promise less are outside; with `mx`, sessions with exchangers have it at least."""
    transit: bool = True
    """False: own exits only, never through other relays."""


class DnsSettings(Section):
    """[dns]"""

    servers: tuple[Server, ...] = ()
    """Addresses of resolvers, asked in order; empty = those of /etc/resolv.conf."""
    timeout_s: Annotated[float, Meta(gt=0, le=60)] = 5
    """For one question with all its repetitions."""
    trust_ad: bool = False
    """The resolvers validate DNSSEC, and their answers cannot be changed on the way. DANE requires both."""
    cache_max: Annotated[int, Meta(ge=0, le=1_000_000)] = 10_000
    """Answers remembered, as long as they say."""


class DomainSettings(Section):
    """[[domain]]: what the exchangers of one domain take from the whole cluster."""

    name: Domain
    messages_per_minute: Annotated[int, Meta(ge=0)] = 0
    """0 = any number."""
    recipients_max: Annotated[int, Meta(ge=0)] = 0
    """Of a transaction; 0 = as they say."""
    connections_max: Annotated[int, Meta(ge=0, le=1000)] = 0
    """0 = `mx.connections_max` for each node."""


class MxSettings(Section):
    """[mx]: delivery to the exchangers of a domain (`via = ["mx"]`)."""

    port: Port = 25
    hosts_max: Annotated[int, Meta(ge=1, le=100)] = 10
    """Exchangers tried in one attempt."""
    addresses_max: Annotated[int, Meta(ge=1, le=100)] = 20
    """Addresses of all of them that are tried in one attempt."""
    family: Literal["any", "ipv4", "ipv6"] = "any"
    source: tuple[Source, ...] = ()
    """Local addresses of connections, at most one of each family; empty = the system's choice."""
    helo: Hostname = ""
    """Name in EHLO; empty = node.hostname."""
    own_names: tuple[Host, ...] = ()
    """Names of this machine in MX records, besides node.hostname."""
    refuse_networks: tuple[Network, ...] = tuple(ip_network(network) for network in LOCAL_NETWORKS)
    """Addresses of exchangers that are never called."""
    connections_max: Annotated[int, Meta(ge=1, le=1000)] = 20
    """To the exchangers of one domain."""
    messages_per_connection_max: Annotated[int, Meta(ge=1)] = 100
    dane: bool = True
    """Use TLSA records where `dns.trust_ad` allows it."""


class TlsSettings(Section):
    """[[tls]]: what the sessions with exchangers of some domains must have at least; the first match wins."""

    domains: tuple[Domain, ...]
    """Domains of recipients."""
    level: Literal["none", "opportunistic", "encrypted", "verified", "dane"]
    """`verified`: by an authority, DANE or MTA-STS; `dane`: by TLSA records only."""
    names: tuple[Host, ...] = ()
    """Names of which the certificate must hold one (`*.example.org` allowed); empty = that of the exchanger."""
    ca: Path | None = None
    """PEM of the authority; absent = the system's."""


class OutboundSettings(Section):
    """[outbound]: all sessions with next hops outside of the mesh."""

    tls_version_min: Literal["1.2", "1.3"] = "1.2"
    tls_ciphers: str = ""
    """OpenSSL's list for TLS 1.2; empty = the library's own choice."""


class MtaStsSettings(Section):
    """[mta_sts]: policies of recipients' domains (RFC 8461)."""

    enabled: bool = True
    timeout_s: Annotated[float, Meta(gt=0, le=60)] = 10
    """For fetching a policy; the first mail to a domain waits so long at most."""
    policies_max: Annotated[int, Meta(ge=1, le=1_000_000)] = 10_000
    """Domains remembered; beyond it those used least recently are forgotten."""
    port: Port = 443
    ca: Path | None = None
    """PEM of the authority that policy hosts are verified by; absent = the system's."""


class DsnSettings(Section):
    """[dsn]: delivery status notifications."""

    return_bytes_max: Annotated[int, Meta(ge=0, le=16 * 1024 * 1024)] = 1024 * 1024
    """With RET=FULL, messages up to this size come back whole, of larger ones the header."""
    double_bounces_to: str = ""
    """Mailbox that gets reports which cannot be delivered to the sender; empty = they are logged and dropped."""


class QueueSettings(Section):
    """[queue]"""

    store: DatabaseUrl = ""
    """Where mail waits: `postgresql://USER@HOST/DATABASE`; empty = in data_dir."""
    store_password_file: Path | None = None
    copies: Annotated[int, Meta(ge=1, le=2)] = 1
    """On so many relays is waiting mail on disk before the client hears 250 (smtp_edge/copies)."""
    copies_missing: Literal["accept", "defer"] = "accept"
    """What happens to new mail while no other relay can keep a copy."""
    copies_takeover: Literal["majority", "alone"] = "majority"
    """Whether the relay that has the copies needs others to hold their owner for dead."""
    copies_zone: Literal["other", "same"] = "other"
    """The preferred zone of the relay that keeps the copies: "other" survives the loss of a site, "same" is faster."""
    inline_bytes_max: Annotated[int, Meta(ge=0, le=16 * 1024 * 1024)] = 100 * 1024
    """Larger mail data goes to spool files."""
    cut_through: bool = True
    """Mail that the next hop takes at once, while its client waits, is not written to disk (queue/cut_through.py)."""
    lifetime_s: Annotated[float, Meta(ge=60)] = 5 * 86400
    """Undelivered mail is bounced at this age. A longer value also applies to waiting mail; a shorter one does not."""
    delay_notice_s: Seconds = 4 * 3600
    retry_first_s: Annotated[float, Meta(gt=0)] = 10
    retry_factor: Annotated[float, Meta(ge=1, le=10)] = 2
    retry_max_s: Annotated[float, Meta(gt=0)] = 3600
    history_s: Seconds = 86400
    """Finished messages and transfer tokens are remembered this long."""
    history_max: Annotated[int, Meta(ge=0)] = 1_000_000
    """At most this many of them are remembered."""
    in_doubt_hold_s: Seconds = 30
    """After a lost final reply only the same next hop is tried for this long, if it comes back."""
    free_bytes_min: Annotated[int, Meta(ge=0)] = 64 * 1024 * 1024
    """Below this free space on data_dir new mail is answered 452."""
    memory_bytes_max: Annotated[int, Meta(ge=0)] = 0
    """Resident memory above which new mail is answered 452; 0 = nine tenths of what the machine or its group allows."""
    entries_max: Annotated[int, Meta(ge=1)] = 1_000_000
    active_max: Annotated[int, Meta(ge=1)] = 2000
    """Deliveries claimed at once; the rest wait on disk."""
    attempt_timeout_s: Annotated[float, Meta(gt=0)] = 300
    """Of silence; a transaction that moves may take any time."""
    final_timeout_s: Annotated[float, Meta(gt=0)] = 600
    """The same after the final dot, if that is longer."""
    connect_timeout_s: Annotated[float, Meta(gt=0)] = 10
    greeting_timeout_s: Annotated[float, Meta(gt=0)] = 300
    """For hosts that accept the connection and greet late."""


class RouterSection(Section):
    """[router]: some of the constants in router/settings.py, under the same names."""

    beta_messages: Annotated[float, Meta(ge=0)] = 12
    window_max: Annotated[int, Meta(ge=1, le=1000)] = 20
    probe_interval_s: Annotated[float, Meta(gt=0)] = 60
    refused_first_s: Annotated[float, Meta(gt=0)] = 5
    refused_max_s: Annotated[float, Meta(gt=0)] = 45
    """Pauses before a smart host that refuses sessions is asked again."""
    refused_domain_first_s: Annotated[float, Meta(gt=0)] = 10
    refused_domain_max_s: Annotated[float, Meta(gt=0)] = 900
    """The same for the servers of a domain."""
    login_first_s: Annotated[float, Meta(gt=0)] = 60
    login_max_s: Annotated[float, Meta(gt=0)] = 3600
    """Pauses between logins that fail."""


class AdminSettings(Section):
    """[admin]"""

    listen: str = "unix:admin.sock"
    """`unix:PATH`, or host:port; anything but loopback demands a cluster certificate from the caller."""
    advertise: str = ""
    """host:port under which other nodes' operators reach it; empty: as it listens, if that is no wildcard."""
    operators: tuple[str, ...] = ()
    """Names or node ids of certificates that may order changes over the network; others may only look."""


class MetricsSettings(Section):
    """[metrics]"""

    listen: str = ""
    """host:port of an HTTP server for Prometheus; empty = none. No authentication: use loopback or a closed net."""


class LogSettings(Section):
    """[log]"""

    format: Literal["json", "console"] = "console"
    level: Literal["debug", "info", "warning", "error"] = "info"


class SinkSettings(Section):
    """[[sink]]: a binding."""

    use: str
    name: str = ""
    """Unique; empty = `use`, with a number if there are more of that."""
    rule: str = ""
    priority: Annotated[int, Meta(ge=0, le=32767)] = 24575
    timeout: str = ""
    on_failure: Literal["tempfail", "accept", "quarantine"] = "tempfail"
    with_: dict[str, Any] = field(default_factory=dict, name="with")


class Settings(Section):
    """All settings of a node's file."""

    node: NodeSettings
    cluster: ClusterSettings = ClusterSettings()
    gossip: GossipSection = GossipSection()
    mesh: MeshSection = MeshSection()
    listener: tuple[ListenerSettings, ...] = (ListenerSettings(),)
    limits: LimitsSettings = LimitsSettings()
    access: tuple[AccessSettings, ...] = ()
    auth: tuple[AuthSettings, ...] = ()
    smart_host: tuple[SmartHostSettings, ...] = ()
    oauth: tuple[OAuthSettings, ...] = ()
    route: tuple[RouteSettings, ...] = ()
    tls: tuple[TlsSettings, ...] = ()
    queue: QueueSettings = QueueSettings()
    dns: DnsSettings = DnsSettings()
    mx: MxSettings = MxSettings()
    domain: tuple[DomainSettings, ...] = ()
    outbound: OutboundSettings = OutboundSettings()
    mta_sts: MtaStsSettings = MtaStsSettings()
    dsn: DsnSettings = DsnSettings()
    router: RouterSection = RouterSection()
    admin: AdminSettings = AdminSettings()
    metrics: MetricsSettings = MetricsSettings()
    log: LogSettings = LogSettings()
    sink: tuple[SinkSettings, ...] = ()


def sink_names(sections: Sequence[SinkSettings]) -> list[str]:
    """What the bindings are called: as they say, or as they use, numbered from the second on."""
    names: list[str] = []
    for section in sections:
        name = section.name or section.use
        if not section.name and name in names:
            name = next(f"{name}-{number}" for number in itertools.count(2) if f"{name}-{number}" not in names)
        names.append(name)
    return names
