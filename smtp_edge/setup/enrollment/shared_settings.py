"""Selects the sections of node.toml that a new node copies from an existing one, in clusters without a shared file.

The sections that decide routes must be equal on all nodes, or mail waits needlessly. The password and CA files that
they name are not sent, and the operator is told which ones to copy. A sink or Unix socket exists on one machine only,
so the new node knows it as an exit of other nodes.
"""

from collections.abc import Mapping
from typing import Any

from smtp_edge.config.settings import SmartHostSettings
from smtp_edge.config.values.marks import Mark
from smtp_edge.config.values.section import list_marked

SECTIONS = ("smart_host", "oauth", "route", "reply", "tls", "mx", "domain", "site", "outbound", "mta_sts", "link")
LOCAL_KEYS = list_marked(SmartHostSettings, Mark.LOCAL_SERVER)
"""The keys that mark a smart host as reachable from its own machine only."""


def select_shared(raw: Mapping[str, Any]) -> dict[str, Any]:
    """Return the sections of a parsed node.toml that every node of the cluster needs."""
    shared = {name: raw[name] for name in SECTIONS if name in raw}
    if "smart_host" in shared:
        shared["smart_host"] = [_share_host(host) for host in shared["smart_host"]]
    return shared


def _share_host(host: Mapping[str, Any]) -> Mapping[str, Any]:
    if any(key in host for key in LOCAL_KEYS):
        return {"name": host.get("name", ""), "elsewhere": True}
    return host
