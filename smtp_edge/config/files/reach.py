"""Resolves the key `reached_by`, with which one shared file says which nodes reach a server.

At a node that the key does not name, the section counts as if node.toml had `elsewhere = true` for it. All other code
reads only `elsewhere`. This module does no I/O, except for reading variables.
"""

import os
from collections.abc import Mapping
from typing import Any

from gossip.linkstate import is_named
from smtp_edge.config.files.environment import expand_environment
from smtp_edge.config.values.types import parse_name_pattern

SECTIONS = ("mx", "events", "notify", "canary")
"""The sections besides [[smart_host]] that have the keys `reached_by` and `elsewhere`."""
ROUTING_KEYS = frozenset(
    {"name", "provider", "region", "protocol", "port", "tls", "cost", "backup", "tags", "size_bytes_max", "limits"}
)
"""The keys of a shared smart host that still apply where it is `elsewhere`. The others say how to send mail to it."""


def resolve_reach(raw: dict[str, Any]) -> None:
    """Mark the sections whose servers this node does not reach as `elsewhere`, in a parsed configuration.

    This comes before variables are expanded, because the node need not have those of a login that it does not use.
    """
    node = raw.get("node")
    name = node.get("name") if isinstance(node, dict) else None
    for kind in SECTIONS:
        if leaves_out(raw.get(kind), name):
            raw[kind]["elsewhere"] = True
    hosts = raw.get("smart_host")
    for number, host in enumerate(hosts if isinstance(hosts, list) else ()):
        if leaves_out(host, name):
            raw["smart_host"][number] = {**keep_routing_keys(host), "reached_by": host["reached_by"], "elsewhere": True}


def keep_routing_keys(host: Mapping[str, Any]) -> dict[str, Any]:
    """Return a [[smart_host]] section without its address and login."""
    return {key: value for key, value in host.items() if key in ROUTING_KEYS}


def leaves_out(section: object, name: object) -> bool:
    """Return True if a section's `reached_by` does not name a node. Invalid values are left to the usual checks."""
    if not isinstance(section, dict) or "elsewhere" in section:
        return False
    patterns = section.get("reached_by")
    if not (patterns and isinstance(patterns, list)):
        return False
    if not all(isinstance(text, str) for text in (name, *patterns)):
        return False
    values: dict[str, Any] = {"name": name, "patterns": patterns}
    expand_environment(values, os.environ)
    try:
        return not is_named(values["name"], [parse_name_pattern(pattern) for pattern in values["patterns"]])
    except ValueError:
        return False
