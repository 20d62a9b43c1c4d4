"""Describes the node that `smtpmesh init` is about to create, and checks its name, address and folder."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from pathlib import Path

from smtp_edge.base.monitoring.error_text import ExplainedError
from smtp_edge.config.file_lookup import exists
from smtp_edge.config.values.endpoints import is_loopback
from smtp_edge.config.values.types import NAME_CHARACTERS_MAX, NAME_PATTERN
from smtp_edge.config.worker_files import number_file
from smtp_edge.config.workers import list_workers

FILES = ("node.toml", "node.key", "node.crt", "ca.crt", "ca.key")
LOCAL_CLIENTS = ("127.0.0.0/8", "::1/128")
PASSWORD_FILE = "smart-host.password"


class ProvisionError(ExplainedError):
    """A node's files cannot be created or changed. `str()` says why and how to fix it."""


@dataclass(frozen=True, slots=True)
class NodePlan:
    """The settings of a node that is to be created."""

    folder: Path
    name: str
    cluster: str
    address: str
    """IP address on which the node listens."""
    parent: Path | None = None
    """The folder of an existing node that holds the cluster's CA key, or None to create a new cluster."""
    workers: int = 1
    state: Path | None = None
    """Folder for the key, the certificate and the queue. None means beside node.toml."""
    exits: str = ""
    """TOML text with the smart hosts and routes for node.toml. If it is empty, examples are written instead."""
    clients: tuple[str, ...] = LOCAL_CLIENTS
    """The networks whose clients may relay."""
    listener: str = ""
    """Lines of TOML with further keys of the listener."""
    restrictions: str = ""
    """TOML text with access rules and limits."""
    peers: str = "change"
    """The value of `admin.peers`. A new cluster allows everything; further nodes get the value of an existing one."""
    peers_read_mail: bool = True
    """The value of `admin.peers_read_mail`, which further nodes get in the same way."""
    notes: tuple[str, ...] = ()
    """Sentences for the operator about settings that were not copied from another node."""
    files: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    """Further files, such as cluster.toml and passwords, by their paths relative to `folder`."""

    @property
    def keys(self) -> Path:
        """The folder to which the node's private key and certificate are written."""
        return self.state or self.folder


def check_plan(plan: NodePlan) -> None:
    """Raise ProvisionError if the node cannot be created as planned. Nothing is written."""
    for what, name in (("node", plan.name), ("cluster", plan.cluster)):
        if not re.fullmatch(NAME_PATTERN, name):
            fix = "; choose one with --name" if what == "node" else ""
            text = f"{name!r} is no name for a {what}: letters, digits, dot, dash and underscore, at most 63{fix}"
            raise ProvisionError(text)
    try:
        unspecified = ip_address(plan.address).is_unspecified
    except ValueError:
        raise ProvisionError(f"--address {plan.address} is not an IP address of this machine") from None
    if unspecified:
        raise ProvisionError(f"--address {plan.address} is no address that peers can dial; name one of this machine")
    if len(list_workers(plan.workers)[-1].name_of(plan.name)) > NAME_CHARACTERS_MAX:
        raise ProvisionError(f"{plan.name!r} is too long for {plan.workers} workers; choose a shorter one with --name")
    further = [number_file(Path(f"node.{kind}"), n).name for n in range(2, plan.workers + 1) for kind in ("key", "crt")]
    for path in [folder / name for folder in {plan.folder, plan.keys} for name in (*FILES, *further, *plan.files)]:
        if exists(path):
            raise ProvisionError(f"{path} exists; choose another folder, nothing was changed")


def check_reach(address: str, networks: Sequence[str]) -> None:
    """Raise ProvisionError if clients in the networks of --allow cannot reach a listener at `address`."""
    for network in networks:
        if is_loopback(address) and not ip_network(network).is_loopback:
            raise ProvisionError(f"clients in {network} cannot reach {address}; name this machine's IP with --address")
