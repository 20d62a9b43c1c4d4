"""The commands about where mail goes: `routes`, `links`, `explain`, `what-if`."""

from __future__ import annotations

from pathlib import Path

import click

from smtp_edge.cli.shared.common import ADMIN, CONFIG, JSON
from smtp_edge.cli.shared.endpoints import show
from smtp_edge.cli.watch.routing_tables import show_explanation, show_links, show_routes
from smtp_edge.cli.watch.what_if import Rate, Slow, show_what_if


@click.command()
@click.argument("class_id", metavar="[CLASS]", default="")
@CONFIG
@ADMIN
@JSON
def routes(class_id: str, config: Path, admin: str | None, as_json: bool) -> None:
    """Show the routing table: every next hop, and why it is used or not.

    A class is all mail that can take the same exits: a [[route]] of the configuration, or one domain (mx:DOMAIN) that
    is delivered directly.
    """
    show(config, admin, as_json, "GetRoutes", {"class_id": class_id}, show_routes)


@click.command()
@CONFIG
@ADMIN
@JSON
def links(config: Path, admin: str | None, as_json: bool) -> None:
    """Show the links of all nodes, as each node measured its own."""
    show(config, admin, as_json, "ListLinks", {}, show_links)


@click.command()
@click.argument("address")
@click.option(
    "--trace", multiple=True, metavar="NODE", help="A relay that the message has passed already. Repeat in order."
)
@click.option(
    "--size", default=0, type=click.IntRange(0), metavar="BYTES", help="Size of the message; some exits have limits."
)
@click.option("--from", "sender", default="", metavar="SENDER", help="Sender of the message; some routes depend on it.")
@click.option("--user", default="", metavar="USER", help="User who submits it; some routes depend on it.")
@CONFIG
@ADMIN
@JSON
def explain(
    address: str,
    trace: tuple[str, ...],
    size: int,
    sender: str,
    user: str,
    config: Path,
    admin: str | None,
    as_json: bool,
) -> None:
    """Show where mail for ADDRESS would go now, and why not elsewhere."""
    request = {"address": address, "trace": list(trace), "size_bytes": size, "sender": sender, "user": user}
    show(config, admin, as_json, "Explain", request, show_explanation)


@click.command("what-if")
@click.option("--down", multiple=True, metavar="NAME", help="A node or smart host that fails. Can be repeated.")
@click.option(
    "--slow", multiple=True, type=Slow(), help="A smart host at a part of its speed: s1=0.5. Can be repeated."
)
@click.option("--load", type=Rate(), help="Mail that clients submit, like 400/s. [default: as much as now]")
@click.option(
    "--at",
    multiple=True,
    metavar="NODE",
    help="Where they submit it. Can be repeated. [default: where they do now; with --load all nodes alike]",
)
@click.option("--class", "class_id", default="", metavar="CLASS", help="Only this class of mail.")
@CONFIG
@ADMIN
@JSON
def what_if(
    down: tuple[str, ...],
    slow: tuple[tuple[str, float], ...],
    load: float | None,
    at: tuple[str, ...],
    class_id: str,
    config: Path,
    admin: str | None,
    as_json: bool,
) -> None:
    """Predict where mail would go if something failed.

    The prediction stands beside what happens now; nothing is changed. Without --load it is about the mail that clients
    submit now or, if they submit none, about as much as can be delivered.
    """
    changes = [{"host": host, "factor": factor} for host, factor in slow]
    request = {
        "down": list(down),
        "slow": changes,
        "load_mps": load or 0.0,
        "at": list(at),
        "class_id": class_id,
        "current_load": load is None,
    }
    show(config, admin, as_json, "WhatIf", request, show_what_if)
