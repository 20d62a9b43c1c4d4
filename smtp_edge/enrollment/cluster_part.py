"""Reads the settings that a new node is given from the configuration of an existing node."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

from smtp_edge.config.endpoints import Endpoint
from smtp_edge.config.text_files import read_text
from smtp_edge.enrollment.authority_service import ClusterPart
from smtp_edge.enrollment.shared_settings import build_toml, find_files, select_shared
from smtp_edge.lifecycle.node_plan import ProvisionError

LOCAL_CLIENTS = ["127.0.0.0/8", "::1/128"]


def read_cluster_part(config: Path | None, listen: str | None, *, port: int) -> tuple[ClusterPart, Endpoint]:
    """Return the settings that new nodes are given, and the address on which the certificate authority listens.

    `config` is the node.toml of an existing node. It may be None if the authority only renews certificates. The address
    is `listen` if that is given, and otherwise the node's gossip host with `port`. Raises ProvisionError.
    """
    try:
        raw = tomllib.loads(read_text(config)) if config is not None else {}
    except OSError as error:
        way_out = "--config names the node whose gossip address and smart hosts new nodes are given"
        raise ProvisionError(f"{config}: {error.strerror}; {way_out}") from error
    except ValueError as error:
        raise ProvisionError(f"{config} is not valid TOML: {error}") from error
    gossip = raw.get("gossip", {})
    try:
        seed = Endpoint.parse(str(gossip.get("advertise") or gossip.get("listen") or "127.0.0.1:7946"))
    except ValueError as error:
        raise ProvisionError(f"{config}: gossip: {error}") from error
    try:
        address = Endpoint.parse(listen, default_port=port) if listen else seed.with_port(port)
    except ValueError as error:
        raise ProvisionError(f"--listen: {error}") from error
    if address.is_wildcard or address.path:
        raise ProvisionError(f"new nodes cannot dial {address}: name an address of this machine with --listen")
    if seed.is_wildcard:
        seed = address.with_port(seed.port)
    part = ClusterPart(
        join=[str(seed), *map(str, gossip.get("join", []))],
        renew_at=str(address),
        clients=_find_clients(raw),
        shared=select_shared(raw),
    )
    return part, address


def read_exits(config: Path) -> tuple[str, list[str]]:
    """Return the sections of a node.toml that all relays share, as TOML text, and the files that those sections name.

    Both are empty if `config` cannot be read or parsed.
    """
    try:
        shared = select_shared(tomllib.loads(read_text(config)))
    except (OSError, ValueError):
        return "", []
    return build_toml(shared), find_files(shared)


def _find_clients(raw: dict[str, Any]) -> list[str]:
    """Return the networks that may relay through the first listener."""
    listeners = raw.get("listener") or [{}]
    return [str(network) for network in listeners[0].get("allow_networks", LOCAL_CLIENTS)]
