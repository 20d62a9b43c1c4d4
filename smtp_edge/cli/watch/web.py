"""The `web` command, which serves a live status page for the cluster."""

from __future__ import annotations

from pathlib import Path

import click

from smtp_edge.cli.shared.common import CONFIG, EXIT_NOT_DONE, fail
from smtp_edge.cli.shared.endpoints import find_endpoints, locate


@click.command()
@click.option(
    "--port",
    default=0,
    type=click.IntRange(0, 65535),
    help="Loopback port to serve the page on. [default: any free port]",
)
@click.option(
    "--admin", "addresses", multiple=True, metavar="ADDRESS", help="An admin service to ask: unix:PATH or HOST:PORT."
)
@CONFIG
def web(port: int, addresses: tuple[str, ...], config: Path) -> None:
    """Show a live status page for the cluster in your browser.

    The page is served on loopback only, at a URL with a secret token. It shows the current mail flow and any problems,
    and lets you drain relays and smart hosts. Press Ctrl-C to stop.
    """
    from smtp_edge.web.run import WebError, serve_page

    found = [endpoint for given in addresses or (None,) for endpoint in find_endpoints(config, given)]
    files = None if addresses else locate(config).cluster_of(1)
    try:
        serve_page([(endpoint.address, endpoint.cluster) for endpoint in found], files, port, on_ready=click.echo)
    except WebError as error:
        fail(str(error), EXIT_NOT_DONE)
    except KeyboardInterrupt:
        return
