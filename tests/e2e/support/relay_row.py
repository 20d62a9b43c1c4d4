"""Relays of a cluster in a row: each in a network namespace of its own, and only the last one has exits."""

import re
from collections.abc import Mapping

from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import SMART_HOST, Cluster
from tests.support.processes.namespaces import Row
from tests.support.servers.keeper import Kept

VISITED = re.compile(rb"\r\n\tby (relay-[abc])\.demo\.test \(smtpmesh\)")


def settle_in(cluster: Cluster, relay: Relay, row: Row, exits: Mapping[str, int]) -> None:
    """Move a relay that was not started yet into its namespace. `exits`: smart hosts by name, with their ports."""
    text = relay.config.read_text().replace("127.0.0.0/8", "10.99.1.0/24")
    for other in cluster.relays.values():
        for port in other.ports.values():
            text = text.replace(f'"127.0.0.1:{port}"', f'"{row.host(other.name[-1])}:{port}"')
    if relay.name[-1] != row.members[-1]:
        for name, port in exits.items():
            exit_ = SMART_HOST.format(name=name, port=port)
            assert exit_ in text
            text = text.replace(exit_, f'[[smart_host]]\nname = "{name}"\nelsewhere = true\n')
    relay.config.write_text(text)
    relay.server.command = [*row.inside(relay.name[-1]), *relay.server.command]


def visited(message: Kept) -> list[bytes]:
    """Return the relays that a message has passed, the last one first."""
    return VISITED.findall(message.data.partition(b"\r\n\r\n")[0])
