"""Generates node.toml and cluster.toml for a new node: short, commented files that work without changes."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Mapping, Sequence
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from smtp_edge.config.toml_text import build_toml, format_value
from smtp_edge.config.values.endpoints import IMPLICIT_TLS_PORT, Endpoint, check_host
from smtp_edge.setup.new_node.node_plan import NodePlan, ProvisionError

SMTP_PORT = 25
NAME_BASE_CHARACTERS_MAX = 57
"""Most characters of a host that go into its section's name. This leaves space for a dash and a port."""
CORES_SHOWN = 4
"""The number in the commented-out line `# workers = N` of a new node.toml."""
MACHINE_KEYS = ("source", "helo", "own_names")
"""The keys of [[smart_host]] and [mx] that hold addresses or names of one machine."""
_POSTFIX_BRACKETS = re.compile(r"^\[([^:\]]+)\]")
"""Matches the brackets that Postfix's `relayhost` has around a host name or an IPv4 address."""


class SmartHostLogin(NamedTuple):
    """The keys of a [[smart_host]] for its login and TLS. Empty ones are left out."""

    user: str = ""
    password_file: str = ""
    tls: str = ""
    """If empty, a host with a login must have a verified certificate, so that no impostor gets the password."""
    tls_ca: str = ""


def build_configuration(
    plan: NodePlan,
    ports: Mapping[str, int],
    join: Sequence[str],
    *,
    authority: str = "",
    overrides: Mapping[str, Any] | None = None,
) -> str:
    """Return the text of node.toml. `authority` is the host:port where the node asks for new certificates.

    `overrides` has the sections with which the node overrides its shared file. It is None for a single file.
    """
    host = f"[{plan.address}]" if ":" in plan.address else plan.address
    is_single = overrides is None
    return TEMPLATE.format(
        heading=HEADING if is_single else INCLUDE,
        name=plan.name,
        gossip=f"{host}:{ports['gossip']}",
        mesh=f"{host}:{ports['mesh']}",
        join=format_value(list(join)),
        data_dir=f'data_dir = "{plan.state or "data"}"'.ljust(34),
        keys=f"{plan.state}/" if plan.state is not None else "",
        authority=f'authority = "{authority}"   # asked for a new certificate ahead of time\n' if authority else "",
        notes="".join(f"# {line}\n" for note in plan.notes if is_single for line in textwrap.wrap(note, 118)),
        mail=_build_mail(plan, f"{host}:{ports['smtp']}", _list_clients(plan))
        if is_single
        else build_toml(overrides or {}),
        peers=f'peers = "{plan.peers}"'.ljust(34),
        read_mail=READ_MAIL if plan.peers_read_mail else "",
        workers=(f"workers = {plan.workers}" if plan.workers > 1 else f"# workers = {CORES_SHOWN}").ljust(34),
    )


def build_shared_file(plan: NodePlan, port: int) -> str:
    """Return the text of the cluster.toml of a new cluster, whose nodes take mail at `port`."""
    return SHARED_HEADING + _build_mail(plan, f":{port}", plan.clients).removesuffix("\n")


def _build_mail(plan: NodePlan, listen: str, clients: Sequence[str]) -> str:
    """Return the sections that say who may send mail and where it goes."""
    listener = LISTENER.format(listen=listen, clients=format_value(clients), keys=plan.listener)
    return listener + plan.restrictions + (plan.exits or EXAMPLE_EXITS)


def _list_clients(plan: NodePlan) -> list[str]:
    """Return the networks that may relay, with the node's own address if loopback addresses may.

    A program on the node's machine that connects to that address comes from that address, and not from loopback.
    """
    own = ip_address(plan.address)
    networks = [ip_network(network) for network in plan.clients]
    if own.is_loopback or any(own in network for network in networks):
        return list(plan.clients)
    return [*plan.clients, str(own)] if any(network.is_loopback for network in networks) else list(plan.clients)


def build_exits(hosts: Sequence[str], logins: Sequence[SmartHostLogin] = (), *, source: str = "--smart-host") -> str:
    """Return the sections for smart hosts (`HOST[:PORT]`) that share all mail. Raises ProvisionError.

    `logins` is empty, or has an entry for each host. `source` is the option or variable that error messages name.
    """
    sections = []
    names: list[str] = []
    for given, login in zip(hosts, logins or [SmartHostLogin()] * len(hosts), strict=True):
        endpoint = _parse_smart_host(given, source)
        name = _choose_host_name(endpoint, names)
        names.append(name)
        host = format_value(endpoint.host)
        values = login._replace(tls=login.tls or _choose_tls(endpoint, login))._asdict()
        keys = "".join(f"{key} = {format_value(value)}\n" for key, value in values.items() if value)
        sections.append(f'[[smart_host]]\nname = "{name}"\nhost = {host}\nport = {endpoint.port}\n{keys}\n')
    if not names:
        return ""
    return "".join(sections) + f'[[route]]\nname = "default"\ndomains = ["*"]\nvia = {format_value(names)}\n\n'


def _parse_smart_host(given: str, source: str) -> Endpoint:
    """Parse `HOST[:PORT]`. Raises ProvisionError, which names the option or variable `source`."""
    try:
        endpoint = Endpoint.parse(_POSTFIX_BRACKETS.sub(r"\1", given), default_port=SMTP_PORT)
        check_host(endpoint.host)
    except ValueError as error:
        raise ProvisionError(f"{source}: {error}") from error
    if not endpoint.port:
        raise ProvisionError(f"{source}: {given!r} cannot be dialled; ports begin at 1")
    return endpoint


def _choose_host_name(endpoint: Endpoint, taken: Sequence[str]) -> str:
    """Return a name for a smart host's section: that of the host, with its port or a number if that is taken."""
    base = re.sub(r"[^A-Za-z0-9._-]", "-", endpoint.host).strip("-._")[:NAME_BASE_CHARACTERS_MAX] or "host"
    candidates = (base, f"{base}-{endpoint.port}", f"{base}-{len(taken)}")
    return next(candidate for candidate in candidates if candidate not in (*taken, "mx"))


def _choose_tls(endpoint: Endpoint, login: SmartHostLogin) -> str:
    """Return the value of `tls` for a host whose operator has given none. It is empty if the default will do."""
    if endpoint.port == IMPLICIT_TLS_PORT:
        return "implicit"
    return "starttls" if login.user or login.tls_ca else ""


EXAMPLE_EXITS = """\
[[smart_host]]                    # the same name on two nodes means the same host
name = "uplink-1"
host = "127.0.0.1"
port = 25
# tls = "starttls"                # demand a verified certificate; the default takes what is offered
# user = "relay"                  # with password_file = "uplink-1.password"

# [[smart_host]]
# name = "uplink-2"
# host = "192.0.2.25"

[[route]]                         # the first match wins
name = "default"
domains = ["*"]
via = ["uplink-1"]                # smart hosts share by what they are measured to carry; ["mx"] delivers directly

"""

HEADING = """\
# A smtpmesh node. `smtpmesh docs reference-keys` lists every key.
# `smtpmesh check-config` reports every mistake, `smtpmesh reload` applies changes to a running node.
# Paths are relative to this file. In a sink's `with`, write absolute paths.
"""

INCLUDE = """\
# This node's identity and own values, which override those in the included file.
include = "cluster.toml"          # listeners, smart hosts, routes and all else that the nodes share
"""

SHARED_HEADING = """\
# What all nodes of this smtpmesh cluster share. `smtpmesh docs reference-keys` lists every key.
# `smtpmesh check-config` reports every mistake, `smtpmesh apply` brings changes to all nodes.
# Paths are relative to this folder. An address such as ":25" means that port at each node's own address.

"""

LISTENER = """\
[[listener]]                      # where your clients submit
listen = "{listen}"
allow_networks = {clients}   # who may relay without a password; an empty list is nobody
{keys}
"""

TEMPLATE = """\
{heading}{notes}
[node]
name = "{name}"
# hostname = "mx1.example.org"    # in EHLO, Received and the greeting; this machine's own name if absent
{data_dir}# the queue: on a disk that keeps what fsync promised
{workers}# processes; `smtpmesh workers N` issues what more of them need

[cluster]
ca = "ca.crt"
certificate = "{keys}node.crt"
key = "{keys}node.key"
{authority}
[gossip]                          # peers only, mutual TLS
listen = "{gossip}"
join = {join}   # any node of the cluster, itself excepted; empty on the first

[mesh]                            # mail between peers, mutual TLS
listen = "{mesh}"

{mail}[admin]
listen = "unix:admin.sock"        # in data_dir; only this user and root
{peers}# what commands on other nodes may do here: "none", "read" or "change"
{read_mail}"""

READ_MAIL = """\
peers_read_mail = true            # with "change", they may also read waiting mail
"""
