"""Reads the parts of a node.toml that a simulated relay uses: routes, smart hosts, and queue and router settings."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from msgspec.structs import replace

from router.decision import ExitHop, HopKind
from router.policy import RouteTable
from router.settings import RouterSettings
from router.sites.naming import SitePolicy
from smtp_edge.config.load import load_configuration
from smtp_edge.config.routes import build_exits, build_router_settings, build_site_policy, build_table
from smtp_edge.config.sections.replies import ReplySettings
from smtp_edge.config.settings import QueueSettings

QUEUE = QueueSettings(free_bytes_min=0, connect_timeout_s=1.0, attempt_timeout_s=30.0)


@dataclass(frozen=True, slots=True)
class RelayConfiguration:
    """The routes, smart hosts and settings of a simulated relay. Several relays may share one instance."""

    table: RouteTable
    exit_hops: Mapping[str, ExitHop]
    """Smart hosts by name."""
    router: RouterSettings = field(default_factory=RouterSettings)
    queue: QueueSettings = QUEUE
    replies: tuple[ReplySettings, ...] = ()
    """The `[[reply]]` entries, which say what the replies of hosts are about."""
    sites: SitePolicy = field(default_factory=SitePolicy)

    def find_exits(self, names: Collection[str]) -> list[ExitHop]:
        """Return the smart hosts with these names, and the domains that have limits of their own."""
        hosts = [self.exit_hops[name] for name in names if name in self.exit_hops]
        return hosts + [item for item in self.exit_hops.values() if item.hop.kind is HopKind.MX]


@dataclass(frozen=True, slots=True)
class NodeFile:
    """The parts of a node's configuration file (node.toml) that the simulator uses."""

    name: str
    tags: tuple[str, ...]
    configuration: RelayConfiguration


def read_node_file(path: Path) -> NodeFile:
    """Read a `node.toml`, whose certificates need not exist. Raises ConfigurationError as a node would."""
    settings, _ = load_configuration(path, files=False)
    router = build_router_settings(settings)
    return NodeFile(
        settings.node.name,
        settings.node.tags,
        RelayConfiguration(
            build_table(settings),
            {hop.label: hop for hop in build_exits(settings)},
            router,
            replace(settings.queue, free_bytes_min=0, store=""),
            settings.reply,
            build_site_policy(settings),
        ),
    )
