"""Reads the settings that a new node is given from the configuration of an existing node."""

import os
import socket
from pathlib import Path
from typing import Any

from smtp_edge.config.files.environment import expand_environment
from smtp_edge.config.files.shared_file import Sources, read_sources
from smtp_edge.config.load import STAND_INS, ConfigurationError
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.config.values.section import salvage_section
from smtp_edge.setup.enrollment.authority_service import ClusterPart
from smtp_edge.setup.enrollment.handover import Handover, collect_files
from smtp_edge.setup.enrollment.inheritance import Inheritance, plan_inheritance, read_peer_rights
from smtp_edge.setup.new_node.node_plan import ProvisionError

DEBIAN_OWN_ADDRESS = "127.0.1.1"
"""The address that Debian's /etc/hosts gives to the machine's own name, which means another address to the others."""


def read_cluster_part(config: Path | None, listen: str | None, *, port: int) -> tuple[ClusterPart, Endpoint]:
    """Return the addresses that new nodes are given, and the address on which the certificate authority listens.

    `config` is the node.toml of an existing node. It may be None if the authority only renews certificates. Without
    `listen`, the authority listens where gossip listens and is dialled where gossip is dialled, but on `port`. These
    differ behind address translation. Raises ProvisionError.
    """
    gossip = _read(config, "gossip")[0].get("gossip", {}) if config is not None else {}
    try:
        gossip_listen = Endpoint.parse(str(gossip.get("listen") or "127.0.0.1:7946"))
        seed = Endpoint.parse(str(gossip["advertise"])) if gossip.get("advertise") else gossip_listen
    except ValueError as error:
        raise ProvisionError(f"{config}: gossip: {error}") from error
    try:
        address = Endpoint.parse(listen, default_port=port) if listen else gossip_listen.with_port(port)
    except ValueError as error:
        raise ProvisionError(f"--listen: {error}") from error
    dialled = address if listen and not address.is_wildcard else seed.with_port(address.port)
    if dialled.is_wildcard or address.path:
        raise ProvisionError(f"new nodes cannot dial {address}: name an address of this machine with --listen")
    if seed.is_wildcard:
        seed = address.with_port(seed.port)
    if _is_debian_own_name(address):
        address = Endpoint("0.0.0.0", address.port)
    seeds = [str(seed), *map(str, gossip.get("join", []))]
    return ClusterPart(seeds, str(dialled)), address


def _is_debian_own_name(endpoint: Endpoint) -> bool:
    try:
        return endpoint.address is None and socket.gethostbyname(endpoint.host) == DEBIAN_OWN_ADDRESS
    except OSError, UnicodeError:
        return False


def read_inheritance(config: Path, *, secrets: bool = False) -> tuple[Inheritance, Handover | None]:
    """Return what a new node inherits from a node, and the handover of its shared file. Raises ProvisionError."""
    raw, sources = _read(config)
    if sources.shared_path is None:
        return plan_inheritance(raw, sources.own), None
    handover = collect_files(sources, secrets=secrets)
    return Inheritance(files=handover.files, **read_peer_rights(raw)), handover


def read_operators(config: Path) -> list[str]:
    """Return the names and node ids in `admin.operators` of a node.toml. Raises ProvisionError."""
    return [str(name) for name in _read(config)[0].get("admin", {}).get("operators", [])]


def _read(config: Path, section: str = "") -> tuple[dict[str, Any], Sources]:
    """Parse a configuration, and return it merged and with its variables expanded, and as it is written.

    With `section`, only the mistakes in that section are refused.
    """
    try:
        sources = read_sources(config, "; --config names the node whose settings new nodes are given")
    except ConfigurationError as error:
        raise ProvisionError(str(error)) from error
    raw = sources.merge()
    unset = expand_environment(raw, os.environ)  # a secret may be known only to the running node, and is not needed
    # A misspelt restriction would be left out without being recognised as one.
    _, problems = salvage_section(Settings, raw, STAND_INS)
    problems = [problem for problem in problems if problem.key.startswith(section)]
    if problems:
        cause = next((problem for problem in unset if problem.key == problems[0].key), problems[0])
        raise ProvisionError(str(sources.refuse([cause])))
    return raw, sources
