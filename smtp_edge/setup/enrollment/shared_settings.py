"""Selects the sections of node.toml that a new node copies from an existing one, and formats them as TOML.

The sections that decide routes must be equal on all relays, or mail waits needlessly. The password and CA files that
they name are not sent, and the operator is told which ones to copy. A sink or Unix socket exists on one machine only,
so the new node knows it as an exit of other relays.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from smtp_edge.config.toml_text import format_key, format_value

SECTIONS = ("smart_host", "oauth", "route", "reply", "tls", "mx", "domain", "site", "outbound", "mta_sts")
LOCAL_KEYS = ("sink", "socket")
"""The keys that mark a smart host as reachable from its own machine only."""
FILE_KEYS = (
    *("password_file", "aws_credentials_file", "client_secret_file", "refresh_token_file"),
    *("tls_ca", "ca", "certificate", "key"),
)


def select_shared(raw: Mapping[str, Any]) -> dict[str, Any]:
    """Return the sections of a parsed node.toml that every relay of the cluster needs."""
    shared = {name: raw[name] for name in SECTIONS if name in raw}
    if "smart_host" in shared:
        shared["smart_host"] = [_share_host(host) for host in shared["smart_host"]]
    return shared


def _share_host(host: Mapping[str, Any]) -> Mapping[str, Any]:
    if any(key in host for key in LOCAL_KEYS):
        return {"name": host.get("name", ""), "elsewhere": True}
    return host


def find_files(shared: Mapping[str, Any]) -> list[str]:
    """Return the files that the shared sections name."""
    sections = [item for value in shared.values() for item in (value if isinstance(value, list) else [value])]
    return sorted({str(item[key]) for item in sections for key in FILE_KEYS if key in item})


def build_toml(shared: Mapping[str, Any]) -> str:
    """Format the sections as TOML text, with a blank line after each."""
    return "".join(f"{line}\n" for line in _build_lines(shared))


def _build_lines(shared: Mapping[str, Any]) -> Iterator[str]:
    for name, value in shared.items():
        several = isinstance(value, list)
        for section in value if several else [value]:
            yield f"[[{format_key(name)}]]" if several else f"[{format_key(name)}]"
            yield from (f"{format_key(key)} = {format_value(item)}" for key, item in section.items())
            yield ""
