"""The `version` command."""

import click

from smtp_edge import __version__


@click.command()
def version() -> None:
    """Show the version of this program."""
    click.echo(f"smtpmesh {__version__}")
