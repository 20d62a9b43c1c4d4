"""The `web` command, which serves the cluster's console to a browser."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import click

from smtp_edge.cli.shared.common import CONFIG
from smtp_edge.cli.shared.endpoints import find_endpoints, locate


@click.command()
@click.option(
    "--port",
    default=0,
    type=click.IntRange(0, 65535),
    help="Loopback port to serve the console on. [default: any free port]",
)
@click.option("--read-only", is_flag=True, help="Show everything, but refuse all changes.")
@click.option(
    "--admin", "addresses", multiple=True, metavar="ADDRESS", help="An admin service to ask: unix:PATH or HOST:PORT."
)
@CONFIG
def web(port: int, read_only: bool, addresses: tuple[str, ...], config: Path) -> None:
    """Operate the whole cluster in your browser.

    The console is served on loopback only, at a URL with a secret token. There you can find any message, see why mail
    waits, change the queue, stop senders, and drain relays and smart hosts. Press Ctrl-C to stop.
    """
    import asyncio

    from smtp_edge.admin.client.cluster import Cluster
    from smtp_edge.tools.web.server import serve_console

    entries = [entry for given in addresses or (None,) for entry in find_endpoints(config, given)]
    files = None if addresses else locate(config).cluster_of(1)
    with suppress(KeyboardInterrupt), Cluster(entries, files) as cluster:
        asyncio.run(serve_console(cluster, port, click.echo, read_only=read_only))
