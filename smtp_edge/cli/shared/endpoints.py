"""Which processes of a node a command asks, and where their admin services are."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from smtp_edge.cli.shared.common import (
    EXIT_BAD_CONFIGURATION,
    EXIT_NOT_DONE,
    EXIT_UNREACHABLE,
    WORKER_KEY,
    Renderer,
    fail,
)
from smtp_edge.cli.shared.node_location import ClusterFiles, NodeLocation, read_location
from smtp_edge.config.endpoints import find_fault, needs_certificates


@dataclass(frozen=True, slots=True)
class AdminEndpoint:
    """The admin service of one process."""

    name: str
    """The worker's name; empty for a node of one process, or where `--admin` names the address."""
    address: str
    worker: str
    """The worker's name in JSON, also of an only one; empty where `--admin` or `--worker` names one."""
    cluster: ClusterFiles | None = None
    """The certificates, for addresses that demand a certificate; else None."""

    def open(self) -> Any:
        """A client. CallError, UnreachableError."""
        from smtp_edge.admin.client import AdminClient

        return AdminClient(self.address, self.cluster)


def open_client(config: Path, admin: str | None, *, hint: str = "--admin") -> Any:
    """A client of the first process. CallError, UnreachableError. `hint`: the option that gave the address."""
    return find_endpoints(config, admin, hint=hint)[0].open()


@contextmanager
def connect(endpoint: AdminEndpoint) -> Iterator[Any]:
    """A client; its errors end the process."""
    from smtp_edge.admin.client import CallError, UnreachableError

    try:
        with endpoint.open() as client:
            yield client
    except UnreachableError as error:
        fail(str(error), EXIT_UNREACHABLE)
    except CallError as error:
        fail(str(error), EXIT_NOT_DONE)


def show(
    config: Path, admin: str | None, as_json: bool, method: str, request: dict[str, Any], render: Renderer
) -> None:
    """Make one call and print its answer; an error ends the process."""
    from smtp_edge.admin.client import CallError, UnreachableError
    from smtp_edge.cli.shared.json_text import to_json

    try:
        with open_client(config, admin) as client:
            answer = client.call(method, request)
    except UnreachableError as error:
        fail(str(error), EXIT_UNREACHABLE)
    except CallError as error:
        fail(str(error), EXIT_NOT_DONE)
    click.echo(to_json(answer) if as_json else render(answer))


def find_endpoints(config: Path, admin: str | None, *, hint: str = "--admin") -> list[AdminEndpoint]:
    """All processes of the node in their order, or the one that `--worker` or `--admin` names."""
    context = click.get_current_context(silent=True)
    chosen = context.meta.get(WORKER_KEY) if context is not None else None
    if admin is None:
        return _list_endpoints(config, chosen)
    if chosen is not None:
        raise click.UsageError(f"{hint} and --worker both name a process: leave one out")
    if fault := find_fault(admin):
        raise click.BadParameter(f"{admin!r}: {fault}", param_hint=f"'{hint}'")
    return [AdminEndpoint("", admin, "", locate(config).cluster if needs_certificates(admin) else None)]


def locate(config: Path) -> NodeLocation:
    """Where the node of a configuration is; a file that cannot be read ends the process."""
    try:
        return read_location(config)
    except FileNotFoundError:
        advice = "`smtpmesh init FOLDER` creates one, `--config FILE` selects another"
        fail(f"{config}: there is no such file; {advice}", EXIT_BAD_CONFIGURATION)
    except OSError as error:
        fail(f"{config}: cannot be read: {error.strerror}", EXIT_BAD_CONFIGURATION)


def _list_endpoints(config: Path, chosen: int | None) -> list[AdminEndpoint]:
    node = locate(config)
    numbers = list(node.list_workers()) if chosen is None else [chosen]
    endpoints = []
    for number in numbers:
        try:
            address = node.admin_of(number)
        except ValueError as error:
            fail(f"{config}: admin.listen: {error}", EXIT_BAD_CONFIGURATION)
        cluster = node.cluster_of(number) if needs_certificates(node.admin_listen) else None
        name = node.name_of(number)
        endpoints.append(AdminEndpoint(name if len(numbers) > 1 else "", address, "" if chosen else name, cluster))
    return endpoints
