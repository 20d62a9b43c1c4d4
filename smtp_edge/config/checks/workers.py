"""Checks that a node with several worker processes has the ports, names, memory and certificates for all of them.

Each worker has its own ports for gossip, mail between nodes, metrics and (over TCP) the admin service. Worker K uses
the configured port + K - 1.
"""

import os
from collections.abc import Iterator
from pathlib import Path

from gossip.limited_file import read_limited
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.endpoints import PORT_MAX, Endpoint
from smtp_edge.config.values.problem import Problem
from smtp_edge.config.values.types import NAME_CHARACTERS_MAX
from smtp_edge.config.worker_files import number_file
from smtp_edge.config.workers import list_workers

MEMORY_BYTES_MIN = 128 * 1024 * 1024
"""The lowest value of `queue.memory_bytes_max` with which one node process can run."""
SECTIONS_PER_WORKER = ("gossip", "mesh", "metrics", "admin")
"""The configuration sections whose `listen` port is different for each worker process."""


def find_problems(settings: Settings, *, files: bool) -> Iterator[Problem]:
    """Yield the errors that keep several workers from running together. `files` also checks their certificates."""
    if settings.node.workers == 1:
        return
    yield from _check_name(settings)
    yield from _check_any_port(settings)
    yield from _check_ports(settings)
    yield from _check_memory(settings)
    if files:
        yield from _check_identities(settings)


def find_warnings(settings: Settings) -> Iterator[str]:
    """Yield a warning for each connection limit that is too small to be divided among the workers."""
    count = settings.node.workers
    for host in settings.smart_host:
        if host.connections_max < count and not host.elsewhere:
            yield (
                f"smart host {host.name}: each of the {count} workers may open one connection, so there can be {count} "
                f"at once although connections_max is {host.connections_max}"
            )


def _check_name(settings: Settings) -> Iterator[Problem]:
    last = list_workers(settings.node.workers)[-1].name_of(settings.node.name)
    if len(last) > NAME_CHARACTERS_MAX:
        text = f"is too long for {settings.node.workers} workers: {last} has more than {NAME_CHARACTERS_MAX} characters"
        yield Problem("node.name", text)


def _check_any_port(settings: Settings) -> Iterator[Problem]:
    """Report listeners on port 0 (any free port), which workers can neither share nor use to find each other."""
    sections = [("gossip", settings.gossip.listen)]
    sections += [(f"listener[{number}]", listener.listen) for number, listener in enumerate(settings.listener)]
    for section, listen in sections:
        if listen.endswith(":0"):
            text = f"{listen} means any free port, but {settings.node.workers} workers need a fixed one"
            yield Problem(f"{section}.listen", text, depends_on=("node",))


def _check_ports(settings: Settings) -> Iterator[Problem]:
    """Check the ports of all workers but the first, whose ports are checked like any other address."""
    count = settings.node.workers
    first = {section: endpoint for section in SECTIONS_PER_WORKER if (endpoint := _find_listen(settings, section))}
    used = [
        (endpoint, f"listener[{number}].listen")
        for number, listener in enumerate(settings.listener)
        if (endpoint := Endpoint.find(listener.listen))
    ]
    used += [(endpoint, f"{section}.listen") for section, endpoint in first.items()]
    for worker in list_workers(count)[1:]:
        for section, start in first.items():
            endpoint = start.with_port(start.port + worker.number - 1)
            holder = next((name for other, name in used if _collide(endpoint, other)), None)
            if endpoint.port > PORT_MAX:
                text = f"{start} leaves no port for worker {worker.number} of {count}; choose a lower one"
                yield Problem(f"{section}.listen", text, depends_on=("node",))
            elif holder is not None:
                text = (
                    f"worker {worker.number} would listen on {endpoint}, which is used by {holder}: "
                    f"workers = {count} needs {count} free ports, beginning with {start}"
                )
                yield Problem(f"{section}.listen", text, depends_on=("node", holder.partition(".")[0]))
            else:
                used.append((endpoint, f"{section}.listen of worker {worker.number}"))


def _find_listen(settings: Settings, section: str) -> Endpoint | None:
    """Return the TCP endpoint of a section, or None for a Unix socket, port 0 or an invalid address."""
    endpoint = Endpoint.find(str(getattr(settings, section).listen))
    return endpoint if endpoint is not None and endpoint.port else None


def _collide(one: Endpoint, other: Endpoint) -> bool:
    """Return True if two processes cannot listen on these two endpoints at the same time."""
    return one.port == other.port and (one.host == other.host or one.is_wildcard or other.is_wildcard)


def _check_memory(settings: Settings) -> Iterator[Problem]:
    count = settings.node.workers
    memory_bytes_max = settings.queue.memory_bytes_max
    if MEMORY_BYTES_MIN <= memory_bytes_max < MEMORY_BYTES_MIN * count:
        text = f"{memory_bytes_max} is too little for {count} workers; set {MEMORY_BYTES_MIN * count} or more, or 0"
        yield Problem("queue.memory_bytes_max", text, depends_on=("node",))


def _check_identities(settings: Settings) -> Iterator[Problem]:
    """Check that each worker has a certificate, and a key that no other worker has."""
    cluster = settings.cluster
    missing = find_missing(settings)
    if missing:
        names = ", ".join(path.name for path in missing)
        count = settings.node.workers
        text = (
            f"{names} missing in {cluster.certificate.parent}: each worker needs its own certificate and key; "
            f"`smtpmesh workers {count} --config node.toml --from FOLDER` issues them (ca.key is in FOLDER)"
        )
        yield Problem("node.workers", text, depends_on=("cluster",))
    seen: dict[bytes, Path] = {}
    for number in range(1, settings.node.workers + 1):
        key = number_file(cluster.key, number)
        content = _read(key)
        if content and content in seen:
            text = (
                f"{key.name} is a copy of {seen[content].name}, but each worker needs its own key: "
                f"remove it with its certificate, then `smtpmesh workers` issues new ones"
            )
            yield Problem("node.workers", text, depends_on=("cluster",))
        elif content:
            seen[content] = key


def find_missing(settings: Settings) -> list[Path]:
    """Return the missing certificate and key files of all workers but the first."""
    files = settings.cluster.certificate, settings.cluster.key
    paths = [number_file(file, number) for number in range(2, settings.node.workers + 1) for file in files]
    return [path for path in paths if not os.path.isfile(path)]


def _read(path: Path) -> bytes:
    try:
        return read_limited(path)
    except OSError:
        return b""
