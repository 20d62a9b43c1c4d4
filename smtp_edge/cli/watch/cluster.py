"""The commands about the other nodes: `nodes`, `gossip stats`, `monitor`."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from smtp_edge.cli.shared.common import ADMIN, CONFIG, EXIT_NOT_DONE, EXIT_UNREACHABLE, JSON, fail
from smtp_edge.cli.shared.endpoints import open_client, show
from smtp_edge.cli.watch.cluster_tables import show_event, show_gossip_stats, show_nodes, show_nodes_wide


@click.command()
@CONFIG
@ADMIN
@JSON
@click.option("--wide", is_flag=True, help="Show ids, zones, tags and addresses too.")
def nodes(config: Path, admin: str | None, as_json: bool, wide: bool) -> None:
    """List the nodes of the cluster, as this node sees them."""
    show(config, admin, as_json, "ListNodes", {}, show_nodes_wide if wide else show_nodes)


@click.group()
def gossip() -> None:
    """Show statistics of gossip, by which nodes find each other."""


@gossip.command("stats")
@CONFIG
@ADMIN
@JSON
def gossip_stats(config: Path, admin: str | None, as_json: bool) -> None:
    """Show this node's gossip in numbers: the state now, and counters since the start."""
    show(config, admin, as_json, "GetGossipStats", {}, show_gossip_stats)


@click.command()
@CONFIG
@ADMIN
@click.option("--json", "as_json", is_flag=True, help="Print each event as one line of JSON.")
@click.option("--kind", "kinds", multiple=True, metavar="KIND", help="Only events of this kind. Can be repeated.")
@click.option(
    "--recent", default=0, show_default=True, type=click.IntRange(0, 256), help="Show this many past events first."
)
def monitor(config: Path, admin: str | None, as_json: bool, kinds: tuple[str, ...], recent: int) -> None:
    """Watch events as they happen, until Ctrl-C.

    Nodes that join, fail, return or are refused; overload; and what operators order.
    """
    from smtp_edge.admin.client import CallError, UnreachableError
    from smtp_edge.cli.shared.json_text import to_json_line

    render = to_json_line if as_json else show_event
    try:
        with open_client(config, admin) as client, _ended_by_ctrl_c():
            request = {"kinds": list(kinds), "recent": recent}
            for answer in client.stream("WatchEvents", request, _report_start):
                click.echo(render(answer))
    except UnreachableError as error:
        fail(str(error), EXIT_UNREACHABLE)
    except CallError as error:
        fail(str(error), EXIT_NOT_DONE)
    fail("the node has stopped", EXIT_UNREACHABLE)


@contextmanager
def _ended_by_ctrl_c() -> Iterator[None]:
    """Ctrl-C ends the process at once: a KeyboardInterrupt inside a callback of gRPC would be lost."""

    def leave(_number: int, _frame: object) -> None:
        with suppress(RuntimeError, OSError):  # a line is being written, or the reader of a pipe has ended
            sys.stdout.flush()
        os._exit(0)

    before = signal.signal(signal.SIGINT, leave)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def _report_start(name: str) -> None:
    click.echo(f"watching {name}; Ctrl-C ends", err=True)
