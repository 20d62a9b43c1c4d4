"""`smtpmesh web`: the live page about the cluster."""

from __future__ import annotations

from pathlib import Path

import click

from smtp_edge.cli.shared.common import CONFIG, EXIT_NOT_DONE, fail
from smtp_edge.cli.shared.endpoints import find_endpoints, locate


@click.command()
@click.option("--port", default=0, type=click.IntRange(0, 65535), help="Port on loopback. [default: a free one]")
@click.option(
    "--admin", "addresses", multiple=True, metavar="ADDRESS", help="An admin service to ask: unix:PATH or HOST:PORT."
)
@CONFIG
def web(port: int, addresses: tuple[str, ...], config: Path) -> None:
    """Show the cluster on a live page in your browser.

    The page is served on loopback only, at an address with a secret token. It shows what mail does now and what needs
    attention, and can drain relays and smart hosts. Ctrl-C ends it.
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
