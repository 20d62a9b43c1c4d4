"""Builds the SMTP client, its parts and its targets from the few keys that a test cares about."""

import random
from typing import Any

from gossip.pki.identity import Identity
from router.decision import Hop
from smtp_edge.config.settings import MxSettings, NodeSettings, QueueSettings, Settings, SmartHostSettings
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.core.send.busy_lines import BusyLines
from smtp_edge.core.send.connection.access_tokens import AccessTokens
from smtp_edge.core.send.connection.addresses import AddressFinder
from smtp_edge.core.send.connection.connector import Connector
from smtp_edge.core.send.connection.pool import IDLE_S
from smtp_edge.core.send.credential_files import CredentialFiles
from smtp_edge.core.send.delivery_client import DeliveryClient
from smtp_edge.core.send.dns.resolver import Resolver
from smtp_edge.core.send.left_sessions import LeftSessions

ANYWHERE = MxSettings(refuse_networks=())
"""The servers of tests are on loopback, which the default refuses."""
TARGET_FIELDS = frozenset(DeliveryTarget.__annotations__)


def build_settings(sections: dict[str, Any] | None = None, **timeouts: float) -> Settings:
    """Build settings in which the greeting and the final reply get no extra time, unless `timeouts` gives them some."""
    queue = QueueSettings(**{"greeting_timeout_s": 0, "final_timeout_s": 0, **timeouts})
    return Settings(node=NodeSettings(name="relay"), queue=queue, **{"mx": ANYWHERE, **(sections or {})})


def build_client(
    *,
    hostname: str = "relay.test",
    identity: Identity | None = None,
    tokens: AccessTokens | None = None,
    idle_s: float = IDLE_S,
    **timeouts: float,
) -> DeliveryClient:
    settings = build_settings(**timeouts)
    finder = AddressFinder(settings, Resolver(settings.dns, settings.mx), hostname=hostname, rng=random.Random(1))
    client = DeliveryClient(
        settings, finder, hostname=hostname, identity=identity, tokens=tokens or AccessTokens(), files=CredentialFiles()
    )
    client._pool._idle_s = idle_s
    return client


def build_connector(**timeouts: float) -> Connector:
    settings = build_settings(**timeouts)
    return Connector(settings, "relay.test", None, AccessTokens(), CredentialFiles(), LeftSessions(), BusyLines())


def build_target(hop: Hop, host: str, port: int, **keys: Any) -> DeliveryTarget:
    """Build the target of a smart host from fields of the target and further keys of `[[smart_host]]`."""
    section = SmartHostSettings(name=hop.name, **{key: keys.pop(key) for key in set(keys) - TARGET_FIELDS})
    return DeliveryTarget(hop, host, port, settings=section, **keys)
