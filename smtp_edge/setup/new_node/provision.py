"""Creates the folder of a new node for `smtpmesh init`, with its key, certificate and node.toml.

The first node also gets a new certificate authority for the cluster (ca.crt and ca.key). Further nodes are created with
`--from FOLDER`, the folder that holds ca.key. They get a certificate from that authority and ports of their own, and
are configured to join the first node.

Existing files are never changed. ca.key is needed only to issue and revoke certificates, so keep it off the nodes.
"""

import errno
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

from gossip.pki.identity import Authority, write_new
from smtp_edge.config.file_lookup import exists
from smtp_edge.config.files.shared_file import KEY_FILE, SHARED_FILE, VERSION_FILE, make_key, read_sources
from smtp_edge.config.files.toml_file import ConfigurationError, decode_toml, parse_toml, read_toml_text
from smtp_edge.config.own_address import complete_address
from smtp_edge.config.values.endpoints import LOOPBACK, PORT_MAX, Endpoint, is_loopback, needs_certificates
from smtp_edge.config.worker_files import number_file
from smtp_edge.config.workers import list_workers
from smtp_edge.core.receive.listeners.listen_address import is_missing, try_address
from smtp_edge.setup.new_node.certificates import load_authority
from smtp_edge.setup.new_node.new_configuration import SMTP_PORT, build_configuration, build_shared_file
from smtp_edge.setup.new_node.node_plan import LOCAL_CLIENTS, NodePlan, ProvisionError, check_plan

PORTS = {"gossip": 7946, "mesh": 7925, "smtp": 2525}
"""The ports that a new node gets if they are free."""
PORT_STEP = 10
"""The distance between two ports that are tried one after the other."""
PORT_TRIES_MAX = 100
"""The most ports that are tried for one purpose."""
PRIVILEGED_PORT_MAX = 1023


def create_node(plan: NodePlan, *, at: datetime) -> list[str]:
    """Write all files of a node and return the commands to run next.

    Raises ProvisionError, before anything is written, if a file is in the way.
    """
    check_plan(plan)
    folder = plan.folder
    authority = _provide_authority(plan, at)
    join = find_seed(plan.parent) if plan.parent is not None else ""
    configuration = plan_configuration(plan, [join] if join else [])
    identities = [authority.issue(worker.name_of(plan.name), at=at) for worker in list_workers(plan.workers)]
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        if plan.parent is None:
            authority.save(folder / "ca.crt", folder / "ca.key")
    except OSError as error:
        raise ProvisionError(f"{error.filename or folder}: {error.strerror}") from error
    write_node(plan, authority.trust.pem, identities, configuration)
    return _next_steps(plan, join)


def add_shared_file(plan: NodePlan) -> NodePlan:
    """Return the plan of a cluster's first node with a cluster.toml that has its listener and exits."""
    text = build_shared_file(plan, find_free_ports(plan)["smtp"])
    return replace(plan, files={**plan.files, SHARED_FILE: text.encode(), KEY_FILE: make_key()})


def plan_configuration(plan: NodePlan, join: Sequence[str], *, authority: str = "") -> str:
    """Choose the ports of a new node, and return the text of its node.toml. Raises ProvisionError."""
    ports = find_free_ports(plan)
    overrides = _move_listeners(plan, ports) if SHARED_FILE in plan.files else None
    loopback = not _is_loopback_taken(plan, f":{ports['smtp']}")
    return build_configuration(plan, ports, join, authority=authority, loopback=loopback, overrides=overrides)


def write_node(plan: NodePlan, ca: bytes, identities: Sequence[tuple[bytes, bytes]], configuration: str) -> None:
    """Write node.toml, a certificate and key for each worker, ca.crt and the plan's files. Raises ProvisionError.

    An existing ca.crt or file of the plan is kept, such as a secret that the operator has put there.
    """
    folder = plan.folder
    for name in plan.files:
        if not (folder / name).parent.resolve().is_relative_to(folder.resolve()):
            raise ProvisionError(f"{folder / name} leads outside {folder} through a link; nothing was written")
    try:
        for path in (folder, plan.keys):
            path.mkdir(parents=True, exist_ok=True, mode=0o700)
        if not exists(folder / "ca.crt"):
            write_new(folder / "ca.crt", ca, mode=0o644)
        for number, (certificate, key) in enumerate(identities, 1):
            write_new(number_file(plan.keys / "node.crt", number), certificate, mode=0o644)
            write_new(number_file(plan.keys / "node.key", number), key, mode=0o600)
        write_new(folder / "node.toml", configuration.encode(), mode=0o644)
        for name, content in plan.files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            with suppress(FileExistsError):
                write_new(folder / name, content, mode=0o644 if name in (SHARED_FILE, VERSION_FILE) else 0o600)
    except OSError as error:
        raise ProvisionError(f"{error.filename or folder}: {error.strerror}") from error


def _provide_authority(plan: NodePlan, at: datetime) -> Authority:
    return Authority.create(plan.cluster, at=at) if plan.parent is None else load_authority(plan.parent)


def find_seed(parent: Path) -> str:
    """Return the gossip address of the node in a folder, or "" if there is none."""
    try:
        gossip = parse_toml(read_toml_text(parent / "node.toml")).get("gossip", {})
    except OSError, ValueError:
        return ""
    return str(gossip.get("advertise") or gossip.get("listen") or "")


def find_free_ports(plan: NodePlan) -> dict[str, int]:
    """Choose the SMTP, mesh and gossip ports of a new node. Raises ProvisionError if none are free.

    The default ports are preferred. Ports that are in use, or that a node.toml in a neighbouring folder names, are
    skipped. A node with a `state` folder is a system service, so it receives mail on port 25 if that is free. Each
    worker needs its own gossip port and mesh port, so enough free ports must follow these two.
    """
    taken = _ports_of_siblings(plan)
    usual = PORTS | {"gossip": max(PORTS["gossip"], PORTS["mesh"] + plan.workers)}
    if plan.state is not None and SMTP_PORT not in taken and _is_free(plan.address, SMTP_PORT):
        usual["smtp"] = SMTP_PORT
    for step in range(PORT_TRIES_MAX):
        ports = {name: port + step * PORT_STEP for name, port in usual.items()}
        counts = {name: 1 if name == "smtp" else plan.workers for name in ports}
        wanted = {port + ahead for name, port in ports.items() for ahead in range(counts[name])}
        if not taken & wanted and all(_is_free(plan.address, port) for port in wanted):
            return ports
    raise ProvisionError(f"all ports tried on {plan.address} are in use ({PORT_TRIES_MAX} sets of three)")


def warn_taken_ports(plan: NodePlan, file: str = "node.toml") -> Iterator[str]:
    """Yield a warning for each port at which clients expect a system service, and on which another program listens.

    The node then gets another port, which is written into `file`.
    """
    shared = parse_toml(decode_toml(plan.files[SHARED_FILE])) if SHARED_FILE in plan.files else None
    listeners = [{"listen": f":{SMTP_PORT}", "loopback": True}] if shared is None else shared.get("listener", [])
    if plan.state is None:
        return
    for listener in listeners:
        wanted = _find_listen(str(listener.get("listen", "")), plan.address)
        if wanted is not None and not _is_free(wanted.host, wanted.port):
            yield (
                f"Warning: another program listens on {wanted}, so mail to that port does not reach this node.\n"
                f"To change that, stop the program (`ss -ltnp` names it), set the listener's `listen` in "
                f"{plan.folder / file} to port {wanted.port}, and run `smtpmesh reload`."
            )
        elif wanted is not None and listener.get("loopback") and _is_loopback_taken(plan, str(wanted)):
            yield f"Warning: another program has {LOOPBACK}:{wanted.port}, so local programs must send to {wanted}."


def _is_loopback_taken(plan: NodePlan, listen: str) -> bool:
    """Return True if a listener must leave its port on 127.0.0.1 to another program or node of this machine.

    That is written into node.toml, because the new node could be the first to start after a boot.
    """
    wanted = _find_listen(listen, plan.address)
    if wanted is None or not _is_own_network_address(wanted):
        return False
    return wanted.port in _ports_of_siblings(replace(plan, address=LOOPBACK)) or not _is_free(LOOPBACK, wanted.port)


def _move_listeners(plan: NodePlan, ports: Mapping[str, int]) -> dict[str, Any]:
    """Return the sections that override those addresses in the shared file at which this node cannot listen."""
    shared = parse_toml(decode_toml(plan.files[SHARED_FILE]))
    taken = _ports_of_siblings(plan) | {ports[name] + n for name in ("gossip", "mesh") for n in range(plan.workers)}
    is_here = plan.parent is None or is_loopback(plan.address)  # `init --from` prepares nodes for other machines

    def move(listen: str, count: int) -> dict[str, str]:
        """Reserve `count` consecutive ports. Return the key `listen` if they do not begin at the given address."""
        wanted = _find_listen(str(listen), plan.address)
        if wanted is None or not wanted.port:
            return {}
        first = wanted.port if wanted.port > PRIVILEGED_PORT_MAX else wanted.port + PORTS["smtp"] - SMTP_PORT
        host = wanted.host if wanted.is_local or wanted.is_wildcard else plan.address
        probed_host = host if is_here else plan.address
        for port in (wanted.port, *range(first, PORT_MAX - count, PORT_STEP)[:PORT_TRIES_MAX]):
            needed = range(port, port + count)
            if taken.isdisjoint(needed) and all(_is_free(probed_host, number) for number in needed):
                taken.update(needed)
                moved = f":{port}" if host == plan.address else str(Endpoint(host, port))
                return {} if Endpoint(host, port) == wanted else {"listen": moved}
        raise ProvisionError(f"all ports tried on {plan.address} in place of {wanted.port} are in use")

    overrides: dict[str, Any] = {"listener": []}
    for listener in shared.get("listener", []):
        values: dict[str, Any] = {} if "listen" in listener else {"listen": f":{PORTS['smtp']}"}
        values |= move((listener | values)["listen"], 1)
        if listener.get("loopback") and _is_loopback_taken(plan, str((listener | values)["listen"])):
            values["loopback"] = False
        if values:
            overrides["listener"].append({"name": listener.get("name", "smtp")} | values)
    if values := move(shared.get("metrics", {}).get("listen", ""), plan.workers):
        overrides["metrics"] = values
    return overrides


def _find_listen(listen: str, own_host: str) -> Endpoint | None:
    """Parse a listen address, in which a missing host stands for `own_host`."""
    return Endpoint.find(complete_address(listen, Endpoint(own_host)))


def _ports_of_siblings(plan: NodePlan) -> set[int]:
    """Return the ports on `plan.address` that are configured for the node in `plan.parent` or a neighbouring folder."""
    files = set(plan.folder.absolute().parent.glob("*/node.toml"))
    if plan.parent is not None:
        files.add(plan.parent.absolute() / "node.toml")
    taken: set[int] = set()
    for file in files:
        with suppress(ConfigurationError, AttributeError, TypeError):  # the last two for a section that is no table
            taken.update(_list_ports(read_sources(file).merge(), plan.address))
    return taken


def _list_ports(raw: Mapping[str, Any], address: str) -> Iterator[int]:
    """Yield the ports on an address at which the node with these unchecked settings listens."""
    workers = raw.get("node", {}).get("workers", 1)
    workers = workers if isinstance(workers, int) else 1
    places = [(raw.get(name, {}), workers) for name in ("gossip", "mesh", "metrics")]
    own = Endpoint.find(str(raw.get("gossip", {}).get("listen", ""))) or Endpoint("127.0.0.1")
    for section, count in [*places, *((listener, 1) for listener in raw.get("listener", []))]:
        endpoint = _find_listen(str(section.get("listen", "")), own.host)
        if endpoint is None:
            continue
        if endpoint.host == address or (endpoint.is_wildcard and own.is_local):
            yield from range(endpoint.port, endpoint.port + count)
        elif address == LOOPBACK and section.get("loopback") and _is_own_network_address(endpoint):
            yield endpoint.port


def _is_own_network_address(endpoint: Endpoint) -> bool:
    return not (endpoint.is_local or is_missing(str(endpoint)))


def _is_free(address: str, port: int) -> bool:
    """Return False if the port is in use on `address`.

    An address of another machine counts as free, because a node's files may be created here and then copied there.
    """
    try:
        try_address(address, port)
    except OSError as error:
        return error.errno != errno.EADDRINUSE
    return True


def _next_steps(plan: NodePlan, join: str) -> list[str]:
    """Return what the operator has to do to run a new node. `join` is the gossip address that it joins, if any."""
    config = shlex.quote(str(plan.folder / "node.toml"))
    as_first = f" as in {plan.parent / 'node.toml'}" if plan.parent is not None else ""
    is_shared = SHARED_FILE in plan.files
    edited = shlex.quote(str(plan.folder / SHARED_FILE)) if is_shared else config
    has_exits = plan.exits or (is_shared and plan.parent is not None)
    steps = [] if has_exits else [f"edit {edited}: name your smart hosts{as_first}"]
    if plan.parent is None and plan.clients == LOCAL_CLIENTS and not is_loopback(plan.address):
        steps.append(f"add the networks of your clients to allow_networks in {edited}: only this machine may send now")
    if plan.parent is not None and not join:
        steps.append(f"set gossip.join in {config} to the gossip address of any node")
    elif plan.parent is not None and not needs_certificates(join) and not is_loopback(plan.address):
        steps.append(f"change gossip.join in {config}: {join} is reached on the first node's own machine only")
    steps += [f"smtpmesh check-config --config {config}", f"smtpmesh run --config {config}"]
    if plan.parent is None:
        first = shlex.quote(str(plan.folder))
        steps.append(f"smtpmesh init FOLDER --from {first}   (a further node; then move FOLDER to its machine)")
    return steps
