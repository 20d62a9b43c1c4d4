"""`status`: what a node is and how it is doing."""

from __future__ import annotations

from pathlib import Path

import click

from smtp_edge.cli.shared.all_workers import show_all
from smtp_edge.cli.shared.common import ADMIN, CONFIG, JSON, Duration
from smtp_edge.cli.watch.status_text import show_status


@click.command()
@click.option("--wait", is_flag=True, help="Wait until the node accepts mail; exit code 75 if it does not in time.")
@click.option("--timeout", type=Duration(), default="60s", show_default=True, help="The longest wait.")
@CONFIG
@ADMIN
@JSON
def status(wait: bool, timeout: float, config: Path, admin: str | None, as_json: bool) -> None:
    """Show what a node is, where it listens and how much mail it can take."""
    if wait:
        from smtp_edge.cli.watch.wait_ready import wait_ready

        wait_ready(config, admin, timeout)
    show_all(config, admin, as_json, "GetStatus", {}, show_status, headings=False)
